//! Operations on the database directory: checking its contents, locking it and destroying it.

use crate::base::error::{Error, IoContext, Result};
use crate::base::options::{IoBackend, Options};
use crate::db::state::Environment;
use crate::file::database_copy::check_finished;
use crate::file::name::{self, FileKind};
use crate::io::{Disk, Lock};
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

/// The mode in which a database is opened.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum AccessMode {
    /// Read and write.
    ReadWrite,
    /// Read only. No file is modified.
    ReadOnly,
}

/// Returns true if the database exists, and false if it should be created.
///
/// # Errors
/// Fails if the directory holds unrelated files or an unfinished copy, or if the options and the
/// mode forbid opening or creating the database.
pub(super) fn database_exists(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    options: &Options,
    mode: AccessMode,
) -> Result<bool> {
    let detail = match has_database(disk, directory)? {
        true if options.error_if_exists && mode == AccessMode::ReadWrite => {
            return Err(Error::DatabaseExists { path: directory.to_owned() });
        }
        false if mode == AccessMode::ReadOnly => {
            "no database exists there, and a read-only open does not create one"
        }
        false if !options.create_if_missing => {
            "no database exists there; check the path, or set create_if_missing to create one"
        }
        exists => return Ok(exists),
    };
    not_a_database(directory, detail)
}

fn not_a_database<T>(directory: &Path, detail: &str) -> Result<T> {
    Err(Error::NotADatabase { path: directory.to_owned(), detail: detail.to_owned() })
}

/// Returns true if `directory` holds a database, and false if one may be created there: it is
/// missing, empty, or left over from an interrupted creation. Anything else is an error.
fn has_database(disk: &Arc<dyn Disk>, directory: &Path) -> Result<bool> {
    let names = match disk.list(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        Err(error) if error.kind() == ErrorKind::NotADirectory => {
            return not_a_database(directory, "the path is a file; specify a directory");
        }
        names => names.context("list", directory)?,
    };
    if names.iter().any(|name| name == name::CURRENT) {
        return Ok(true);
    }
    check_finished(directory, &names)?;
    for name in names.iter().filter(|name| !name::is_ignored(name)) {
        let detail = match name::parse(name) {
            // These are the only files that database creation writes before CURRENT.
            Some(FileKind::Lock | FileKind::Manifest(_) | FileKind::Mirror(_)) => continue,
            Some(FileKind::Changes(1) | FileKind::InfoLog | FileKind::Temporary) => continue,
            Some(_) => format!(
                "{name} exists but CURRENT is missing; run `treering-tool repair` to rebuild \
                 CURRENT"
            ),
            None => format!(
                "it contains {name:?}, which is not a Treering file; choose an empty directory"
            ),
        };
        return not_a_database(directory, &detail);
    }
    Ok(false)
}

pub(super) fn lock(disk: &Arc<dyn Disk>, directory: &Path) -> Result<Box<dyn Lock>> {
    let path = directory.join(name::LOCK);
    disk.lock(&path).map_err(|error| match error.kind() {
        ErrorKind::WouldBlock => Error::Locked { path: directory.to_owned() },
        _ => Error::io("lock", &path, error),
    })
}

/// Takes a shared lock for a read-only open. Returns `None` if there is no lock file, as in a copy
/// of a database that omitted it. Does not create the file.
pub(super) fn lock_shared(disk: &Arc<dyn Disk>, directory: &Path) -> Result<Option<Box<dyn Lock>>> {
    let path = directory.join(name::LOCK);
    match disk.lock_shared(&path) {
        Ok(lock) => Ok(Some(lock)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) if error.kind() == ErrorKind::WouldBlock => {
            Err(Error::Locked { path: directory.to_owned() })
        }
        Err(error) => Err(Error::io("lock", &path, error)),
    }
}

/// Deletes the files of a database. Fails without deleting anything if the database is open or the
/// directory contains unrelated files.
pub(crate) fn destroy(directory: &Path) -> Result<()> {
    let environment = Environment::system(IoBackend::Posix)?;
    let disk = environment.disk;
    let directory = &disk.resolve(directory).context("resolve", directory)?;
    let require_database = || match has_database(&disk, directory)? {
        true => Ok(()),
        false => not_a_database(directory, "no database exists there; check the path"),
    };
    // Check before locking, because locking creates a file. Then check again under the lock, when
    // no other process can change the directory.
    require_database()?;
    let lock = lock(&disk, directory)?;
    require_database()?;
    let mut names = disk.list(directory).context("list", directory)?;
    names.retain(|name| !name::is_ignored(name));
    if let Some(foreign_name) = names.iter().find(|name| name::parse(name).is_none()) {
        let detail = format!(
            "it also contains {foreign_name:?}, which is not a Treering file; nothing was removed"
        );
        return not_a_database(directory, &detail);
    }
    // Remove CURRENT and then the lock file last. A crash partway through leaves a database that
    // reports missing tables when it is opened.
    tiny_sort::stable::sort_by_key(&mut names, |name| (name == name::LOCK, name == name::CURRENT));
    for file in names {
        let path = directory.join(file);
        disk.remove(&path).context("remove", &path)?;
    }
    drop(lock);
    Ok(())
}
