//! Keeps the [`Timeline`] of a [`VersionSet`] in step with the manifest, which stores its time
//! marks and the TTLs of the keyspaces.

use super::VersionSet;
use crate::base::key::SequenceNumber;
use crate::format::edit::{KeyspaceRecord, VersionEdit};
use crate::version::tables::KeyspaceRules;
use crate::version::timeline::{CutoffTimer, Retention, Timeline};
use std::sync::Arc;

impl VersionSet {
    /// Returns the largest sequence number known to have been written before `millis` on the expiry
    /// clock, or 0 if none is known.
    pub fn last_sequence_before(&self, millis: u64) -> SequenceNumber {
        self.timeline.last_sequence_before(millis)
    }

    pub(crate) fn timeline(&self) -> &Arc<Timeline> {
        &self.timeline
    }

    /// Adds time marks to `edit`, and records their sequence numbers as used.
    pub(super) fn add_time_marks(&self, edit: &mut VersionEdit, is_snapshot: bool) {
        edit.time_marks = self.timeline.marks_to_save(edit.last_sequence.unwrap_or(0), is_snapshot);
        edit.last_sequence = edit.last_sequence.max(edit.time_marks.last().map(|it| it.sequence));
    }

    /// Passes the TTLs and the time marks of installed edits to the timeline.
    pub(super) fn update_timeline(&self, edits: &[VersionEdit]) {
        let had_ttl = self.timeline.interval().is_some();
        let may_change_ttls = |edit: &VersionEdit| {
            had_ttl && !edit.dropped_keyspaces.is_empty()
                || edit.keyspaces.iter().any(|record| had_ttl || record.options.ttl.is_some())
        };
        if edits.iter().any(may_change_ttls) {
            self.timeline.set_keyspaces(self.keyspaces.iter().map(|keyspace| &keyspace.record));
        }
        edits.iter().for_each(|edit| self.timeline.load(&edit.time_marks));
    }

    /// Returns `rules` for a keyspace whose TTL has changed to that of `record`.
    pub(super) fn with_retention(
        &self,
        rules: KeyspaceRules,
        record: &KeyspaceRecord,
    ) -> Arc<KeyspaceRules> {
        let timer = |retention| CutoffTimer::new(&self.timeline, retention);
        // Reads add the expiry cutoff to the epoch, which must grow even if the cutoff shrinks.
        let epoch = rules.epoch + self.timeline.last_sequence() + 2;
        Arc::new(KeyspaceRules { epoch, cutoff_timer: Retention::of(record).map(timer), ..rules })
    }
}
