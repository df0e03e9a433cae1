//! The root of an archive, and the rules for retention.

use super::definition::Definition;
use super::file::Tree;
use super::shift::Shift;
use super::window::Window;
use crate::base::time::{SETBACK_MS_MAX, version_of};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A point stays restorable for this fraction of the retention after it has left the window, so
/// that a restore in progress can finish.
pub(crate) const GRACE_DIVISOR: u64 = 8;
/// A log gets a new base at this many files, or once it exceeds both its base and this size.
const LOG_FILE_COUNT_MAX: u64 = 16_384;
const LOG_BYTES_MIN: u64 = 64 << 20;
const LEAP_COUNT_MAX: usize = 8;
/// The most bases within the retention. Each takes about 200 bytes of every catalog.
pub(crate) const BASE_COUNT_MAX: u64 = 1500;

/// Reserves a target for one cluster. It never changes.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Marker {
    pub(crate) archive_id: u64,
    pub(crate) cluster_id: u64,
    pub(crate) cluster: String,
}

/// Lists everything that can be restored. The one with the largest sequence number is current.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Catalog {
    pub(crate) archive_id: u64,
    pub(crate) sequence: u64,
    /// A random number that the metadata log had before this catalog was written.
    pub(crate) stamp: u64,
    /// Identifies the period from a start of the archive to its stop.
    pub(crate) run_id: u64,
    /// No later catalog refers to a file with a smaller sequence number, unless this one does.
    /// Unlike `sequence`, it stays the same when this catalog stands in for an unreadable one.
    pub(crate) floor: u64,
    /// The exceptions to `floor`: the sequence numbers of earlier uploads that are in progress.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) uploads: BTreeSet<u64>,
    /// The cluster time of the first attempt to commit it.
    #[serde(default)]
    pub(crate) committed_ms: u64,
    /// The time for retention. It follows a jump of the clocks only gradually.
    pub(crate) clock_ms: u64,
    pub(crate) keep_ms: u64,
    /// When unreferenced files were last deleted.
    pub(crate) swept_ms: u64,
    /// By keyspace ID.
    pub(crate) keyspaces: BTreeMap<u32, Keyspace>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Keyspace {
    pub(crate) definition: Definition,
    /// When the archive first and last saw the keyspace.
    pub(crate) found_ms: u64,
    pub(crate) seen_ms: u64,
    pub(crate) is_dropped: bool,
    /// The chains that have ended, oldest first, and the current one.
    pub(crate) closed: Vec<Chain>,
    pub(crate) open: Option<Chain>,
}

/// The backups of a period without a hole. Chains share no files.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Chain {
    /// Oldest first.
    pub(crate) bases: Vec<Base>,
    /// The base in progress.
    pub(crate) pending: Option<Base>,
    pub(crate) log: Tree,
    /// The log has every change up to this version. Without a log, the end of the period.
    pub(crate) end: u64,
    /// For each tablet, the position after which the log continues. Its length may precede a split.
    pub(crate) positions: Vec<u64>,
    /// The growth of the log since the last base began.
    pub(crate) new_files: u64,
    pub(crate) new_bytes: u64,
    /// The line by which its versions were converted to times.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) shift: Option<Shift>,
    /// The last leaps of `end`, which outages or jumps of the clocks have caused.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) leaps: Vec<(u64, u64)>,
    /// The start of a leap that the clocks have undone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) true_end: Option<u64>,
    /// The periods that need a file which the last sweep has not found.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) lost: Vec<Window>,
}

/// A scan of a keyspace. It has each entry as of some version from `start` to `end`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Base {
    pub(crate) start: u64,
    pub(crate) end: u64,
    /// Each file lists the slices of a range of tokens.
    pub(crate) pages: Tree,
    /// The size of its files, and of those that no earlier base has.
    pub(crate) bytes: u64,
    pub(crate) uploaded_bytes: u64,
}

impl Chain {
    /// Returns whether a new base would shorten restores, or let a part of the log expire.
    pub(crate) fn has_long_log(&self, keep_ms: u64) -> bool {
        self.bases.last().is_none_or(|base| {
            let is_long = self.new_bytes > base.bytes.max(LOG_BYTES_MIN)
                || self.new_files >= LOG_FILE_COUNT_MAX
                || self.log.iter().any(|node| node.last > base.start)
                    && self.end.saturating_sub(base.end) > version_of(keep_ms / 4);
            is_long && self.end.saturating_sub(base.start) >= version_of(keep_ms / BASE_COUNT_MAX)
        })
    }

    /// Raises the `end`.
    pub(crate) fn extend_to(&mut self, end: u64) {
        if self.end > 0 && end.saturating_sub(self.end) > version_of(SETBACK_MS_MAX / 2) {
            self.leaps.drain(..self.leaps.len().saturating_sub(LEAP_COUNT_MAX - 1));
            self.leaps.push((self.end, end));
        }
        self.end = self.end.max(end);
    }

    /// Records whether the time has gone back into a leap.
    pub(crate) fn check_leaps(&mut self, now_ms: u64) {
        let (now, limit) = (version_of(now_ms), version_of(now_ms + SETBACK_MS_MAX));
        let undone = self.leaps.iter().find(|(from, to)| *from <= now && now < *to);
        self.true_end = self.true_end.or(undone.filter(|_| self.end > limit).map(|it| it.0));
    }

    pub(crate) fn is_restorable(&self) -> bool {
        self.bases.first().is_some_and(|base| base.end.div_ceil(1000) <= self.end / 1000)
    }
}

impl Keyspace {
    /// Returns false if `other` is another keyspace with the same ID.
    pub(crate) fn is(&self, other: &Definition) -> bool {
        self.definition.name == other.name && self.definition.can_be(other)
    }

    pub(crate) fn chains(&self) -> impl DoubleEndedIterator<Item = &Chain> {
        self.closed.iter().chain(&self.open)
    }

    pub(crate) fn chains_mut(&mut self) -> impl Iterator<Item = &mut Chain> {
        self.closed.iter_mut().chain(&mut self.open)
    }

    /// Starts a chain. The hole before it counts as its first leap.
    pub(crate) fn open_chain(&mut self, chain: Chain) {
        let end = self.closed.last().map_or(0, |previous| previous.end.min(chain.end));
        let mut opened = Chain { end, ..chain };
        opened.extend_to(chain.end);
        self.open = Some(opened);
    }

    pub(crate) fn close_chain(&mut self) {
        let chain = self.open.take().filter(Chain::is_restorable);
        self.closed.extend(chain.map(|it| Chain { pending: None, positions: Vec::new(), ..it }));
    }

    /// Forgets the points before the version `limit`, but never the last of an existing keyspace.
    fn expire(&mut self, limit: u64) {
        let keeps_last = !self.is_dropped && !self.open.as_ref().is_some_and(Chain::is_restorable);
        let last = self.closed.pop_if(|_| keeps_last);
        self.closed.retain(|chain| chain.end >= limit);
        self.closed.extend(last);
        for chain in self.closed.iter_mut().chain(&mut self.open) {
            let limit = limit.min(version_of(chain.end / 1000));
            let needed = chain.bases.iter().rposition(|base| base.end <= limit);
            chain.bases.drain(..needed.unwrap_or(0));
        }
    }
}

impl Catalog {
    /// Returns whether a later catalog may add files with this sequence number.
    pub(crate) fn may_add(&self, sequence: u64) -> bool {
        sequence >= self.floor || self.uploads.contains(&sequence)
    }

    /// Returns the start of the retained time.
    pub(crate) fn horizon_ms(&self) -> u64 {
        self.clock_ms.saturating_sub(self.keep_ms)
    }

    /// Forgets the points that are no longer retained.
    pub(crate) fn expire(&mut self) {
        let limit = version_of(self.horizon_ms().saturating_sub(self.keep_ms / GRACE_DIVISOR));
        self.keyspaces.retain(|_, keyspace| {
            keyspace.expire(limit);
            !keyspace.is_dropped || !keyspace.closed.is_empty()
        });
    }
}
