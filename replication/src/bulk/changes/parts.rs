//! Limits the size of a page. The changes of one write share a position, so a cursor within a large
//! write also needs the last key that the consumer has received.

use super::progress::Progress;
use crate::request::{FeedChange, FeedPage, Version};
use bytes::Bytes;

/// Exceeds the encoded size of a change without its key and values.
const CHANGE_BYTES: usize = 128;

/// The first changes at a position in a range of tokens, in the order of [`rank`].
#[derive(Clone, Debug)]
pub(super) struct Part {
    pub(super) position: Version,
    pub(super) first_token: u64,
    pub(super) last_token: u64,
    pub(super) last_version: Version,
    pub(super) last_key: Bytes,
}

fn rank(it: &FeedChange) -> (Version, &Bytes) {
    (it.change.version, it.key().stored())
}

fn size(it: &FeedChange) -> usize {
    let old = it.old.iter().flatten().map(|old| &old.value);
    let strings = old.chain(&it.change.value).chain([it.key().stored()]);
    CHANGE_BYTES + strings.map(Bytes::len).sum::<usize>()
}

impl Part {
    fn contains(&self, it: &FeedChange) -> bool {
        it.position == self.position
            && (self.first_token..=self.last_token).contains(&it.key().token().0)
            && rank(it) <= (self.last_version, &self.last_key)
    }
}

impl Progress {
    /// Removes the changes of `page` that the consumer has already, or that exceed `bytes_max`. The
    /// range at `index` must then advance past the page.
    pub(super) fn limit(&mut self, index: usize, page: &mut FeedPage, bytes_max: usize) {
        page.changes.retain(|it| !self.parts.iter().any(|part| part.contains(it)));
        let Some(excess) = self.find_excess(&page.changes, bytes_max) else { return };
        let position = page.changes[excess].position;
        let earlier_count = page.changes.partition_point(|it| it.position < position);
        if earlier_count > 0 {
            page.changes.truncate(earlier_count);
            page.position = page.changes[earlier_count - 1].position;
            return;
        }
        page.changes.retain(|it| it.position == position);
        tiny_sort::stable::sort_by(&mut page.changes, |one, other| rank(one).cmp(&rank(other)));
        page.position = position;
        let excess = self.find_excess(&page.changes, bytes_max).unwrap_or_default();
        let last = rank(&page.changes[excess.saturating_sub(1)]);
        let count = page.changes.partition_point(|it| rank(it) <= last);
        if count < page.changes.len() {
            page.changes.truncate(count);
            let (range, last) = (&self.ranges[index], &page.changes[count - 1]);
            let (first_token, last_token) = (range.first_token, range.last_token);
            let (last_version, last_key) =
                (last.change.version, last.key().stored().to_vec().into());
            page.position = range.read;
            self.parts.retain(|it| {
                (it.position, it.first_token, it.last_token) != (position, first_token, last_token)
            });
            self.parts.push(Part { position, first_token, last_token, last_version, last_key });
        }
    }

    /// Returns the index of the change with which the new ones exceed `bytes_max`.
    fn find_excess(&self, changes: &[FeedChange], bytes_max: usize) -> Option<usize> {
        let mut bytes = 0;
        changes.iter().position(|it| {
            bytes += if self.is_due(it.change.version) { size(it) } else { 0 };
            bytes > bytes_max
        })
    }

    /// Forgets the parts whose whole writes the consumer has received.
    pub(super) fn forget_parts(&mut self) {
        let Progress { parts, ranges, .. } = self;
        parts.retain(|part| {
            let mut behind = ranges.iter().filter(|range| range.read < part.position);
            behind.any(|it| it.first_token <= part.last_token && part.first_token <= it.last_token)
        });
    }
}
