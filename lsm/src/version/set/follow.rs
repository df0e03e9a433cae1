//! Keeps a [`VersionSet`] up to date with a manifest that another process writes.
//!
//! Tables and blob files that remain in the database keep their handles, and with them their
//! readers and cached blocks. No file is ever marked obsolete.

use super::VersionSet;
use crate::base::compaction_filter::CompactionFilters;
use crate::base::error::{Error, Result};
use crate::base::key::KeyspaceId;
use crate::base::merge::MergeOperators;
use crate::base::range_tombstones::RangeTombstones;
use crate::file::manifest::ManifestContents;
use crate::file::name;
use crate::io::File;
use crate::version::table::{Table, TableContext};
use crate::version::tables::{KeyspaceRules, Version};
use crate::version::timeline::Retention;
use std::collections::HashMap;
use std::sync::Arc;

impl VersionSet {
    /// Creates a set that has no keyspaces until the first call of [`VersionSet::follow`].
    pub(crate) fn for_secondary(
        context: Arc<TableContext>,
        operators: MergeOperators,
    ) -> VersionSet {
        let path = context.directory.join(name::CURRENT);
        VersionSet { operators, ..VersionSet::empty(context, Arc::default(), path) }
    }

    /// Applies the new edits of the manifest, or adopts the state of a whole manifest.
    ///
    /// # Errors
    /// Those of [`VersionSet::recover`] and [`VersionSet::set_callbacks`], and [`Error::Io`] if the
    /// manifest cannot descend from this set. The next call must then pass a whole manifest.
    pub(crate) fn follow(&mut self, contents: &ManifestContents) -> Result<()> {
        if contents.is_whole {
            self.adopt(contents)?;
        } else {
            self.is_recovering = true;
            for edit in &contents.edits {
                let versions = self.validate(edit)?;
                self.install(edit, versions);
            }
            if contents.edits.iter().any(|edit| !edit.keyspaces.is_empty()) {
                self.set_callbacks(self.operators.clone(), CompactionFilters::default())?;
            }
        }
        self.update_timeline(&contents.edits);
        if contents.edits.iter().any(|edit| !edit.time_marks.is_empty()) {
            self.timeline.follow_saved_reading();
        }
        self.charge_range_tombstones();
        Ok(())
    }

    fn adopt(&mut self, contents: &ManifestContents) -> Result<()> {
        let (context, timeline) = (Arc::clone(&self.context), Arc::clone(&self.timeline));
        let mut next = VersionSet::from_manifest(context, timeline, contents)?;
        next.set_callbacks(self.operators.clone(), CompactionFilters::default())?;
        let wal_start = |set: &VersionSet| (set.wal_start.epoch, set.wal_start.lsn);
        if wal_start(&next) < wal_start(self)
            || next.last_sequence < self.last_sequence
            || next.last_keyspace_id < self.last_keyspace_id
        {
            return Err(self.replaced_error());
        }
        for (id, old) in self.keyspaces.entries() {
            let Some(new) = next.keyspaces.get_mut(id) else {
                self.context.dropped_names.insert(id, old.record.name.clone());
                continue;
            };
            let mut rules = Arc::clone(old.version.rules());
            Arc::make_mut(&mut rules).guards = new.version.guard_keys().clone();
            if Retention::of(&old.record) != Retention::of(&new.record) {
                rules = self.with_retention(Arc::unwrap_or_clone(rules), &new.record);
            }
            let tombstones = RangeTombstones::clone(new.version.range_tombstones());
            let version = self.with_tables_of(&old.version, &new.version)?;
            new.version = Arc::new(version.with_range_tombstones(tombstones).with_rules(rules));
        }
        if next.wal_start.epoch != self.wal_start.epoch {
            // The primary may have lost commits, and then reuses their sequence numbers.
            self.timeline.clear_marks();
        }
        *self = next;
        Ok(())
    }

    /// Returns a copy of `old` that has the tables of `new`, with the handles of `old` if it has
    /// them.
    fn with_tables_of(&self, old: &Version, new: &Version) -> Result<Version> {
        let mut remaining: HashMap<_, (usize, &Arc<Table>)> =
            old.tables().map(|(level, table)| (table.number(), (level, table))).collect();
        let mut added = Vec::new();
        for (level, table) in new.tables() {
            match remaining.get(&table.number()).copied() {
                Some((_, known)) if known.info() != table.info() => {
                    return Err(self.replaced_error());
                }
                Some((old_level, _)) if old_level == level => {
                    remaining.remove(&table.number());
                }
                known => added.push((level, Arc::clone(known.map_or(table, |(_, known)| known)))),
            }
        }
        let removed: Vec<_> =
            remaining.iter().map(|(number, (level, _))| (*level, *number)).collect();
        old.apply(&removed, &added, &self.manifest_path)
    }

    pub(crate) fn replaced_error(&self) -> Error {
        let detail = "the database was replaced by another one or by an older copy; open the \
            secondary again";
        Error::io("catch up with", &self.context.directory, std::io::Error::other(detail))
    }

    /// Makes the current version of a keyspace keep `files` open, and returns that version. It also
    /// gets a new epoch, because its tables may hold values that the WAL did not produce.
    pub(crate) fn keep_files_open(
        &mut self,
        id: KeyspaceId,
        files: Vec<Arc<dyn File>>,
    ) -> Arc<Version> {
        let state = self.validated_keyspace(id);
        let old = KeyspaceRules::clone(state.version.rules());
        let rules = KeyspaceRules { epoch: old.epoch + 1, _open_files: Some(files.into()), ..old };
        state.version = Arc::new(state.version.with_rules(Arc::new(rules)));
        Arc::clone(&state.version)
    }
}
