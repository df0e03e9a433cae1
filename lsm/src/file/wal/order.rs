//! Validates the sequence numbers of consecutive WAL records during replay.

use crate::base::key::{SEQUENCE_MAX, SequenceNumber};
use crate::base::limits::NUMBER_SHARE_MAX;

/// Checks that the sequence numbers of WAL records are in range and strictly increasing. Gaps are
/// allowed.
#[derive(Clone, Copy, Debug, Default)]
pub struct RecordOrder {
    last_sequence: SequenceNumber,
}

impl RecordOrder {
    /// Checks the next record, which has `count` operations starting at `sequence`.
    ///
    /// # Errors
    /// Returns a description of the problem if the record is empty, out of range or out of order.
    pub fn check_next(&mut self, sequence: SequenceNumber, count: u32) -> Result<(), String> {
        let max = SEQUENCE_MAX / NUMBER_SHARE_MAX;
        if count == 0 || sequence == 0 || sequence - 1 > max - u64::from(count) {
            return Err(format!("invalid sequence number range for {count} operations"));
        }
        if sequence <= self.last_sequence {
            return Err(format!(
                "out of order: the previous record ends at sequence number {}",
                self.last_sequence
            ));
        }
        self.last_sequence = sequence + u64::from(count) - 1;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_numbers_must_increase_but_may_have_gaps() {
        let mut order = RecordOrder::default();
        assert_eq!(order.check_next(5, 3), Ok(()));
        for (sequence, count) in [(7, 1), (5, 3), (0, 1), (8, 0), (SEQUENCE_MAX, 1)] {
            assert!(order.check_next(sequence, count).is_err(), "{sequence}, {count}");
        }
        assert_eq!(order.check_next(8, 1), Ok(()));
        assert_eq!(order.check_next(100, 1), Ok(()));
    }
}
