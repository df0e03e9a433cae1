//! The version set: all keyspaces, their current versions, and the manifest that makes each
//! change to them durable.
//!
//! Guarantees:
//! 1. An edit is validated, then made durable, and only then becomes visible. An edit that fails
//!    validation changes nothing.
//! 2. Tables that an edit removes are marked obsolete only after the edit is durable.
//! 3. After a failed manifest write, the set rejects all further edits. The manifest writer retains
//!    the error.

mod edits;
mod expiry;
mod follow;
mod persist;
mod recover;

use crate::base::compaction_filter::CompactionFilters;
use crate::base::error::Result;
use crate::base::format_version::FormatVersion;
use crate::base::key::{KeyspaceId, SequenceNumber};
use crate::base::keyspace_map::KeyspaceMap;
use crate::base::merge::MergeOperators;
use crate::base::range_tombstones::RangeTombstone;
use crate::file::manifest::{ManifestPosition, ManifestWriter};
use crate::file::name;
use crate::format::edit::{KeyspaceRecord, VersionEdit, WalPosition};
use crate::mem::budget::{Charge, MemoryCategory};
use crate::version::keyspace::KeyspaceState;
use crate::version::read_state::Versions;
use crate::version::table::TableContext;
use crate::version::tables::KeyspaceRules;
use crate::version::timeline::Timeline;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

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
    /// The last edit of the manifest from which the set was recovered.
    recovered_position: Option<ManifestPosition>,
    writer: Option<ManifestWriter>,
    /// The size of the snapshot that starts the manifest, less the discarded range tombstones.
    snapshot_bytes: u64,
    manifest_path: PathBuf,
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
            recovered_position: None,
            writer: None,
            snapshot_bytes: 0,
            manifest_path,
        }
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
        let live = self.live_keyspace(id).map(|keyspace| keyspace.record.name.clone());
        live.unwrap_or_else(|| self.context.dropped_names.get(id))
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

    /// Discards the range tombstones that no snapshot or table needs. `snapshots` must be in
    /// ascending order. Keyspaces with very many range tombstones are not pruned on every call.
    ///
    /// The very next edit must record the discarded range tombstones. A compaction that starts now
    /// may zero the sequence numbers of entries inside a discarded range, and that range would hide
    /// them if recovery restored it. The next edit is the earliest that can install such a
    /// compaction's output.
    pub fn prune_range_tombstones(&mut self, snapshots: &[SequenceNumber]) {
        let old_count = self.discarded_tombstones.len();
        for keyspace in self.keyspaces.iter_mut() {
            keyspace.prune_range_tombstones(snapshots, &mut self.discarded_tombstones);
        }
        // A rewrite is then due earlier, and may take less space than the record of the discards.
        let discarded = self.discarded_tombstones[old_count..].iter();
        let bytes: usize = discarded.map(|(_, it)| it.start.len() + it.end.len()).sum();
        self.snapshot_bytes = self.snapshot_bytes.saturating_sub(bytes as u64);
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
}

#[cfg(test)]
mod tests;
