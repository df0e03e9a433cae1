//! The built-in merge operator for integer counters.

use super::MergeOperator;

/// A [`MergeOperator`] that adds integers.
///
/// Values and operands are little-endian `i64`s of exactly 8 bytes. A missing key counts as 0.
/// Addition wraps on overflow, so the result does not depend on how operands are grouped.
///
/// ```
/// use treering_lsm::{Counter, Db, KeyspaceOptions};
/// # let directory = tempfile::tempdir()?;
/// let db = Db::open(directory.path(), Default::default())?;
/// let mut options = KeyspaceOptions::default();
/// options.merge_operator = Some(Counter::NAME.to_owned());
/// let visits = db.create_keyspace("visits", options)?;
/// visits.merge(b"front page", &Counter::add(1))?;
/// visits.merge(b"front page", &Counter::add(2))?;
/// let value = visits.get(b"front page")?.expect("the key exists");
/// assert_eq!(Counter::value(&value), Some(3));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Counter;

impl Counter {
    /// The operator's name, for
    /// [`KeyspaceOptions::merge_operator`](crate::KeyspaceOptions::merge_operator).
    pub const NAME: &'static str = "counter";

    /// Encodes `number`. As a merge operand, the result adds `number` to the counter. As the value
    /// of a put, it sets the counter to `number`.
    pub fn add(number: i64) -> [u8; 8] {
        number.to_le_bytes()
    }

    /// Decodes a counter value. Returns `None` unless `bytes` is exactly 8 bytes long.
    pub fn value(bytes: &[u8]) -> Option<i64> {
        Some(i64::from_le_bytes(bytes.try_into().ok()?))
    }
}

impl MergeOperator for Counter {
    fn name(&self) -> &str {
        Counter::NAME
    }

    fn merge(
        &self,
        _key: &[u8],
        existing: Option<&[u8]>,
        operands: &[&[u8]],
    ) -> Result<Vec<u8>, String> {
        let numbers = existing.iter().chain(operands).map(|bytes| {
            Counter::value(bytes).ok_or_else(|| {
                format!(
                    "counter values and operands must be 8 bytes long, but this one has {}",
                    bytes.len()
                )
            })
        });
        let mut sum = 0i64;
        for number in numbers {
            sum = sum.wrapping_add(number?);
        }
        Ok(sum.to_le_bytes().to_vec())
    }

    fn combine(&self, key: &[u8], operands: &[&[u8]]) -> Option<Vec<u8>> {
        self.merge(key, None, operands).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sum_is_independent_of_operand_grouping() {
        let numbers = [i64::MAX, 5, -7, i64::MIN, 1].map(Counter::add);
        let slices: Vec<&[u8]> = numbers.iter().map(<[u8; 8]>::as_slice).collect();
        let expected_sum = Counter.merge(b"k", Some(slices[0]), &slices[1..]).unwrap();
        for split in 1..slices.len() {
            let combined_tail = Counter.combine(b"k", &slices[split..]).unwrap();
            let merged_head = Counter.merge(b"k", Some(slices[0]), &slices[1..split]).unwrap();
            assert_eq!(
                Counter.merge(b"k", Some(&merged_head), &[&combined_tail]).unwrap(),
                expected_sum
            );
        }
        assert_eq!(Counter::value(&expected_sum), Some(-2));
        assert!(Counter.merge(b"k", Some(b"12"), &slices).unwrap_err().contains("has 2"));
        assert_eq!(Counter.combine(b"k", &[b"x"]), None);
    }
}
