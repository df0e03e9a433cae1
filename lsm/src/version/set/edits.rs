//! Validates a [`VersionEdit`], and applies it to the in-memory state of a [`VersionSet`].

use super::VersionSet;
use crate::base::error::{Error, Result};
use crate::base::key::{KeyspaceId, SEQUENCE_MAX};
use crate::file::name;
use crate::format::edit::VersionEdit;
use crate::format::table_info::TableInfo;
use crate::version::blob_files::BlobFile;
use crate::version::keyspace::{KeyspaceState, apply_edit};
use crate::version::table::Table;
use crate::version::tables::{KeyspaceRules, Version};
use crate::version::timeline::Retention;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

/// The files that an edit has removed.
#[derive(Default)]
pub(super) struct ObsoleteFiles {
    tables: Vec<Arc<Table>>,
    blob_files: Vec<Arc<BlobFile>>,
}

impl ObsoleteFiles {
    /// Schedules the files for deletion. The edit must be durable.
    pub(super) fn mark(self) {
        self.tables.iter().for_each(|table| table.mark_obsolete());
        self.blob_files.iter().for_each(|file| file.mark_obsolete());
    }
}

impl VersionSet {
    /// Strips all references to dropped keyspaces from `edit`. Returns the remaining edit and the
    /// new files that it would have added to those keyspaces, or `None` if there is nothing to
    /// strip.
    pub fn without_dropped(&self, edit: &VersionEdit) -> Option<(VersionEdit, Vec<PathBuf>)> {
        let is_dropped =
            |id: &KeyspaceId| self.live_keyspace(*id).is_none() && *id <= self.last_keyspace_id;
        let refers_to_dropped = edit.added_tables.iter().any(|(id, ..)| is_dropped(id))
            || edit.removed_tables.iter().any(|(id, ..)| is_dropped(id))
            || edit.range_deletes.iter().any(|(id, _)| is_dropped(id))
            || edit.expiry_sequences.iter().any(|(id, _)| is_dropped(id))
            || edit.guard_keys.iter().any(|(id, _)| is_dropped(id));
        if !refers_to_dropped {
            return None;
        }
        let mut remaining = edit.clone();
        remaining.added_tables.retain(|(id, ..)| !is_dropped(id));
        remaining.removed_tables.retain(|(id, ..)| !is_dropped(id));
        remaining.range_deletes.retain(|(id, _)| !is_dropped(id));
        remaining.expiry_sequences.retain(|(id, _)| !is_dropped(id));
        remaining.guard_keys.retain(|(id, _)| !is_dropped(id));
        // A trivially moved table is not new. Dropping its keyspace already marked it obsolete.
        let is_new = |info: &TableInfo| {
            !edit.removed_tables.iter().any(|(_, _, number)| number.0 == info.table_id)
        };
        let orphaned =
            edit.added_tables.iter().filter(|(id, _, info)| is_dropped(id) && is_new(info));
        let new_files = |(_, _, info): &(_, _, _)| name::new_files(&self.context.directory, info);
        let orphaned = orphaned.flat_map(new_files).collect();
        Some((remaining, orphaned))
    }

    /// Validates `edit` without changing the set. Returns the new version of each affected
    /// keyspace.
    pub(super) fn validate(
        &self,
        edit: &VersionEdit,
    ) -> Result<BTreeMap<KeyspaceId, Arc<Version>>> {
        let corruption = |detail: String| Error::corruption(&self.manifest_path, 0, detail);
        let mut last_id = (!self.keyspaces.is_empty()).then_some(self.last_keyspace_id);
        let mut created = BTreeSet::new();
        for record in &edit.keyspaces {
            let (id, operator) = (record.id.0, &record.options.merge_operator);
            // The first edit skips the ids of dropped keyspaces.
            let is_next =
                |last: KeyspaceId| last.0 < id && (self.keyspaces.is_empty() || last.0 + 1 == id);
            match self.live_keyspace(record.id) {
                // The edit changes the options of an existing keyspace.
                Some(KeyspaceState { record: old, .. })
                    if old.name == record.name && old.options.merge_operator == *operator => {}
                _ if !self.keyspaces.is_empty() && record.id <= self.last_keyspace_id => {
                    let detail = "was dropped or has a different name or merge operator";
                    return Err(corruption(format!(
                        "an edit changes keyspace {id}, which {detail}"
                    )));
                }
                _ if last_id.map_or(id == 0, is_next) => {
                    last_id = Some(record.id);
                    created.insert(record.id);
                }
                _ => return Err(corruption(format!("an edit creates keyspace {id} out of order"))),
            }
        }
        let affected_ids = edit
            .added_tables
            .iter()
            .map(|(id, _, _)| *id)
            .chain(edit.removed_tables.iter().map(|(id, _, _)| *id))
            .chain(edit.removed_range_deletes.iter().map(|(id, _)| *id))
            .chain(edit.range_deletes.iter().map(|(id, _)| *id))
            .chain(edit.expiry_sequences.iter().map(|(id, _)| *id))
            .chain(edit.guard_keys.iter().map(|(id, _)| *id));
        let mut affected_ids: Vec<KeyspaceId> = affected_ids.collect();
        affected_ids.sort_unstable();
        affected_ids.dedup();
        let mut versions = BTreeMap::new();
        let invalid_keyspace = |id: KeyspaceId| {
            let reason = if Some(id) <= last_id { "it was dropped" } else { "it does not exist" };
            corruption(format!("an edit refers to keyspace {}, but {reason}", id.0))
        };
        let exists = |id: KeyspaceId| self.live_keyspace(id).is_some() || created.contains(&id);
        let dropped: BTreeSet<KeyspaceId> = edit.dropped_keyspaces.iter().copied().collect();
        if let Some(&id) = dropped.iter().find(|id| id.0 == 0 || !exists(**id)) {
            return Err(invalid_keyspace(id));
        }
        for id in affected_ids {
            if !exists(id) || dropped.contains(&id) {
                return Err(invalid_keyspace(id));
            }
            let old = self.live_keyspace(id).map(|keyspace| Arc::clone(&keyspace.version));
            let old = old.unwrap_or_default();
            // There are no snapshots during recovery, so only the newest range tombstones are
            // needed.
            let supersede_from = if self.is_recovering { 0 } else { SEQUENCE_MAX };
            let (context, manifest) = (&self.context, &self.manifest_path);
            let version = apply_edit(&old, id, edit, supersede_from, context, manifest)?;
            versions.insert(id, Arc::new(version));
        }
        Ok(versions)
    }

    fn add_keyspace(&mut self, state: KeyspaceState) {
        let id = state.record.id;
        self.names.insert((state.record.name.clone(), id));
        self.keyspaces.insert(id, state);
        self.last_keyspace_id = id;
    }

    /// Returns a keyspace that a validated edit refers to.
    pub(super) fn validated_keyspace(&mut self, id: KeyspaceId) -> &mut KeyspaceState {
        self.keyspaces.get_mut(id).expect("the edit was validated")
    }

    /// Applies a validated edit to the in-memory state. Returns the files that became obsolete.
    pub(super) fn install(
        &mut self,
        edit: &VersionEdit,
        versions: BTreeMap<KeyspaceId, Arc<Version>>,
    ) -> ObsoleteFiles {
        if let Some(version) = edit.format_version {
            self.format_version = self.format_version.max(version);
        }
        for record in &edit.keyspaces {
            if let Some(mut state) = self.keyspaces.get(record.id).cloned() {
                if Retention::of(&state.record) != Retention::of(record) {
                    let rules = KeyspaceRules::clone(state.version.rules());
                    let rules = self.with_retention(rules, record);
                    state.version = Arc::new(state.version.with_rules(rules));
                }
                state.record = record.clone();
                self.keyspaces.insert(record.id, state);
                continue;
            }
            let mut state = KeyspaceState::new(record.clone());
            // During recovery, custom operators are unknown until `set_callbacks` runs. When a
            // keyspace is created, the caller has already checked that its operator exists.
            let operator = self.operators.find(record.options.merge_operator.as_deref());
            let (operator, filter) = (operator.unwrap_or_default(), self.filters.get(&record.name));
            let rules = KeyspaceRules { operator, filter, ..KeyspaceRules::default() };
            state.version = Arc::new(state.version.with_rules(self.with_retention(rules, record)));
            self.add_keyspace(state);
        }
        let mut obsolete = ObsoleteFiles::default();
        for id in &edit.dropped_keyspaces {
            let Some(state) = self.keyspaces.remove(*id) else { continue };
            let tables = state.version.levels().iter().flat_map(|level| level.tables());
            obsolete.tables.extend(tables.map(Arc::clone));
            let blob_files = state.version.blob_files().files().iter();
            obsolete.blob_files.extend(blob_files.map(|usage| Arc::clone(&usage.file)));
            self.names.remove(&(state.record.name.clone(), *id));
            self.context.dropped_names.insert(*id, state.record.name);
        }
        for (keyspace, level, number) in &edit.removed_tables {
            let is_moved = edit.added_tables.iter().any(|(_, _, info)| info.table_id == number.0);
            let level = self.validated_keyspace(*keyspace).version.level(usize::from(*level));
            let table = level.tables().iter().find(|table| table.number() == *number);
            obsolete.tables.extend(table.filter(|_| !is_moved).map(Arc::clone));
        }
        for (id, version) in versions {
            let state = self.validated_keyspace(id);
            let mut rules = Arc::clone(state.version.rules());
            // Expiry changes values. So can a later compaction, or one that runs a filter.
            let can_change_values = state.expired_sequence > 0 || rules.filter.is_some();
            if edit.expiry_sequences.iter().any(|(expired, _)| *expired == id)
                || can_change_values && !edit.removed_tables.is_empty()
            {
                Arc::make_mut(&mut rules).epoch += 1;
            }
            obsolete.blob_files.extend(state.version.blob_files().removed_in(version.blob_files()));
            // A keyspace created by this edit was validated with default rules.
            let has_current_rules = Arc::ptr_eq(&rules, version.rules());
            state.version =
                if has_current_rules { version } else { Arc::new(version.with_rules(rules)) };
        }
        for (id, guards) in &edit.guard_keys {
            let state = self.validated_keyspace(*id);
            let rules = KeyspaceRules {
                guards: guards.clone(),
                ..KeyspaceRules::clone(state.version.rules())
            };
            state.version = Arc::new(state.version.with_rules(Arc::new(rules)));
        }
        // New options or guard keys may allow the merges that earlier outputs have ruled out.
        let guarded_ids = edit.guard_keys.iter().map(|(id, _)| *id);
        let changed_ids = edit.keyspaces.iter().map(|record| record.id).chain(guarded_ids);
        for state in changed_ids.filter_map(|id| self.keyspaces.get(id)) {
            for (_, table) in state.version.tables() {
                table.record_split(0);
                table.set_growth_factor(1);
            }
        }
        // Deletes may make a merge that has outgrown its space smaller.
        let flushed =
            edit.added_tables.iter().filter(|(_, level, it)| *level == 0 && it.tombstone_count > 0);
        for state in flushed.filter_map(|(id, ..)| self.keyspaces.get(*id)) {
            state.version.tables().for_each(|(_, table)| table.set_growth_factor(1));
        }
        for (id, sequence) in &edit.expiry_sequences {
            let state = self.validated_keyspace(*id);
            state.expired_sequence = state.expired_sequence.max(*sequence);
        }
        let largest_number = |info: &TableInfo| {
            info.blob_references.last().map_or(0, |reference| reference.number).max(info.table_id)
        };
        let next_table_number = edit
            .added_tables
            .iter()
            .map(|(_, _, info)| largest_number(info) + 1)
            .max()
            .unwrap_or(0);
        self.next_file_number =
            self.next_file_number.max(edit.next_file_number.unwrap_or(0)).max(next_table_number);
        // A TTL expiry can use the sequence number after the last commit, which must not be reused.
        let newest_tombstone = edit.range_deletes.iter().map(|(_, range)| range.sequence).max();
        let last_sequence = edit.last_sequence.max(newest_tombstone).unwrap_or(0);
        self.last_sequence = self.last_sequence.max(last_sequence);
        self.wal_start = edit.wal_start.unwrap_or(self.wal_start);
        self.durable_lsn = self.durable_lsn.max(edit.durable_lsn.unwrap_or(0));
        self.change_log_sequence =
            self.change_log_sequence.max(edit.valid_changes_sequence.unwrap_or(0));
        obsolete
    }
}
