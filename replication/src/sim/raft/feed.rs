//! A change stream as its consumer observed it, from its start to its gap, across any cursors.

use super::history::{KeyState, state_of};
use super::keys::keyspace_of;
use crate::base::ids::KeyspaceId;
use crate::bulk::{Segment, StreamChange, StreamOptions, StreamStart};
use crate::request::VersionedValue;
use crate::storage::Key;
use std::collections::BTreeMap;
use std::fmt;

/// When the settings of a keyspace allow a gap.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum GapRule {
    Never,
    Always,
    /// If the consumer is behind by this time.
    AfterMs(u64),
    /// If the consumer is behind by about this size in a tablet.
    AfterBytes(u64),
}

impl GapRule {
    /// Returns the rule for `factor` times as many tablets, which share the retained size.
    pub(super) fn after_growth(self, factor: u32) -> GapRule {
        match self {
            GapRule::AfterBytes(bytes) => GapRule::AfterBytes(bytes / u64::from(factor)),
            rule => rule,
        }
    }
}

#[derive(Debug)]
pub(super) struct ReceivedPage {
    pub(super) changes: Vec<StreamChange>,
    pub(super) at_us: u64,
    /// For a consistent point, when its call began.
    pub(super) consistent_since_us: Option<u64>,
}

#[derive(Debug)]
pub(super) struct Feed {
    pub(super) keyspace: KeyspaceId,
    /// The cursor is that of the last page.
    pub(super) options: StreamOptions,
    /// It must start with the first write of the keyspace.
    pub(super) has_all_changes: bool,
    /// Every change must have its old value.
    pub(super) has_old_values: bool,
    pub(super) begin_us: u64,
    pub(super) pages: Vec<ReceivedPage>,
    /// The time of its gap, and the rule at that time.
    pub(super) gap: Option<(u64, GapRule)>,
}

impl Feed {
    pub(super) fn new(keyspace: KeyspaceId, options: StreamOptions, begin_us: u64) -> Feed {
        let (has_all_changes, has_old_values) = (false, false);
        Feed {
            keyspace,
            options,
            has_all_changes,
            has_old_values,
            begin_us,
            pages: Vec::new(),
            gap: None,
        }
    }

    pub(super) fn selects(&self, key: &Key) -> bool {
        let is_in_segment = |Segment { index, count }| {
            (u128::from(key.token().0) * u128::from(count)) >> 64 == u128::from(index)
        };
        keyspace_of(key) == self.keyspace
            && key.partition().is_some_and(|it| it.starts_with(&self.options.prefix))
            && self.options.segment.is_none_or(is_in_segment)
    }

    /// Returns whether it also covers the selected keys that have not changed since it began.
    pub(super) fn is_replica(&self) -> bool {
        self.has_all_changes || self.options.start == StreamStart::Scan
    }

    pub(super) fn changes(&self) -> impl Iterator<Item = &StreamChange> {
        self.pages.iter().flat_map(|page| &page.changes)
    }

    /// Returns the old and the new state of each change.
    pub(super) fn observations(&self) -> impl Iterator<Item = KeyState> {
        self.changes().flat_map(|it| {
            [(it.change.key.clone(), it.old.clone().flatten()), state_of(&it.change)]
        })
    }

    /// Checks that applying the changes yields the `records` of the keyspace.
    pub(super) fn check_equals(
        &self,
        records: &BTreeMap<Key, VersionedValue>,
    ) -> Result<(), String> {
        let covered = records.keys().filter(|key| self.is_replica() && self.selects(key));
        let mut replica: BTreeMap<_, _> = covered.map(|key| (key.clone(), None)).collect();
        replica.extend(self.changes().map(|it| state_of(&it.change)));
        // A scan omits an expired record, whose purge a clock jump can delay for long.
        let differs = |(key, value): &KeyState| {
            value.as_ref() != records.get(key).filter(|it| value.is_some() || it.expires.is_none())
        };
        match replica.into_iter().find(differs) {
            Some((key, value)) => Err(format!(
                "{self}: the replica has {value:?} for {key:?}, and the keyspace {:?}",
                records.get(&key)
            )),
            None => Ok(()),
        }
    }
}

impl fmt::Display for Feed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Feed { keyspace, options: StreamOptions { start, .. }, begin_us, .. } = self;
        write!(f, "the stream of {keyspace} from {start:?} at {} ms", begin_us / 1000)
    }
}
