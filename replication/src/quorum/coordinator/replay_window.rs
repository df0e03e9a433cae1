//! Detects duplicates of forwarded writes with the anti-replay window of IPsec (RFC 4303, 3.4.3).
//!
//! A forwarded write is coordinated when it arrives. A duplicate that arrives much later would
//! become a new write with an old value, because a record remembers operation ids only for a
//! limited time. So senders number their messages, and the receiver remembers the last [`WINDOW`]
//! numbers of each sender. It drops older messages; the sender then retries, marked as a retry.

/// How many message numbers are remembered.
const WINDOW: u64 = 4096;

/// The message numbers recently received from one sender.
#[derive(Clone, Debug)]
pub(super) struct ReplayWindow {
    /// The sender's process. Numbering restarts with each one.
    incarnation: u64,
    highest_number: u64,
    /// A bitmap, indexed by message number modulo [`WINDOW`].
    bitmap: Vec<u64>,
}

/// Returns the word and the mask of a message number in the bitmap.
fn bit(number: u64) -> (usize, u64) {
    ((number % WINDOW / 64) as usize, 1 << (number % 64))
}

impl ReplayWindow {
    /// Creates an empty window.
    pub(super) fn new() -> ReplayWindow {
        ReplayWindow { incarnation: 0, highest_number: 0, bitmap: vec![0; WINDOW as usize / 64] }
    }

    /// Records the numbers that `other` has received from the same sender.
    pub(super) fn merge(&mut self, other: &ReplayWindow) {
        let mut other = other.clone();
        if (other.incarnation, other.highest_number) > (self.incarnation, self.highest_number) {
            std::mem::swap(self, &mut other);
        }
        if other.incarnation == self.incarnation {
            other.advance_to(self.highest_number);
            self.bitmap.iter_mut().zip(other.bitmap).for_each(|(own, other)| *own |= other);
        }
    }

    /// Moves the window so that it includes `number`, and clears the bits of the new numbers.
    #[inline]
    fn advance_to(&mut self, number: u64) {
        let (mut last, mut left_count) =
            (number, number.saturating_sub(self.highest_number).min(WINDOW));
        self.highest_number = self.highest_number.max(number);
        while left_count > 0 {
            let bit_count = last % 64 + 1;
            let count = bit_count.min(left_count);
            self.bitmap[bit(last).0] &= !(u64::MAX >> (64 - count) << (bit_count - count));
            (last, left_count) = (last - count, left_count - count);
        }
    }

    /// Records a message number. Returns false if it was, or may have been, received before.
    pub(super) fn accept(&mut self, incarnation: u64, number: u64) -> bool {
        if incarnation > self.incarnation {
            *self = ReplayWindow { incarnation, ..ReplayWindow::new() };
        }
        if incarnation < self.incarnation || number.saturating_add(WINDOW) <= self.highest_number {
            return false;
        }
        self.advance_to(number);
        let (word, mask) = bit(number);
        let was_received = self.bitmap[word] & mask != 0;
        self.bitmap[word] |= mask;
        !was_received
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn no_number_is_accepted_twice() {
        let mut window = ReplayWindow::new();
        let (mut accepted, mut random_state) = (BTreeSet::new(), 1u64);
        for step in 0..200_000u64 {
            random_state = random_state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let number = 1 + step / 2 + (random_state >> 33) % 6000;
            if window.accept(1, number) {
                assert!(accepted.insert(number), "{number} was accepted twice");
            }
        }
        assert!(accepted.len() > 50_000);
        assert!(!window.accept(0, u64::MAX), "from an earlier incarnation");
        assert!(window.accept(2, 1), "from the next incarnation");
        assert!(!window.accept(2, 1));
        assert!(window.accept(2, u64::MAX) && !window.accept(2, u64::MAX) && !window.accept(2, 2));
    }

    #[test]
    fn merged_window_accepts_exactly_the_numbers_that_neither_has_received() {
        let window = |incarnation, step, end| {
            let mut window = ReplayWindow::new();
            (1..end).filter(|it| it % step == 0).for_each(|it| _ = window.accept(incarnation, it));
            window
        };
        for end in [100, 5000, 8999, 9000] {
            let (one, other) = (window(1, 3, 9000), window(1, 5, end));
            for (mut merged, added) in [(one.clone(), &other), (other.clone(), &one)] {
                merged.merge(added);
                merged.merge(&window(0, 1, 20_000));
                for number in 8997 - WINDOW + 1..9100 {
                    let is_known =
                        number % 3 == 0 && number < 9000 || number % 5 == 0 && number < end;
                    assert_eq!(merged.accept(1, number), !is_known, "{number} with {end}");
                }
            }
        }
        let mut merged = window(1, 1, 9000);
        merged.merge(&window(2, 2, 10));
        assert!(merged.accept(2, 3) && !merged.accept(2, 4) && !merged.accept(1, 9000));
    }
}
