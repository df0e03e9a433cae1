//! Builds a [`VersionSet`] from the contents of a manifest.

use super::VersionSet;
use crate::base::error::{Error, Result};
use crate::base::key::SEQUENCE_MAX;
use crate::base::limits::{NUMBER_MAX, NUMBER_SHARE_MAX};
use crate::file::manifest::{self, ManifestContents};
use crate::file::name;
use crate::format::log::LSN_MAX;
use crate::version::table::TableContext;
use crate::version::timeline::Timeline;
use std::sync::Arc;

impl VersionSet {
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
    pub(super) fn from_manifest(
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
        set.recovered_position = Some(contents.position);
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
}
