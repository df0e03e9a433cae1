//! The options of a keyspace that is in use: reading them, and changing them.
//!
//! All but the merge operator can change. What a table is made like stands in the table itself (block size, compression, filter, prefixes in it), so those
//! that are there are read as before; sizes and numbers of tables and levels are only asked for by whoever picks compactions.
//!
//! Promises:
//! 1. A change is one record of the manifest: after a crash all of the options are the new ones or none.
//! 2. Nothing expires by a time to live that is no more once the change has returned.
//! 3. Nothing expires earlier than its time to live after it was written, also if it was written while there was none. Entries may then have lost their sequence
//!    numbers, and the tables say of range deletes up to the last commit that they were applied. So a first time to live takes a sequence number of its own: no time
//!    mark below that number says anything about the keyspace, and the range deletes of its expiry come after all that tables know.

use crate::base::error::{Error, Result};
use crate::base::guard_keys::GuardKeys;
use crate::base::key::KeyspaceId;
use crate::base::options::KeyspaceOptions;
use crate::db::state::Engine;
use crate::db::write::FromOutside;
use crate::format::edit::{KeyspaceRecord, TimeMark, VersionEdit};
use crate::version::view::View;

impl Engine {
    /// See [`Keyspace::options`](crate::Keyspace::options).
    pub(crate) fn keyspace_options(&self, id: KeyspaceId) -> Result<KeyspaceOptions> {
        self.check_process()?;
        let found = self.versions.lock().live(id).map(|keyspace| keyspace.record.options.clone());
        found.ok_or_else(|| self.dropped(id))
    }

    /// See [`Keyspace::set_options`](crate::Keyspace::set_options).
    pub(crate) fn set_keyspace_options(
        &self,
        id: KeyspaceId,
        options: KeyspaceOptions,
    ) -> Result<()> {
        self.check_process()?;
        options.validate()?;
        // Promise 2: what was found due by the old time to live expires before, or not at all.
        let _paused = self.pause_expiry();
        let is_first = options.ttl.is_some() && self.keyspace_options(id)?.ttl.is_none();
        let commit = match is_first && self.changes.is_some() {
            true => self.flush_before(&FromOutside::default())?,
            false => self.commit.lock(),
        };
        self.check_writable()?;
        let mut versions = self.versions.lock();
        let Some(old) = versions.live(id).map(|keyspace| keyspace.record.clone()) else {
            drop(versions);
            return Err(self.dropped(id));
        };
        if options.merge_operator != old.options.merge_operator {
            let operator = old.options.merge_operator.as_deref().unwrap_or("none");
            let detail = format!(
                "it is {operator} and cannot change, for operands that were written mean what it says; copy the data to a keyspace that has another"
            );
            return Err(Error::invalid_option("merge_operator", detail));
        }
        if options == old.options {
            return Ok(());
        }
        let mut edit = VersionEdit::default();
        let expires_from = match (options.ttl, old.options.ttl) {
            (Some(_), None) => commit.sequence + 1,
            // Entries may lose their numbers from now on, and ranges that hide expired ones are there.
            (None, Some(_)) => {
                edit.last_sequence = Some(commit.sequence);
                commit.sequence
            }
            _ => old.expires_from,
        };
        edit.keyspaces.push(KeyspaceRecord { options, expires_from, ..old });
        if is_first {
            edit.time_marks.push(TimeMark { millis: self.time(&versions), sequence: expires_from });
            self.install_taking(expires_from, commit, versions, edit)?;
        } else {
            let show = |view: &View, shapes| View { shapes, ..view.clone() };
            self.install_under(&mut versions, &edit, show)?;
            drop(versions);
            drop(commit);
        }
        // A compaction may be due, or somebody has to look after its time to live.
        self.schedule.wake();
        Ok(())
    }

    /// Changes where tables of a keyspace are cut.
    pub(crate) fn set_guards(&self, keyspace: KeyspaceId, guards: GuardKeys) -> Result<()> {
        self.check_writable()?;
        if self.current.view().shape(keyspace).is_none() {
            return Err(self.dropped(keyspace));
        }
        let edit = VersionEdit { guards: vec![(keyspace, guards)], ..VersionEdit::default() };
        self.install(&edit, |view, shapes| View { shapes, ..view.clone() })?;
        let is_dropped = self.current.view().shape(keyspace).is_none();
        if is_dropped { Err(self.dropped(keyspace)) } else { Ok(()) }
    }
}
