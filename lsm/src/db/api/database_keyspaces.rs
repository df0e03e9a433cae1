//! The methods of [`Db`] that find, create and drop keyspaces.

use crate::base::error::{Error, Result};
use crate::base::key::KeyspaceId;
use crate::base::limits::{KEYSPACE_COUNT_MAX, KEYSPACE_NAME_BYTES_MAX};
use crate::base::options::KeyspaceOptions;
use crate::base::sync::MutexGuard;
use crate::db::api::database::Db;
use crate::db::api::keyspace::Keyspace;
use crate::format::edit::{KeyspaceRecord, VersionEdit};
use std::sync::Arc;

impl Db {
    /// Returns a handle to the keyspace named `name`. The default keyspace is named "default".
    ///
    /// # Errors
    /// [`Error::KeyspaceNotFound`] if there is no such keyspace.
    pub fn keyspace(&self, name: &str) -> Result<Keyspace> {
        self.inner().check_process()?;
        let versions = self.inner().versions.lock();
        let keyspace_state = versions
            .keyspace(name)
            .ok_or_else(|| Error::KeyspaceNotFound { name: name.to_owned() })?;
        Ok(Keyspace { handle: Arc::clone(&self.default.handle), id: keyspace_state.record.id })
    }

    /// Returns a handle to the keyspace named `name`, creating it with `options` if it does not
    /// exist.
    ///
    /// An existing keyspace keeps its stored options. Use [`Keyspace::set_options`] to change them.
    ///
    /// # Errors
    /// Same as [`create_keyspace`](Self::create_keyspace), except for [`Error::KeyspaceExists`].
    ///
    /// # Examples
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let db = treering_lsm::Db::open(directory.path(), Default::default())?;
    /// let jobs = db.open_or_create_keyspace("jobs", Default::default())?;
    /// jobs.put(b"1", b"saw")?;
    /// let existing = db.open_or_create_keyspace("jobs", Default::default())?;
    /// assert_eq!(existing.get(b"1")?.as_deref(), Some(&b"saw"[..]));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn open_or_create_keyspace(
        &self,
        name: &str,
        options: KeyspaceOptions,
    ) -> Result<Keyspace> {
        options.validate()?;
        loop {
            match self.keyspace(name) {
                Err(Error::KeyspaceNotFound { .. }) => {}
                other => return other,
            }
            match self.create_keyspace(name, options.clone()) {
                // Another thread created it first, and may have dropped it again. Retry.
                Err(Error::KeyspaceExists { .. }) => {}
                other => return other,
            }
        }
    }

    /// Returns the names of all keyspaces in order of creation.
    pub fn keyspace_names(&self) -> Vec<String> {
        if self.inner().is_forked() {
            return Vec::new();
        }
        let versions = self.inner().versions.lock();
        let live_keyspaces = versions.keyspaces().iter().filter(|keyspace| !keyspace.is_dropped);
        live_keyspaces.map(|keyspace| keyspace.record.name.clone()).collect()
    }

    /// Creates an empty keyspace and returns a handle to it. The keyspace and its options are
    /// durable on return.
    ///
    /// # Errors
    /// - [`Error::KeyspaceExists`] if `name` is already in use.
    /// - [`Error::InvalidOption`] if an option is invalid, if `name` is empty or longer than 255
    ///   bytes, or if the database has already created 65,536 keyspaces, counting dropped ones.
    /// - The errors of [`Keyspace::put_with`] if the manifest cannot be written.
    pub fn create_keyspace(&self, name: &str, options: KeyspaceOptions) -> Result<Keyspace> {
        options.validate()?;
        if name.is_empty() || name.len() > KEYSPACE_NAME_BYTES_MAX {
            let detail = format!(
                "the keyspace name is {} bytes long; use 1 to {KEYSPACE_NAME_BYTES_MAX} bytes",
                name.len()
            );
            return Err(Error::invalid_option("name", detail));
        }
        let db = self.inner();
        db.check_writable()?;
        let mut versions = db.versions.lock();
        // Allocate the memtable first, because other threads can write to the keyspace as soon as
        // its name is registered. If creation then fails, the extra memtable is harmless.
        let mut memtable_count = 0;
        while memtable_count <= versions.keyspaces().len() && versions.keyspace(name).is_none() {
            memtable_count = versions.keyspaces().len() + 1;
            MutexGuard::unlocked(&mut versions, || db.add_memtables(memtable_count))?;
        }
        versions.operators().find(options.merge_operator.as_deref())?;
        if versions.keyspace(name).is_some() {
            return Err(Error::KeyspaceExists { name: name.to_owned() });
        }
        if versions.keyspaces().len() >= KEYSPACE_COUNT_MAX {
            let detail = format!(
                "the limit of {KEYSPACE_COUNT_MAX} keyspaces per database, counting dropped ones, \
                 has been reached; use a new database"
            );
            return Err(Error::invalid_option("name", detail));
        }
        let id = KeyspaceId(versions.keyspaces().len() as u32);
        let record = KeyspaceRecord { id, name: name.to_owned(), options, expires_from: 0 };
        let edit = VersionEdit { keyspaces: vec![record], ..VersionEdit::default() };
        versions.apply(&edit).map_err(|error| db.record_failure(error))?;
        let keyspace_versions = versions.versions();
        db.current.update(|read_state| crate::version::read_state::ReadState {
            versions: keyspace_versions,
            ..read_state.clone()
        });
        drop(versions);
        // The keyspace may have a TTL, for which a background thread must schedule expiry.
        db.schedule.wake();
        Ok(Keyspace { handle: Arc::clone(&self.default.handle), id })
    }

    /// Drops the keyspace named `name` and all of its data, in constant time. The drop is durable
    /// on return, and the name can be reused. Disk space is reclaimed in the background.
    ///
    /// Afterwards, operations on handles to the keyspace return [`Error::KeyspaceDropped`], even
    /// reads at an earlier snapshot. A batch or transaction that writes to it fails as a whole.
    /// Existing cursors and pinned values remain readable.
    ///
    /// Every keyspace ever created, dropped or not, uses a few hundred bytes of memory for the
    /// lifetime of the database.
    ///
    /// # Errors
    /// - [`Error::KeyspaceNotFound`] if there is no such keyspace.
    /// - [`Error::InvalidOption`] for the default keyspace, which cannot be dropped.
    /// - The errors of [`Keyspace::put_with`] if the manifest cannot be written.
    ///
    /// # Examples
    ///
    /// ```
    /// use treering_lsm::{Db, Error};
    /// # let directory = tempfile::tempdir()?;
    /// let db = Db::open(directory.path(), Default::default())?;
    /// let sessions = db.create_keyspace("sessions", Default::default())?;
    /// sessions.put(b"ann", b"1")?;
    /// db.drop_keyspace("sessions")?;
    /// assert!(matches!(sessions.get(b"ann"), Err(Error::KeyspaceDropped { .. })));
    /// let sessions = db.create_keyspace("sessions", Default::default())?;
    /// assert!(sessions.get(b"ann")?.is_none());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn drop_keyspace(&self, name: &str) -> Result<()> {
        self.inner().drop_keyspace(name)
    }
}
