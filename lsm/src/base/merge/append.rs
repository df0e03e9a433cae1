//! The built-in merge operator for concatenation.

use super::MergeOperator;

/// A [`MergeOperator`] that appends each operand to the existing value, without a separator.
#[derive(Clone, Copy, Debug)]
pub struct Append;

impl Append {
    /// The operator's name, for
    /// [`KeyspaceOptions::merge_operator`](crate::KeyspaceOptions::merge_operator).
    pub const NAME: &'static str = "append";
}

impl MergeOperator for Append {
    fn name(&self) -> &str {
        Append::NAME
    }

    fn merge(
        &self,
        _key: &[u8],
        existing: Option<&[u8]>,
        operands: &[&[u8]],
    ) -> Result<Vec<u8>, String> {
        let length =
            existing.map_or(0, <[u8]>::len) + operands.iter().map(|o| o.len()).sum::<usize>();
        let mut value = Vec::with_capacity(length);
        value.extend_from_slice(existing.unwrap_or_default());
        operands.iter().for_each(|operand| value.extend_from_slice(operand));
        Ok(value)
    }

    fn combine(&self, key: &[u8], operands: &[&[u8]]) -> Option<Vec<u8>> {
        self.merge(key, None, operands).ok()
    }
}
