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
        for number in other.highest_number.saturating_sub(WINDOW - 1)..=other.highest_number {
            let (word, mask) = bit(number);
            if other.bitmap[word] & mask != 0 {
                self.accept(other.incarnation, number);
            }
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
        if number > self.highest_number {
            // The addition cannot overflow, because `highest_number` is less than `number`.
            let first = (self.highest_number + 1).max(number.saturating_sub(WINDOW - 1));
            for skipped in first..=number {
                let (word, mask) = bit(skipped);
                self.bitmap[word] &= !mask;
            }
            self.highest_number = number;
        }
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
}
