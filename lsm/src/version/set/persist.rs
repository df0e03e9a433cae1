//! Writes the edits and the snapshots of a [`VersionSet`] to the manifest.

use super::VersionSet;
use crate::base::disk_blocks::DISK_BLOCK_BYTES;
use crate::base::error::{Error, Result};
use crate::base::format_version::FormatVersion;
use crate::base::key::FileNumber;
use crate::base::options::KeyspaceOptions;
use crate::base::planted::{Bug, planted};
use crate::file::manifest::{self, ManifestWriter};
use crate::file::name;
use crate::format::edit::{KeyspaceRecord, VersionEdit};
use std::borrow::Cow;

impl VersionSet {
    /// Returns the file number of the manifest that is open for writing.
    pub fn manifest_number(&self) -> Option<FileNumber> {
        self.writer.as_ref().map(ManifestWriter::number)
    }

    /// Returns the size of the manifest that is open for writing.
    pub fn manifest_bytes(&self) -> u64 {
        self.writer.as_ref().map_or(0, ManifestWriter::file_bytes)
    }

    /// Returns the disk space of that manifest and its mirror.
    pub fn manifest_disk_bytes(&self) -> u64 {
        self.writer.as_ref().map_or(0, ManifestWriter::disk_bytes)
    }

    /// Opens the manifest from which the set was recovered for further edits, for a disk that has
    /// no room for a new one. Returns its number, or `None` if it cannot be continued.
    pub(crate) fn resume(&mut self) -> Result<Option<FileNumber>> {
        let Some(position) = self.recovered_position else { return Ok(None) };
        self.writer =
            ManifestWriter::resume(&self.context.disk, &self.context.directory, position)?;
        self.snapshot_bytes = self.manifest_bytes();
        Ok(self.manifest_number())
    }

    /// Returns true if the manifest has grown enough to be rewritten. On a disk that has only
    /// `spare_bytes` for it, that is earlier.
    pub fn needs_rewrite(&self, spare_bytes: u64) -> bool {
        self.manifest_bytes() > manifest::rewrite_bytes(self.snapshot_bytes, spare_bytes)
    }

    /// Returns true if a new manifest and a new `CURRENT` fit in `free_bytes`, and in the space of
    /// the mirror if need be. Without that, the 2 growing files could take the room for the rewrite
    /// that shrinks them.
    pub(crate) fn make_room_for_rewrite(&mut self, free_bytes: u64) -> bool {
        let missing_bytes = |bytes: u64| {
            (bytes + 3 * DISK_BLOCK_BYTES + manifest::RESERVED_BYTES).saturating_sub(free_bytes)
        };
        if missing_bytes(self.manifest_bytes()) == 0 {
            return true;
        }
        let mut snapshot = Vec::new();
        self.snapshot().encode(&mut snapshot);
        let bytes = missing_bytes(snapshot.len() as u64);
        bytes == 0 || self.writer.as_mut().is_some_and(|writer| writer.free_mirror(bytes))
    }

    /// Durably applies `edit` by writing a new manifest with file number `number` and making it
    /// current. The new manifest starts with a snapshot of the resulting state. This is the only
    /// way to raise the format version. The new mirror is empty until `sync_mirror` or an edit.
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
        let created = ManifestWriter::create_with_empty_mirror(disk, directory, number, &snapshot);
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

    /// Completes the mirror of a new manifest. Call it once the old one has been deleted.
    pub(crate) fn sync_mirror(&mut self) {
        self.writer.iter_mut().for_each(ManifestWriter::sync_mirror);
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

    /// Closes the manifest cleanly. Records its final length in `CURRENT`, so that a truncated
    /// manifest is detected as corrupt.
    ///
    /// # Errors
    /// Returns an I/O error if `CURRENT` cannot be updated. No data is lost in that case.
    pub fn close(&mut self) -> Result<()> {
        let Some(mut writer) = self.writer.take() else { return Ok(()) };
        writer.sync_mirror();
        writer.make_current(&self.context.disk, &self.context.directory)
    }

    /// Closes the manifest without updating `CURRENT`. Further edits fail.
    pub fn abandon(&mut self) {
        self.writer = None;
    }

    /// Returns the first manifest edit for a checkpoint. A checkpoint has no WAL or change log, so
    /// all of its data is in the tables.
    pub fn checkpoint(&self) -> VersionEdit {
        VersionEdit { durable_lsn: None, valid_changes_sequence: None, ..self.snapshot() }
    }

    /// Returns the complete state as a single edit.
    pub(super) fn snapshot(&self) -> VersionEdit {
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
