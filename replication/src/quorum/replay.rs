//! Whether a message was heard before: the window of IPsec (RFC 4303, 3.4.3).
//!
//! A write that is passed on is coordinated when it arrives; arriving once more, much later, it
//! would be a new write with an old value. Its operation id prevents that only as long as the
//! record remembers it. So each sender numbers what it passes on, and the receiver remembers the
//! last [`WINDOW`] numbers of each. What is older than that is refused: the sender tries again, and
//! says so.

/// Numbers that are remembered.
const WINDOW: u64 = 4096;

/// What was heard of one sender.
#[derive(Clone, Debug)]
pub(super) struct Heard {
    /// Its life: in another one its numbers begin anew.
    birth: u64,
    last: u64,
    /// By number modulo [`WINDOW`].
    seen: Vec<u64>,
}

impl Heard {
    /// Nothing was heard.
    pub(super) fn new() -> Heard {
        Heard { birth: 0, last: 0, seen: vec![0; WINDOW as usize / 64] }
    }

    /// Notes a number; false if it was heard before, or may have been.
    pub(super) fn is_new(&mut self, birth: u64, number: u64) -> bool {
        if birth > self.birth {
            *self = Heard { birth, ..Heard::new() };
        }
        if birth < self.birth || number.saturating_add(WINDOW) <= self.last {
            return false;
        }
        let bit = |number: u64| ((number % WINDOW / 64) as usize, 1u64 << (number % 64));
        if number > self.last {
            // As it is less than a number, the last one is not the largest there is.
            let first = (self.last + 1).max(number.saturating_sub(WINDOW - 1));
            for skipped in first..=number {
                let (word, mask) = bit(skipped);
                self.seen[word] &= !mask;
            }
            self.last = number;
        }
        let (word, mask) = bit(number);
        let was_seen = self.seen[word] & mask != 0;
        self.seen[word] |= mask;
        !was_seen
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn nothing_is_heard_twice() {
        let mut heard = Heard::new();
        let (mut seen, mut state) = (BTreeSet::new(), 1u64);
        for step in 0..200_000u64 {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let number = 1 + step / 2 + (state >> 33) % 6000;
            if heard.is_new(1, number) {
                assert!(seen.insert(number), "{number} twice");
            }
        }
        assert!(seen.len() > 50_000);
        assert!(!heard.is_new(0, u64::MAX), "of an earlier life");
        assert!(heard.is_new(2, 1), "of the next one");
        assert!(!heard.is_new(2, 1));
        assert!(heard.is_new(2, u64::MAX) && !heard.is_new(2, u64::MAX) && !heard.is_new(2, 2));
    }
}
