//! The entries that a scan or a range delete covers.

use crate::base::ids::TabletId;
use crate::base::token::Tablets;
use crate::request::RequestError;
use crate::storage::{KEY_BYTES_MAX, Key, Span};
use bytes::Bytes;

/// Longer bounds are truncated. No sort key is that long, so no comparison changes.
const BOUND_BYTES_MAX: usize = KEY_BYTES_MAX + 1;

/// One of `count` equal parts of the token ring. Together they hold every entry once.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Segment {
    /// The number of the part, from 0.
    pub index: u32,
    /// The number of parts.
    pub count: u32,
}

/// A partition or a range of its sort keys, or else a keyspace or a part of it.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Selection {
    /// The partition key, or empty for all partitions.
    pub partition: Bytes,
    /// The inclusive lower bound of the sort key.
    pub sort_from: Bytes,
    /// The exclusive upper bound of the sort key, or empty for none.
    pub sort_to: Bytes,
    /// The bytes that every sort key starts with.
    pub sort_prefix: Bytes,
    /// The only tablet to cover.
    pub tablet: Option<u32>,
    /// The only segment to cover.
    pub segment: Option<Segment>,
}

impl Selection {
    /// Returns the stored keys of the selection, which are contiguous. The span may be empty.
    pub(super) fn span(&self, tablets: Tablets) -> Result<Span, RequestError> {
        let invalid = |detail: String| Err(RequestError::Invalid { detail });
        if !self.partition.is_empty() {
            return match (self.tablet, self.segment) {
                (None, None) => self.partition_span(),
                (Some(_), _) => Err(RequestError::invalid(
                    "a scan takes either a partition key or a tablet, not both",
                )),
                (_, Some(_)) => Err(RequestError::invalid(
                    "a scan takes either a partition key or a segment, not both",
                )),
            };
        }
        if [&self.sort_from, &self.sort_to, &self.sort_prefix].iter().any(|it| !it.is_empty()) {
            return invalid("sort key bounds and prefixes require a partition key".to_owned());
        }
        match (self.tablet, self.segment) {
            (None, None) => Ok(Span::tokens(0, u64::MAX)),
            (Some(_), Some(_)) => {
                invalid("a scan takes either a tablet or a segment, not both".to_owned())
            }
            (Some(index), None) if index >= tablets.count() => invalid(format!(
                "tablet {index} does not exist; the keyspace has {} tablets",
                tablets.count()
            )),
            (Some(index), None) => Ok(Span::tablet(tablets, TabletId(index))),
            (None, Some(Segment { index, count })) if index >= count => invalid(format!(
                "segment {index} of {count} does not exist; segments are numbered from 0 to their \
                 count minus 1"
            )),
            (None, Some(Segment { index, count })) => {
                let start = |index: u32| (u128::from(index) << 64) / u128::from(count);
                Ok(Span::tokens(start(index) as u64, (start(index + 1) - 1) as u64))
            }
        }
    }

    fn partition_span(&self) -> Result<Span, RequestError> {
        let first = Key::new(&self.partition, b"");
        let first = first.map_err(|error| RequestError::invalid(error.to_string()))?;
        let bound =
            |sort: &[u8]| [first.stored(), &sort[..sort.len().min(BOUND_BYTES_MAX)]].concat();
        let mut span = Span::prefix(&bound(&self.sort_prefix));
        if self.sort_from > self.sort_prefix {
            span.start = bound(&self.sort_from).into();
        }
        if !self.sort_to.is_empty() {
            span.end = span.end.into_iter().chain([bound(&self.sort_to).into()]).min();
        }
        Ok(span)
    }
}
