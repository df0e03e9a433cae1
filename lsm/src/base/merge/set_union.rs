//! The built-in merge operator for sets of byte strings.

use super::MergeOperator;
use crate::base::coding::{put_prefixed, take_prefixed};
use std::collections::BTreeSet;

/// A [`MergeOperator`] that computes the union of sets of byte strings.
///
/// Values and operands are sets, encoded as a sequence of elements that are each prefixed with
/// their length as a varint. The elements of a merged value are sorted and unique. Those of an
/// operand need not be.
///
/// ```
/// use treering_lsm::SetUnion;
/// let set = SetUnion::encode([b"oak".as_slice(), b"yew", b"oak"]);
/// let elements: Vec<&[u8]> = SetUnion::elements(&set).collect();
/// assert_eq!(elements, [b"oak", b"yew"]);
/// ```
#[derive(Clone, Copy, Debug)]
pub struct SetUnion;

impl SetUnion {
    /// The operator's name, for
    /// [`KeyspaceOptions::merge_operator`](crate::KeyspaceOptions::merge_operator).
    pub const NAME: &'static str = "set-union";

    /// Encodes `elements` as a set, for use as a merge operand or as the value of a put.
    pub fn encode<'e>(elements: impl IntoIterator<Item = &'e [u8]>) -> Vec<u8> {
        let elements: BTreeSet<&[u8]> = elements.into_iter().collect();
        let mut bytes = Vec::new();
        elements.into_iter().for_each(|element| put_prefixed(&mut bytes, element));
        bytes
    }

    /// Returns the elements of an encoded set in stored order. Stops at the first truncated
    /// element.
    pub fn elements(mut value: &[u8]) -> impl Iterator<Item = &[u8]> {
        std::iter::from_fn(move || take_prefixed(&mut value))
    }
}

impl MergeOperator for SetUnion {
    fn name(&self) -> &str {
        SetUnion::NAME
    }

    fn merge(
        &self,
        _key: &[u8],
        existing: Option<&[u8]>,
        operands: &[&[u8]],
    ) -> Result<Vec<u8>, String> {
        let mut elements = Vec::new();
        for set in existing.iter().chain(operands) {
            let mut remaining = *set;
            while !remaining.is_empty() {
                let length = remaining.len();
                elements.push(take_prefixed(&mut remaining).ok_or_else(|| {
                    format!(
                        "the encoded set of {} bytes has a truncated element in its last {length} \
                         bytes",
                        set.len()
                    )
                })?);
            }
        }
        Ok(SetUnion::encode(elements))
    }

    fn combine(&self, key: &[u8], operands: &[&[u8]]) -> Option<Vec<u8>> {
        self.merge(key, None, operands).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn union_deduplicates_and_rejects_truncated_sets() {
        let set = |names: &[&str]| SetUnion::encode(names.iter().map(|name| name.as_bytes()));
        let union =
            SetUnion.merge(b"k", Some(&set(&["b"])), &[&set(&["c", "a"]), &set(&["b", ""])]);
        assert_eq!(union.unwrap(), set(&["", "a", "b", "c"]));
        assert_eq!(SetUnion.merge(b"k", None, &[&[]]).unwrap(), Vec::<u8>::new());
        assert!(SetUnion.merge(b"k", None, &[&[5, b'a']]).is_err());
        assert_eq!(SetUnion.combine(b"k", &[&[5, b'a']]), None);
    }
}
