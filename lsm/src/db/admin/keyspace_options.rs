//! Reads and changes the options of a live keyspace, and its guard keys (the keys at which its
//! tables are split).
//!
//! Every option except the merge operator can change. Each table records its own block size,
//! compression, filter and prefix length, so existing tables remain readable. Table and level sizes
//! affect only the compaction picker.
//!
//! Guarantees:
//! 1. A change is one manifest record, so it is atomic across a crash.
//! 2. Once a change has returned, no entry expires under the old TTL.
//! 3. No entry expires earlier than one TTL after it was written, even if the keyspace had no TTL
//!    at the time.
//!
//! The last guarantee needs care. Without a TTL, compaction may zero the sequence numbers of
//! entries, and tables record range tombstones up to the last commit as already applied. Adding a
//! TTL therefore consumes a sequence number, `expires_from`. Expiry ignores time marks (which map
//! times to sequence numbers) below it, so the range tombstones that expiry writes are newer than
//! any that a table has applied.

use crate::base::error::{Error, Result};
use crate::base::guard_keys::GuardKeys;
use crate::base::key::KeyspaceId;
use crate::base::options::KeyspaceOptions;
use crate::db::state::DbInner;
use crate::db::write::ExternalTables;
use crate::format::edit::{KeyspaceRecord, VersionEdit};
use crate::version::read_state::ReadState;

impl DbInner {
    /// Implements [`Keyspace::options`](crate::Keyspace::options).
    pub(crate) fn keyspace_options(&self, id: KeyspaceId) -> Result<KeyspaceOptions> {
        self.check_process()?;
        let options =
            self.versions.lock().live_keyspace(id).map(|keyspace| keyspace.record.options.clone());
        options.ok_or_else(|| self.keyspace_dropped_error(id))
    }

    /// Implements [`Keyspace::set_options`](crate::Keyspace::set_options).
    pub(crate) fn set_keyspace_options(
        &self,
        id: KeyspaceId,
        options: KeyspaceOptions,
    ) -> Result<()> {
        self.check_process()?;
        options.validate()?;
        // No entry may expire under the old TTL once this call has returned. With expiry paused, a
        // run that used the old TTL has either finished or not started.
        let _expiry_guard = self.pause_expiry();
        let old_ttl = self.keyspace_options(id)?.ttl;
        let adds_ttl = options.ttl.is_some() && old_ttl.is_none();
        let extends_ttl = old_ttl.is_some_and(|old| options.ttl.is_none_or(|new| new > old));
        let _cutoff_hold = extends_ttl.then(|| self.finish_overdue_expiry(id)).transpose()?;
        // With a change log, `install_with_sequence` requires empty memtables. In that
        // configuration `flush_overlapping` flushes them all, then returns the commit lock.
        let commit = match adds_ttl && self.change_log.is_some() {
            true => self.flush_overlapping(&ExternalTables::default())?,
            false => self.commit.lock(),
        };
        self.check_modifiable()?;
        let mut versions = self.versions.lock();
        let Some(old_record) = versions.live_keyspace(id).map(|keyspace| keyspace.record.clone())
        else {
            drop(versions);
            return Err(self.keyspace_dropped_error(id));
        };
        if options.merge_operator != old_record.options.merge_operator {
            let operator = old_record.options.merge_operator.as_deref().unwrap_or("none");
            let detail = format!(
                "the merge operator (currently {operator}) cannot be changed, because stored \
                 operands depend on it; copy the data to a new keyspace instead"
            );
            return Err(Error::invalid_option("merge_operator", detail));
        }
        if options == old_record.options {
            return Ok(());
        }
        let mut edit = VersionEdit::default();
        let expires_from = match (options.ttl, old_record.options.ttl) {
            (Some(_), None) => commit.last_sequence + 1,
            // The TTL is being removed. Compaction may now zero sequence numbers, but range
            // tombstones from expiry still exist, so record the highest number that they can have.
            (None, Some(_)) => {
                edit.last_sequence = Some(commit.last_sequence);
                commit.last_sequence
            }
            _ => old_record.expires_from,
        };
        edit.keyspaces.push(KeyspaceRecord { options, expires_from, ..old_record });
        if adds_ttl {
            self.install_with_sequence(expires_from, commit, versions, edit)?;
        } else {
            self.install_locked(&mut versions, &edit, ReadState::with_versions)?;
            drop(versions);
            drop(commit);
        }
        // The new options may make a compaction due or change when entries expire.
        self.schedule.wake();
        Ok(())
    }

    /// Replaces the guard keys, at which the keyspace's tables are split.
    pub(crate) fn set_guard_keys(&self, keyspace: KeyspaceId, guard_keys: GuardKeys) -> Result<()> {
        self.check_modifiable()?;
        if self.current.state().version(keyspace).is_none() {
            return Err(self.keyspace_dropped_error(keyspace));
        }
        let edit =
            VersionEdit { guard_keys: vec![(keyspace, guard_keys)], ..VersionEdit::default() };
        self.install(&edit, ReadState::with_versions)?;
        let is_dropped = self.current.state().version(keyspace).is_none();
        if is_dropped { Err(self.keyspace_dropped_error(keyspace)) } else { Ok(()) }
    }
}
