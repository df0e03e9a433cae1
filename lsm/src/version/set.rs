//! The version set: all keyspaces, their current [`Version`]s, and the manifest that makes each
//! change to them durable.
//!
//! Guarantees:
//! 1. An edit is validated, then made durable, and only then becomes visible. An edit that fails
//!    validation changes nothing.
//! 2. Tables that an edit removes are marked obsolete only after the edit is durable.
//! 3. After a failed manifest write, the set rejects all further edits. The manifest writer retains
//!    the error.

mod expiry;
mod follow;

use crate::base::compaction_filter::CompactionFilters;
use crate::base::error::{Error, Result};
use crate::base::format_version::FormatVersion;
use crate::base::key::{FileNumber, KeyspaceId, SEQUENCE_MAX, SequenceNumber};
use crate::base::keyspace_map::KeyspaceMap;
use crate::base::limits::{NUMBER_MAX, NUMBER_SHARE_MAX};
use crate::base::merge::MergeOperators;
use crate::base::options::KeyspaceOptions;
use crate::base::planted::{Bug, planted};
use crate::base::range_tombstones::RangeTombstone;
use crate::file::manifest::{self, ManifestContents, ManifestWriter};
use crate::file::name;
use crate::format::edit::{KeyspaceRecord, VersionEdit, WalPosition};
use crate::format::log::LSN_MAX;
use crate::format::table_info::TableInfo;
use crate::mem::budget::{Charge, MemoryCategory};
use crate::version::blob_files::BlobFile;
use crate::version::keyspace::{KeyspaceState, apply_edit};
use crate::version::read_state::Versions;
use crate::version::table::{Table, TableContext};
use crate::version::tables::{KeyspaceRules, Version};
use crate::version::timeline::{Retention, Timeline};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;

/// The number of dropped keyspaces whose names are kept for error messages.
const DROPPED_NAMES_MAX: usize = 1024;

/// The in-memory state of the manifest: every keyspace with its current version, and the
/// database-wide counters. All changes go through [`VersionEdit`]s.
#[derive(Debug)]
pub struct VersionSet {
    context: Arc<TableContext>,
    operators: MergeOperators,
    filters: CompactionFilters,
    format_version: FormatVersion,
    /// The live keyspaces.
    keyspaces: KeyspaceMap<KeyspaceState>,
    /// The name and id of each live keyspace. While an edit is applied, a name can occur twice.
    names: BTreeSet<(String, KeyspaceId)>,
    /// The most recently dropped keyspaces, oldest first.
    dropped_names: VecDeque<(KeyspaceId, String)>,
    /// The largest id that any keyspace has had.
    last_keyspace_id: KeyspaceId,
    next_file_number: u64,
    last_sequence: SequenceNumber,
    wal_start: WalPosition,
    durable_lsn: u64,
    change_log_sequence: SequenceNumber,
    /// Maps time to sequence numbers for TTL expiry.
    timeline: Arc<Timeline>,
    /// Range tombstones discarded since the last edit. The next edit records them.
    discarded_tombstones: Vec<(KeyspaceId, RangeTombstone)>,
    /// Number of the first generation (the memtables of all keyspaces that are flushed together)
    /// that began after the most recent ingestion. A load or a batch larger than a memtable counts
    /// as an ingestion, because it is written to tables.
    ingest_generation: u64,
    /// Memory budget reservation for all range tombstones.
    range_tombstone_charge: Charge,
    is_recovering: bool,
    writer: Option<ManifestWriter>,
    snapshot_bytes: u64,
    manifest_path: PathBuf,
}

/// The files that an edit has removed.
#[derive(Default)]
struct ObsoleteFiles {
    tables: Vec<Arc<Table>>,
    blob_files: Vec<Arc<BlobFile>>,
}

impl ObsoleteFiles {
    /// Schedules the files for deletion. The edit must be durable.
    fn mark(self) {
        self.tables.iter().for_each(|table| table.mark_obsolete());
        self.blob_files.iter().for_each(|file| file.mark_obsolete());
    }
}

impl VersionSet {
    /// Creates the version set of a new database, containing only the default keyspace.
    pub fn new(context: Arc<TableContext>, default: KeyspaceRecord) -> VersionSet {
        let path = context.directory.join(name::CURRENT);
        let mut set = VersionSet::empty(context, Arc::default(), path);
        let edit = VersionEdit { keyspaces: vec![default], ..VersionEdit::default() };
        set.install(&edit, BTreeMap::new());
        set.update_timeline(&[edit]);
        set
    }

    /// Creates a set without keyspaces. `manifest_path` is used in error messages.
    fn empty(
        context: Arc<TableContext>,
        timeline: Arc<Timeline>,
        manifest_path: PathBuf,
    ) -> VersionSet {
        let range_tombstone_charge = context.budget.charge(MemoryCategory::TableMetadata, 0);
        VersionSet {
            context,
            operators: MergeOperators::default(),
            filters: CompactionFilters::default(),
            format_version: FormatVersion::OLDEST,
            keyspaces: KeyspaceMap::default(),
            names: BTreeSet::new(),
            dropped_names: VecDeque::new(),
            last_keyspace_id: KeyspaceId(0),
            next_file_number: 1,
            last_sequence: 0,
            wal_start: WalPosition::default(),
            durable_lsn: 0,
            change_log_sequence: 0,
            timeline,
            discarded_tombstones: Vec::new(),
            ingest_generation: 0,
            range_tombstone_charge,
            is_recovering: false,
            writer: None,
            snapshot_bytes: 0,
            manifest_path,
        }
    }

    /// Recovers the version set from the manifest. Returns `None` if there is no `CURRENT` file.
    /// Call [`VersionSet::rewrite`] before applying edits.
    ///
    /// # Errors
    /// Returns [`Error::Corruption`] if the manifest is corrupt or its edits are inconsistent, or
    /// an I/O error.
    pub fn recover(context: Arc<TableContext>) -> Result<Option<VersionSet>> {
        let Some(contents) = manifest::read(&context.disk, &context.directory)? else {
            return Ok(None);
        };
        let set = VersionSet::from_manifest(context, Arc::default(), &contents)?;
        set.update_timeline(&contents.edits);
        Ok(Some(set))
    }

    /// Builds the set that a manifest describes. Does not change `timeline`.
    fn from_manifest(
        context: Arc<TableContext>,
        timeline: Arc<Timeline>,
        contents: &ManifestContents,
    ) -> Result<VersionSet> {
        let manifest_path = name::manifest(&context.directory, contents.number);
        let mut set = VersionSet::empty(context, timeline, manifest_path);
        set.is_recovering = true;
        for edit in &contents.edits {
            let versions = set.validate(edit)?;
            set.install(edit, versions);
        }
        if set.keyspaces.is_empty() {
            let detail = "the manifest has no default keyspace";
            return Err(Error::corruption(&set.manifest_path, 0, detail));
        }
        set.next_file_number = set.next_file_number.max(contents.number.0 + 1);
        set.is_recovering = false;
        set.check_counters()?;
        Ok(set)
    }

    /// Checks that the recovered counters are plausible. They keep growing from these values, and
    /// must stay within the range that the next open accepts.
    fn check_counters(&self) -> Result<()> {
        for (counter_name, number, max) in [
            ("file number", self.next_file_number, NUMBER_MAX),
            ("sequence number", self.last_sequence, SEQUENCE_MAX),
            ("WAL epoch", self.wal_start.epoch, NUMBER_MAX),
            ("WAL start LSN", self.wal_start.lsn, LSN_MAX),
            ("durable LSN", self.durable_lsn, LSN_MAX),
        ] {
            if number > max / NUMBER_SHARE_MAX {
                let detail = format!("{counter_name} {number} is implausibly large");
                return Err(Error::corruption(&self.manifest_path, 0, detail));
            }
        }
        // TTL expiry writes its range tombstone at the last expired sequence number plus 1.
        let tombstone_sequence_max = self.last_sequence + 1;
        for keyspace in self.keyspaces.iter() {
            let tables = keyspace.version.levels().iter().flat_map(|level| level.tables());
            let applied = tables.map(|table| table.info().applied).max().unwrap_or(0);
            if keyspace.version.range_tombstones().newest_visible(SEQUENCE_MAX).max(applied)
                > tombstone_sequence_max
            {
                let detail = "a range tombstone is newer than the last sequence number".to_owned();
                return Err(Error::corruption(&self.manifest_path, 0, detail));
            }
            if keyspace.record.expires_from > self.last_sequence {
                let detail = "a keyspace's TTL takes effect after the last sequence number";
                return Err(Error::corruption(&self.manifest_path, 0, detail));
            }
        }
        Ok(())
    }

    /// Attaches a merge operator and a compaction filter to each keyspace that uses one, including
    /// keyspaces that are created later.
    ///
    /// # Errors
    /// Returns [`Error::InvalidOption`] if a keyspace needs an operator that is not in `operators`,
    /// or a compression algorithm that this build does not support.
    pub fn set_callbacks(
        &mut self,
        operators: MergeOperators,
        filters: CompactionFilters,
    ) -> Result<()> {
        for keyspace in self.keyspaces.iter_mut() {
            let KeyspaceRecord { name, options, .. } = &keyspace.record;
            options.check_built_in(&format!("keyspace {name:?}"))?;
            let operator = operators.find(options.merge_operator.as_deref())?;
            let rules = KeyspaceRules::clone(keyspace.version.rules());
            let rules = KeyspaceRules { operator, filter: filters.get(name), ..rules };
            keyspace.version = Arc::new(keyspace.version.with_rules(Arc::new(rules)));
        }
        (self.operators, self.filters) = (operators, filters);
        Ok(())
    }

    /// Records that tables were ingested before memtable generation `generation` began. Earlier
    /// generations may hold older commits.
    pub fn record_ingest(&mut self, generation: u64) {
        self.ingest_generation = generation;
    }

    /// Returns the first generation after the most recent ingestion, or 0 if there was none.
    pub fn ingest_generation(&self) -> u64 {
        self.ingest_generation
    }

    /// Records that deleted entries are slowing down scans of `keyspace`. Returns true the first
    /// time.
    pub fn record_slow_scan(&mut self, keyspace: KeyspaceId) -> bool {
        let state = self.keyspaces.get_mut(keyspace);
        state.is_some_and(|state| !std::mem::replace(&mut state.has_slow_scans, true))
    }

    /// Requests compactions that apply the range tombstones of `keyspace` up to `sequence`.
    pub fn request_reclaim(&mut self, keyspace: KeyspaceId, sequence: SequenceNumber) {
        if let Some(state) = self.keyspaces.get_mut(keyspace) {
            state.reclaim_sequence = state.reclaim_sequence.max(sequence);
            state.reclaim_file_number = self.next_file_number;
        }
    }

    /// Returns the merge operators available to keyspaces.
    pub fn operators(&self) -> &MergeOperators {
        &self.operators
    }

    /// Returns the format version, which decides what may be written to the database's files.
    pub fn format_version(&self) -> FormatVersion {
        self.format_version
    }

    /// Returns the live keyspaces. The map is cheap to clone.
    pub fn keyspaces(&self) -> &KeyspaceMap<KeyspaceState> {
        &self.keyspaces
    }

    /// Returns keyspace `id`, or `None` if it does not exist or was dropped.
    pub fn live_keyspace(&self, id: KeyspaceId) -> Option<&KeyspaceState> {
        self.keyspaces.get(id)
    }

    /// Returns the largest id that any keyspace has had. Every id up to it belongs to a live or
    /// dropped keyspace.
    pub fn last_keyspace_id(&self) -> KeyspaceId {
        self.last_keyspace_id
    }

    /// Returns the name of a live or recently dropped keyspace, or else a description of its id.
    pub fn keyspace_name(&self, id: KeyspaceId) -> String {
        let live = self.live_keyspace(id).map(|keyspace| &keyspace.record.name);
        let dropped = || self.dropped_names.iter().rfind(|(dropped, _)| *dropped == id);
        let name = live.or_else(|| dropped().map(|(_, name)| name));
        name.cloned().unwrap_or_else(|| format!("number {}", id.0))
    }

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

    /// Returns the live keyspace called `name`.
    pub fn keyspace(&self, name: &str) -> Option<&KeyspaceState> {
        let (found, id) = self.names.range((name.to_owned(), KeyspaceId(0))..).next()?;
        self.live_keyspace(*id).filter(|_| found == name)
    }

    /// Returns the current version of every live keyspace, for a new read state.
    pub fn versions(&self) -> Versions {
        self.keyspaces.entries().map(|(id, keyspace)| (id, Arc::clone(&keyspace.version))).collect()
    }

    /// Returns the next unused file number according to the manifest.
    pub fn next_file_number(&self) -> u64 {
        self.next_file_number
    }

    /// Returns the last sequence number recorded in the manifest. No table contains a newer entry.
    pub fn last_sequence(&self) -> SequenceNumber {
        self.last_sequence
    }

    /// Returns the WAL position at which recovery starts. Earlier records are already in tables.
    pub fn wal_start(&self) -> WalPosition {
        self.wal_start
    }

    /// Returns the sequence number up to which change log files are valid. A file that starts after
    /// it is not part of the database.
    pub fn change_log_sequence(&self) -> SequenceNumber {
        self.change_log_sequence
    }

    /// Returns the LSN up to which the WAL was durable when the last edit was written.
    pub fn durable_lsn(&self) -> u64 {
        self.durable_lsn
    }

    /// Returns the file number of the manifest that is open for writing.
    pub fn manifest_number(&self) -> Option<FileNumber> {
        self.writer.as_ref().map(ManifestWriter::number)
    }

    /// Returns the size of the manifest that is open for writing.
    pub fn manifest_bytes(&self) -> u64 {
        self.writer.as_ref().map_or(0, ManifestWriter::file_bytes)
    }

    /// Returns true if the manifest has grown enough to be rewritten. On a disk that has only
    /// `spare_bytes` for it, that is earlier.
    pub fn needs_rewrite(&self, spare_bytes: u64) -> bool {
        self.manifest_bytes() > manifest::rewrite_bytes(self.snapshot_bytes, spare_bytes)
    }

    /// Returns a copy that has no manifest open for writing.
    pub(crate) fn detached_copy(&self) -> VersionSet {
        let (context, timeline) = (Arc::clone(&self.context), Arc::clone(&self.timeline));
        // A snapshot of the copy already omits the discarded range tombstones.
        let mut empty = VersionSet::empty(context, timeline, self.manifest_path.clone());
        empty.range_tombstone_charge.set(self.range_tombstone_charge.bytes());
        VersionSet {
            operators: self.operators.clone(),
            filters: self.filters.clone(),
            format_version: self.format_version,
            keyspaces: self.keyspaces.clone(),
            names: self.names.clone(),
            dropped_names: self.dropped_names.clone(),
            last_keyspace_id: self.last_keyspace_id,
            next_file_number: self.next_file_number,
            last_sequence: self.last_sequence,
            wal_start: self.wal_start,
            durable_lsn: self.durable_lsn,
            change_log_sequence: self.change_log_sequence,
            ingest_generation: self.ingest_generation,
            ..empty
        }
    }

    /// Durably applies `edit` by writing a new manifest with file number `number` and making it
    /// current. The new manifest starts with a snapshot of the resulting state. This is the only
    /// way to raise the format version.
    ///
    /// # Errors
    /// Same as [`ManifestWriter::create`]. The set is then unchanged, and it rejects further edits
    /// unless the error is [`Error::NoSpace`].
    pub fn rewrite(&mut self, number: FileNumber, edit: &VersionEdit) -> Result<()> {
        let versions = self.validate(edit)?;
        let mut next = self.detached_copy();
        next.manifest_path = name::manifest(&self.context.directory, number);
        let obsolete = next.install(edit, versions);
        next.next_file_number = next.next_file_number.max(number.0 + 1);
        let snapshot = next.snapshot();
        let (disk, directory) = (&self.context.disk, &self.context.directory);
        let created = ManifestWriter::create(disk, directory, number, &snapshot);
        if let (Err(error), Some(old)) = (&created, &mut self.writer)
            && !matches!(error, Error::NoSpace { .. })
        {
            // `CURRENT` may already point to the new manifest, so the next open could miss any edit
            // appended to the old one.
            old.poison(error);
        }
        let writer = created?;
        next.snapshot_bytes = writer.file_bytes();
        next.writer = Some(writer);
        *self = next;
        self.update_timeline(&[snapshot]);
        obsolete.mark();
        Ok(())
    }

    /// Appends `edit` to the manifest, syncs it, and applies it to the set.
    ///
    /// # Errors
    /// Same as [`ManifestWriter::append`]. The set is then unchanged.
    pub fn apply(&mut self, edit: &VersionEdit) -> Result<()> {
        assert!(edit.format_version.is_none(), "only a new manifest can raise the format version");
        let mut edit = Cow::Borrowed(edit);
        let has_ttl = self.timeline.interval().is_some()
            || edit.keyspaces.iter().any(|record| record.options.ttl.is_some());
        if has_ttl && edit.last_sequence.is_some() {
            self.add_time_marks(edit.to_mut(), false);
        }
        let edit = &*edit;
        let versions = self.validate(edit)?;
        // `planted` is always false except in mutation-testing builds.
        for (index, version) in versions.iter().filter(|_| planted(Bug::BlobFilesRemovedEarly)) {
            let old_files = self.keyspaces.get(*index).map(|state| state.version.blob_files());
            for file in old_files.iter().flat_map(|files| files.removed_in(version.blob_files())) {
                let path = name::blob(&self.context.directory, file.number());
                let _best_effort = self.context.disk.remove(&path);
            }
        }
        let writer = self.writer.as_mut().ok_or(Error::Closed)?;
        if self.discarded_tombstones.is_empty() {
            writer.append(edit)?;
        } else {
            let discarded = self
                .discarded_tombstones
                .iter()
                .filter(|(id, _)| !edit.dropped_keyspaces.contains(id));
            let discarded_tombstones = discarded.cloned().collect();
            writer.append(&VersionEdit {
                removed_range_deletes: discarded_tombstones,
                ..edit.clone()
            })?;
            self.discarded_tombstones.clear();
        }
        // Data from an ingestion or a large batch is not in the WAL or in any other table, so
        // losing this edit must be detectable. A lost TTL expiry would simply be repeated.
        let adds_data = !edit.added_tables.is_empty() || !edit.range_deletes.is_empty();
        let is_ingest =
            adds_data && edit.removed_tables.is_empty() && edit.expiry_sequences.is_empty();
        let changes_keyspaces = !edit.keyspaces.is_empty()
            || !edit.dropped_keyspaces.is_empty()
            || !edit.guard_keys.is_empty();
        if edit.wal_start.is_some() || is_ingest || changes_keyspaces {
            // Record the manifest's length in `CURRENT` before the caller deletes the WAL segments
            // that this edit makes obsolete.
            writer.record_durable_length(&self.context.disk, &self.context.directory)?;
        }
        let obsolete = self.install(edit, versions);
        self.update_timeline(std::slice::from_ref(edit));
        obsolete.mark();
        Ok(())
    }

    /// Discards the range tombstones that no snapshot or table needs. `snapshots` must be in
    /// ascending order. Keyspaces with very many range tombstones are not pruned on every call.
    ///
    /// The very next edit must record the discarded range tombstones. A compaction that starts now
    /// may zero the sequence numbers of entries inside a discarded range, and that range would hide
    /// them if recovery restored it. The next edit is the earliest that can install such a
    /// compaction's output.
    pub fn prune_range_tombstones(&mut self, snapshots: &[SequenceNumber]) {
        for keyspace in self.keyspaces.iter_mut() {
            keyspace.prune_range_tombstones(snapshots, &mut self.discarded_tombstones);
        }
        self.charge_range_tombstones();
    }

    fn charge_range_tombstones(&mut self) {
        let bytes = self
            .keyspaces
            .iter()
            .map(|keyspace| keyspace.version.range_tombstones().bytes())
            .sum::<usize>();
        self.range_tombstone_charge.set(bytes as u64);
    }

    /// Closes the manifest cleanly. Records its final length in `CURRENT`, so that a truncated
    /// manifest is detected as corrupt.
    ///
    /// # Errors
    /// Returns an I/O error if `CURRENT` cannot be updated. No data is lost in that case.
    pub fn close(&mut self) -> Result<()> {
        let Some(writer) = self.writer.take() else { return Ok(()) };
        writer.make_current(&self.context.disk, &self.context.directory)
    }

    /// Closes the manifest without updating `CURRENT`. Further edits fail.
    pub fn abandon(&mut self) {
        self.writer = None;
    }

    /// Validates `edit` without changing the set. Returns the new version of each affected
    /// keyspace.
    fn validate(&self, edit: &VersionEdit) -> Result<BTreeMap<KeyspaceId, Arc<Version>>> {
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

    fn remember_dropped(&mut self, id: KeyspaceId, name: String) {
        if self.dropped_names.len() == DROPPED_NAMES_MAX {
            self.dropped_names.pop_front();
        }
        self.dropped_names.push_back((id, name));
    }

    /// Returns a keyspace that a validated edit refers to.
    fn validated_keyspace(&mut self, id: KeyspaceId) -> &mut KeyspaceState {
        self.keyspaces.get_mut(id).expect("the edit was validated")
    }

    /// Applies a validated edit to the in-memory state. Returns the files that became obsolete.
    fn install(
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
            self.remember_dropped(*id, state.record.name);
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
        // New options or guard keys may allow the merges that earlier splits have ruled out.
        let guarded_ids = edit.guard_keys.iter().map(|(id, _)| *id);
        let changed_ids = edit.keyspaces.iter().map(|record| record.id).chain(guarded_ids);
        for state in changed_ids.filter_map(|id| self.keyspaces.get(id)) {
            state.version.tables().for_each(|(_, table)| table.record_split(0));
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

    /// Returns the first manifest edit for a checkpoint. A checkpoint has no WAL or change log, so
    /// all of its data is in the tables.
    pub fn checkpoint(&self) -> VersionEdit {
        VersionEdit { durable_lsn: None, valid_changes_sequence: None, ..self.snapshot() }
    }

    /// Returns the complete state as a single edit.
    fn snapshot(&self) -> VersionEdit {
        let is_early = planted(Bug::FormatRaisedEarly);
        let mut edit = VersionEdit {
            format_version: Some(if is_early {
                FormatVersion::NEWEST
            } else {
                self.format_version
            }),
            next_file_number: Some(self.next_file_number),
            last_sequence: Some(self.last_sequence),
            wal_start: Some(self.wal_start),
            durable_lsn: Some(self.durable_lsn),
            valid_changes_sequence: Some(self.change_log_sequence).filter(|&changes| changes > 0),
            ..VersionEdit::default()
        };
        if self.keyspaces.iter().any(|keyspace| keyspace.record.options.ttl.is_some()) {
            self.add_time_marks(&mut edit, true);
        }
        for keyspace in self.keyspaces.iter() {
            edit.keyspaces.push(keyspace.record.clone());
            if !keyspace.version.guard_keys().keys().is_empty() {
                edit.guard_keys.push((keyspace.record.id, keyspace.version.guard_keys().clone()));
            }
            let range_tombstones = keyspace.version.range_tombstones().iter_tombstones();
            edit.range_deletes.extend(range_tombstones.map(|range| (keyspace.record.id, range)));
            if keyspace.expired_sequence > 0 && !keyspace.version.range_tombstones().is_empty() {
                // Record only the sequence number. Adding the expiry as a range tombstone again
                // would hide entries whose sequence numbers were zeroed after it was discarded.
                edit.expiry_sequences.push((keyspace.record.id, keyspace.expired_sequence));
            }
            for (level, level_tables) in keyspace.version.levels().iter().enumerate() {
                let added = level_tables
                    .tables()
                    .iter()
                    .map(|t| (keyspace.record.id, level as u8, t.info().clone()));
                edit.added_tables.extend(added);
            }
        }
        // Dropped keyspaces are omitted, except that the largest id must never be used again.
        let id = self.last_keyspace_id;
        if self.live_keyspace(id).is_none() {
            let (name, options) = (self.keyspace_name(id), KeyspaceOptions::default());
            edit.keyspaces.push(KeyspaceRecord { id, name, options, expires_from: 0 });
            edit.dropped_keyspaces.push(id);
        }
        edit
    }
}

#[cfg(test)]
mod tests;
