//! The set of changes that a consumer has received.
//!
//! A change belongs to it if any of these holds:
//!
//! - Its version is at most [`Progress::floor`].
//! - Its position is at most [`Range::complete`].
//! - Its position is at most [`Range::read`], and its version is at most [`Progress::cut`].
//! - It is in one of the [`Progress::parts`].
//!
//! The changes of one key ascend in version and in position, so the set has a prefix of them.

use super::parts::Part;
use super::types::StreamChange;
use crate::base::ids::TabletId;
use crate::base::token::{Tablets, Token};
use crate::bulk::ScanPage;
use crate::request::{FeedChange, FeedPage, KeyChange, ReadEntry, Value, Version};
use crate::storage::Span;
use bytes::Bytes;

/// The selected tokens of one tablet. Each position is one that the tablet or an ancestor has
/// returned, because it may take any other for part of a lost history.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Range {
    pub(super) first_token: u64,
    pub(super) last_token: u64,
    pub(super) complete: Version,
    /// It is after `complete` once the cut has held back a change.
    pub(super) read: Version,
    /// The tablet's position before the cut was chosen.
    pub(super) surveyed: Version,
    /// No change up to the cut has a later position.
    pub(super) end: Version,
}

#[derive(Debug, Default)]
pub(super) struct Progress {
    pub(super) ranges: Vec<Range>,
    pub(super) floor: Version,
    /// While this is set, the changes with later versions are held back.
    pub(super) cut: Option<Version>,
    /// No later write has affected the changes or the entries that the consumer has received.
    pub(super) newest: Version,
    /// The cursor of the initial scan, until that has ended.
    pub(super) scan: Option<Bytes>,
    /// The large writes that the consumer has received only in part.
    pub(super) parts: Vec<Part>,
}

impl Progress {
    /// Returns one range for all of `span`.
    pub(super) fn new(span: &Span) -> Progress {
        let (first_token, last_token) = (span.first_token().0, span.last_token().0);
        let range = Range { first_token, last_token, ..Range::default() };
        Progress { ranges: vec![range], ..Progress::default() }
    }

    /// Divides the ranges at the boundaries of `tablets`. Each part has the positions of the whole.
    pub(super) fn divide(&mut self, tablets: Tablets) {
        let parts = self.ranges.iter().flat_map(|range| {
            let (first, last) = (range.first_token, range.last_token);
            (tablets.of(Token(first)).0..=tablets.of(Token(last)).0).map(move |tablet| {
                let (start, end) = tablets.tokens(TabletId(tablet)).into_inner();
                Range { first_token: start.max(first), last_token: end.min(last), ..*range }
            })
        });
        self.ranges = parts.collect();
    }

    /// Returns the earliest version that can still become a consistent point.
    pub(super) fn horizon(&self) -> Version {
        self.floor.max(self.newest).max(self.cut.unwrap_or_default())
    }

    /// Returns true if a change with this version is neither below the floor nor held back.
    pub(super) fn is_due(&self, version: Version) -> bool {
        self.floor < version && self.cut.is_none_or(|cut| version <= cut)
    }

    /// Advances a range past `page`, and appends the changes that the consumer gets now.
    pub(super) fn add_changes(&mut self, index: usize, page: FeedPage, to: &mut Vec<StreamChange>) {
        let (range, cut) = (&mut self.ranges[index], self.cut.unwrap_or(Version(u64::MAX)));
        if range.complete == range.read {
            range.complete = match page.changes.iter().find(|it| it.change.version > cut) {
                None => page.position.max(range.read),
                Some(held) => {
                    // The latest known position is the last to leave the retention.
                    let known = page.changes.iter().map(|it| it.position).chain([range.surveyed]);
                    known.filter(|it| *it < held.position).fold(range.read, Version::max)
                }
            };
        }
        range.read = range.read.max(page.position).max(range.complete);
        for FeedChange { change, old, .. } in page.changes {
            if self.is_due(change.version) {
                self.newest = self.newest.max(change.version);
                to.push(StreamChange { change, old, is_scanned: false });
            }
        }
        self.forget_parts();
    }

    /// Advances the scan past `page`, and appends its entries up to the floor. The later ones will
    /// arrive as changes.
    pub(super) fn add_entries(
        &mut self,
        page: ScanPage,
        prefix: &[u8],
        to: &mut Vec<StreamChange>,
    ) {
        self.scan = (!page.is_last).then_some(page.cursor);
        for ReadEntry { key, mut values, .. } in page.entries {
            let Some(Value { value, time, expires }) = values.pop() else { continue };
            let version = Version::from_timestamp(time);
            if version <= self.floor && key.partition().is_some_and(|it| it.starts_with(prefix)) {
                let change = KeyChange { key, version, value: Some(value), expires };
                to.push(StreamChange { change, old: None, is_scanned: true });
            }
        }
    }

    /// Returns to the changes that were held back, after every range has reached its end.
    pub(super) fn finish_cut(&mut self) {
        self.floor = self.floor.max(self.cut.take().unwrap_or_default());
        self.ranges.iter_mut().for_each(|range| range.read = range.complete);
    }
}
