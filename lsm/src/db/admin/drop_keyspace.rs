//! Drops a keyspace by writing one manifest record, regardless of the keyspace's size.
//!
//! Guarantees:
//! 1. The drop is atomic, even across a crash. Tables are unlinked only after the record is
//!    durable. Flushes and recovery skip the keyspace's remaining entries in the frozen memtables
//!    and the WAL.
//! 2. The keyspace id is never reused, so an old WAL record, table or handle cannot be attributed
//!    to a later keyspace with the same name.
//! 3. The drop holds the commit lock, so each write to the keyspace either commits before the drop
//!    and is discarded with it, or is rejected.
//! 4. The output of a concurrent flush or compaction of the keyspace is discarded by the
//!    [`VersionSet`](crate::version::set::VersionSet).
//!
//! `planted(..)` enables a deliberate bug for mutation testing. It is false in normal builds.

use crate::base::error::{Error, Result};
use crate::base::planted::{Bug, planted};
use crate::base::sync::atomic::Ordering;
use crate::db::observability::span;
use crate::db::state::DbInner;
use crate::format::edit::VersionEdit;
use crate::version::read_state::ReadState;
use std::sync::Arc;

impl DbInner {
    /// Implements [`Db::drop_keyspace`](crate::Db::drop_keyspace).
    pub(crate) fn drop_keyspace(&self, name: &str) -> Result<()> {
        let _span = span!("drop keyspace", name = name);
        self.check_process()?;
        {
            let mut commit = self.commit.lock();
            let mut versions = self.versions.lock();
            match self.check_modifiable() {
                // The drop is an edit, for which the manifest has reserved space.
                Err(Error::NoSpace { .. }) if versions.manifest_number().is_some() => {}
                result => result?,
            }
            let live_id = versions.keyspace(name).map(|keyspace| keyspace.record.id);
            let id = live_id.ok_or_else(|| Error::KeyspaceNotFound { name: name.to_owned() })?;
            // Id 0 is the default keyspace.
            if id.0 == 0 {
                let detail =
                    "the default keyspace cannot be dropped; use delete_range(..) to empty it";
                return Err(Error::invalid_option("name", detail));
            }
            // The sequence number tells a secondary which commits precede the drop.
            let last_sequence = Some(commit.last_sequence);
            let edit = VersionEdit {
                dropped_keyspaces: vec![id],
                last_sequence,
                ..VersionEdit::default()
            };
            let install_result =
                self.install_locked(&mut versions, &edit, ReadState::with_versions);
            // Check before returning an error: the edit may have been applied even though a later
            // step failed.
            if versions.live_keyspace(id).is_none() && !planted(Bug::DroppedKeyspaceWritable) {
                let generation = Arc::new(commit.active.without_keyspace(id));
                self.set_active(&mut commit, generation);
                self.job_counters.retire(id);
            }
            install_result?;
            self.space.has_new_garbage.store(true, Ordering::Relaxed);
        }
        // Wake a background thread to unlink the keyspace's tables.
        self.schedule.wake();
        Ok(())
    }
}
