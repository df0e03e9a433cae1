//! The methods of [`Db`] that find, create and drop keyspaces.

use crate::base::error::{Error, Result};
use crate::base::key::KeyspaceId;
use crate::base::limits::{KEYSPACE_COUNT_MAX, KEYSPACE_NAME_BYTES_MAX};
use crate::base::options::KeyspaceOptions;
use crate::db::api::database::Db;
use crate::db::api::keyspace::Keyspace;
use crate::format::edit::{KeyspaceRecord, VersionEdit};
use crate::version::read_state::ReadState;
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
        versions.keyspaces().iter().map(|keyspace| keyspace.record.name.clone()).collect()
    }

    /// Creates an empty keyspace and returns a handle to it. The keyspace and its options are
    /// durable on return. This writes one manifest record, and does not flush the memtables.
    ///
    /// # Errors
    /// - [`Error::KeyspaceExists`] if `name` is already in use.
    /// - [`Error::InvalidOption`] if an option is invalid, if `name` is empty or longer than 255
    ///   bytes, if the database already has 65,536 keyspaces, or if it has created 2^32 of them,
    ///   counting dropped ones.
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
        db.check_modifiable()?;
        // Wait for a manifest write in progress before taking the lock that writers need.
        drop(db.versions.lock());
        let mut commit = db.commit.lock();
        db.check_modifiable()?;
        let mut versions = db.versions.lock();
        versions.operators().find(options.merge_operator.as_deref())?;
        if versions.keyspace(name).is_some() {
            return Err(Error::KeyspaceExists { name: name.to_owned() });
        }
        if versions.keyspaces().len() >= KEYSPACE_COUNT_MAX {
            let detail = format!(
                "the limit of {KEYSPACE_COUNT_MAX} keyspaces per database has been reached; drop a \
                 keyspace first"
            );
            return Err(Error::invalid_option("name", detail));
        }
        let Some(id) = versions.last_keyspace_id().0.checked_add(1).map(KeyspaceId) else {
            let detail = "all 2^32 keyspace ids have been used; copy the data to a new database";
            return Err(Error::invalid_option("name", detail));
        };
        // Add the memtable first, so that writers need not wait for the manifest. If the creation
        // then fails, the next keyspace gets the same id and memtable.
        let generation = Arc::new(commit.active.with_keyspace(id));
        db.set_active(&mut commit, generation);
        // The sequence number tells a secondary which commits precede the creation.
        let last_sequence = Some(commit.last_sequence);
        drop(commit);
        let has_ttl = options.ttl.is_some();
        let record = KeyspaceRecord { id, name: name.to_owned(), options, expires_from: 0 };
        let edit = VersionEdit { keyspaces: vec![record], last_sequence, ..VersionEdit::default() };
        versions.apply(&edit).map_err(|error| db.record_failure(error))?;
        let created = versions.live_keyspace(id).expect("the edit created the keyspace");
        db.current.update(|read_state| {
            let mut next = ReadState::clone(read_state);
            next.versions.insert(id, Arc::clone(&created.version));
            next
        });
        drop(versions);
        if has_ttl {
            // A background thread must schedule the keyspace's expiry.
            db.schedule.wake();
        }
        Ok(Keyspace { handle: Arc::clone(&self.default.handle), id })
    }

    /// Drops the keyspace named `name` and all of its data, in constant time. The drop is durable
    /// on return, and the name can be reused. Disk space is reclaimed in the background.
    ///
    /// Afterwards, operations on handles to the keyspace return [`Error::KeyspaceDropped`], even
    /// reads at an earlier snapshot. A batch or transaction that writes to it fails as a whole.
    /// Existing cursors and pinned values remain readable.
    ///
    /// The database remembers the names of the last 1,024 dropped keyspaces. The handles of earlier
    /// ones report their id in place of their name.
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
