//! The methods of [`Db`] that open a secondary and keep it up to date.

use crate::base::error::{Error, Result};
use crate::base::options::Options;
use crate::db::api::database::Db;
use crate::db::open;
use crate::db::state::Environment;
use std::path::Path;

impl Db {
    /// Opens an existing database as a *secondary*: a read-only handle that works while another
    /// handle, the *primary*, writes to the database. The primary is usually in another process on
    /// the same machine. It need not be running, and may be closed and reopened at any time.
    ///
    /// A secondary modifies no file and takes no lock. It shows the state at the time of this call
    /// until [`Db::catch_up`] is called, which a [backup](crate::BackupEngine::create) may do.
    /// Otherwise it behaves as after [`Db::open_read_only`].
    ///
    /// The primary deletes files without regard to secondaries, so a secondary keeps all of its
    /// tables and blob files open. The disk space of a deleted file is freed only after the next
    /// catch-up, and once the older snapshots and cursors are dropped.
    ///
    /// Those files can fill 3/4 of [`Options::max_open_files`]. Any further ones are opened on
    /// demand, and a read fails with [`Error::Io`], of kind `NotFound`, if the primary has deleted
    /// one. Catch up and retry in that case.
    ///
    /// # Errors
    /// Same as [`Db::open_read_only`], except for [`Error::Locked`], and those of [`Db::catch_up`].
    ///
    /// # Examples
    ///
    /// ```
    /// use treering_lsm::{Db, Options};
    /// # let directory = tempfile::tempdir()?;
    /// # let path = directory.path();
    /// let primary = Db::open(path, Options::default())?;
    /// let secondary = Db::open_secondary(path, Options::default())?;
    /// primary.put(b"oak", b"600 years")?;
    /// assert!(secondary.get(b"oak")?.is_none());
    /// secondary.catch_up()?;
    /// assert!(secondary.get(b"oak")?.is_some());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn open_secondary(path: impl AsRef<Path>, options: Options) -> Result<Db> {
        let environment = Environment::system(options.io)?;
        Db::open_secondary_in(environment, path, options)
    }

    /// Like [`Db::open_secondary`], but uses the given [`Environment`].
    ///
    /// # Errors
    /// Same as [`Db::open_secondary`].
    pub fn open_secondary_in(
        environment: Environment,
        path: impl AsRef<Path>,
        options: Options,
    ) -> Result<Db> {
        open::open_secondary(environment, path.as_ref(), options).map(Db::from_handle)
    }

    /// Advances a [secondary](Db::open_secondary) to the current state of its primary, atomically.
    ///
    /// The new state is a prefix of the commit order. It includes every logged write, ingest and
    /// keyspace change that was acknowledged before the call. Unlogged
    /// ([`Durability::None`](crate::Durability::None)) writes appear once they are flushed. The
    /// state goes back only if the primary has lost commits.
    ///
    /// Reads continue meanwhile. Existing snapshots and cursors keep their state, and pin its
    /// memtables and files.
    ///
    /// After the directory has been restored, repaired or destroyed, open the secondary again.
    ///
    /// # Errors
    /// The secondary keeps its state after an error, and the call can be repeated.
    /// - [`Error::InvalidOption`] if this is not a secondary, if the primary's unflushed writes do
    ///   not fit in [`Options::memory_limit`], or if a new keyspace needs a merge operator that is
    ///   not in [`Options::merge_operators`].
    /// - [`Error::Corruption`] if the manifest or the WAL is corrupt, or a file is missing. Races
    ///   with the primary are retried, and never reported as corruption.
    /// - [`Error::NotADatabase`] if the database has been destroyed.
    /// - [`Error::Io`] if a read fails, if another database has replaced this one, or, with
    ///   the kind `WouldBlock`, if hundreds of retries in a row were overtaken by the primary.
    ///
    /// # Cost
    /// Lists the directory, reads the new parts of the manifest and the WAL, and opens the new
    /// files. Open tables and cached blocks are kept.
    pub fn catch_up(&self) -> Result<()> {
        self.inner().health.check_open()?;
        let Some(secondary) = &self.default.handle.secondary else {
            let detail = "only a secondary can catch up; open the database with Db::open_secondary";
            return Err(Error::invalid_option("catch_up", detail));
        };
        self.inner().catch_up(&mut secondary.lock())
    }
}
