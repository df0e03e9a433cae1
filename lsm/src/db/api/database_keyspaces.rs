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
    /// A keyspace by name; the default one is named "default".
    ///
    /// # Errors
    /// [`Error::KeyspaceNotFound`].
    pub fn keyspace(&self, name: &str) -> Result<Keyspace> {
        self.engine().check_process()?;
        let versions = self.engine().versions.lock();
        let state = versions
            .keyspace(name)
            .ok_or_else(|| Error::KeyspaceNotFound { name: name.to_owned() })?;
        Ok(Keyspace { handle: Arc::clone(&self.default.handle), id: state.record.id })
    }

    /// A keyspace by name, which is made if it is not there. If it is, it keeps the options that it has, and these here say nothing:
    /// [`Keyspace::set_options`] changes them.
    ///
    /// # Errors
    /// Those of [`create_keyspace`](Self::create_keyspace) but [`Error::KeyspaceExists`].
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let db = treering_lsm::Db::open(directory.path(), Default::default())?;
    /// let jobs = db.open_or_create_keyspace("jobs", Default::default())?;
    /// jobs.put(b"1", b"saw")?;
    /// let again = db.open_or_create_keyspace("jobs", Default::default())?;
    /// assert_eq!(again.get(b"1")?.as_deref(), Some(&b"saw"[..]));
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
                // By another thread; which may have dropped it since.
                Err(Error::KeyspaceExists { .. }) => {}
                other => return other,
            }
        }
    }

    /// Names of all keyspaces, oldest first.
    pub fn keyspace_names(&self) -> Vec<String> {
        if self.engine().is_forked() {
            return Vec::new();
        }
        let versions = self.engine().versions.lock();
        let live = versions.keyspaces().iter().filter(|keyspace| !keyspace.is_dropped);
        live.map(|keyspace| keyspace.record.name.clone()).collect()
    }

    /// Makes a keyspace. It is durable when this returns.
    ///
    /// # Errors
    /// [`Error::KeyspaceExists`], [`Error::InvalidOption`] (options, or a name that is empty or longer than 255 bytes), errors of
    /// the manifest as in [`Keyspace::put_with`].
    pub fn create_keyspace(&self, name: &str, options: KeyspaceOptions) -> Result<Keyspace> {
        options.validate()?;
        if name.is_empty() || name.len() > KEYSPACE_NAME_BYTES_MAX {
            let detail =
                format!("a name of {} bytes, 1 to {KEYSPACE_NAME_BYTES_MAX} possible", name.len());
            return Err(Error::invalid_option("name", detail));
        }
        let engine = self.engine();
        engine.check_writable()?;
        let mut versions = engine.versions.lock();
        // Its memtable comes first, for others may write to the keyspace as soon as it has a name. A memtable too many does
        // no harm.
        let mut memtables = 0;
        while memtables <= versions.keyspaces().len() && versions.keyspace(name).is_none() {
            memtables = versions.keyspaces().len() + 1;
            MutexGuard::unlocked(&mut versions, || engine.add_memtables(memtables))?;
        }
        versions.operators().find(options.merge_operator.as_deref())?;
        if versions.keyspace(name).is_some() {
            return Err(Error::KeyspaceExists { name: name.to_owned() });
        }
        if versions.keyspaces().len() >= KEYSPACE_COUNT_MAX {
            let detail = format!(
                "{KEYSPACE_COUNT_MAX} were made in this database, dropped ones included; begin another database"
            );
            return Err(Error::invalid_option("name", detail));
        }
        let id = KeyspaceId(versions.keyspaces().len() as u32);
        let record = KeyspaceRecord { id, name: name.to_owned(), options, expires_from: 0 };
        let edit = VersionEdit { keyspaces: vec![record], ..VersionEdit::default() };
        versions.apply(&edit).map_err(|error| engine.fail(error))?;
        let shapes = versions.shapes();
        engine.current.change(|view| crate::version::view::View { shapes, ..view.clone() });
        drop(versions);
        // Somebody may have to look after its time to live.
        engine.schedule.wake();
        Ok(Keyspace { handle: Arc::clone(&self.default.handle), id })
    }

    /// Drops a keyspace with everything in it, in constant time. It is durable when this returns; the space comes back in the background. A new
    /// keyspace may have the name again.
    ///
    /// Handles of it answer [`Error::KeyspaceDropped`] from then on, also to reads at a snapshot that is older; a batch or transaction that writes to it
    /// is refused whole. Cursors and pinned values that are there stay readable. Each keyspace that was ever made costs some hundred bytes of memory for as long
    /// as the database lives.
    ///
    /// # Errors
    /// [`Error::KeyspaceNotFound`], [`Error::InvalidOption`] for the default keyspace, which every database has; errors of the manifest as in
    /// [`Keyspace::put_with`].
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
        self.engine().drop_keyspace(name)
    }
}
