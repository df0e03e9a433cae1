//! Operations on the database directory: checking its contents, locking it and destroying it.

use crate::base::error::{Error, Result};
use crate::base::options::{IoBackend, Options};
use crate::db::state::Environment;
use crate::file::database_copy::check_finished;
use crate::file::name::{self, FileKind};
use crate::io::{Disk, Lock};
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

/// The contents of a directory.
enum DirectoryContents {
    Database,
    /// The directory is missing or empty, or holds only files from an interrupted database
    /// creation.
    Empty,
    /// The path holds something else, which must not be modified. The string is the error detail.
    Foreign(String),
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
    let path = || directory.to_owned();
    match inspect(disk, directory)? {
        DirectoryContents::Database if options.error_if_exists && mode == AccessMode::ReadWrite => {
            Err(Error::DatabaseExists { path: path() })
        }
        DirectoryContents::Database => Ok(true),
        DirectoryContents::Empty if mode == AccessMode::ReadOnly => {
            let detail =
                "no database exists there, and a read-only open does not create one".to_owned();
            Err(Error::NotADatabase { path: path(), detail })
        }
        DirectoryContents::Empty if !options.create_if_missing => {
            let detail =
                "no database exists there; check the path, or set create_if_missing to create one"
                    .to_owned();
            Err(Error::NotADatabase { path: path(), detail })
        }
        DirectoryContents::Empty => Ok(false),
        DirectoryContents::Foreign(detail) => Err(Error::NotADatabase { path: path(), detail }),
    }
}

fn inspect(disk: &Arc<dyn Disk>, directory: &Path) -> Result<DirectoryContents> {
    let names = match disk.list(directory) {
        Ok(names) => names,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return Ok(DirectoryContents::Empty);
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotADirectory => {
            return Ok(DirectoryContents::Foreign(
                "the path is a file; specify a directory".to_owned(),
            ));
        }
        Err(error) => return Err(Error::io("list", directory, error)),
    };
    if names.iter().any(|name| name == name::CURRENT) {
        return Ok(DirectoryContents::Database);
    }
    check_finished(directory, &names)?;
    for name in names.iter().filter(|name| !name::is_ignored(name)) {
        match name::parse(name) {
            // These are the only files that database creation writes before CURRENT.
            Some(FileKind::Lock | FileKind::Manifest(_) | FileKind::Temporary) => {}
            Some(FileKind::Changes(1)) => {}
            Some(FileKind::InfoLog) => {}
            Some(_) => {
                return Ok(DirectoryContents::Foreign(format!(
                    "{name} exists but CURRENT is missing; run `treering-tool repair` to rebuild \
                     CURRENT"
                )));
            }
            None => {
                return Ok(DirectoryContents::Foreign(format!(
                    "it contains {name:?}, which is not a Treering file; choose an empty directory"
                )));
            }
        }
    }
    Ok(DirectoryContents::Empty)
}

pub(super) fn lock(disk: &Arc<dyn Disk>, directory: &Path) -> Result<Box<dyn Lock>> {
    let path = directory.join(name::LOCK);
    disk.lock(&path).map_err(|error| match error.kind() {
        std::io::ErrorKind::WouldBlock => Error::Locked { path: directory.to_owned() },
        _ => Error::io("lock", &path, error),
    })
}

/// Takes a shared lock for a read-only open. Returns `None` if there is no lock file, as in a copy
/// of a database that omitted it. Does not create the file.
pub(super) fn lock_shared(disk: &Arc<dyn Disk>, directory: &Path) -> Result<Option<Box<dyn Lock>>> {
    let path = directory.join(name::LOCK);
    match disk.lock_shared(&path) {
        Ok(lock) => Ok(Some(lock)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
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
    let directory =
        &disk.resolve(directory).map_err(|error| Error::io("resolve", directory, error))?;
    let require_database = || match inspect(&disk, directory)? {
        DirectoryContents::Database => Ok(()),
        DirectoryContents::Empty => {
            let detail = "no database exists there; check the path".to_owned();
            Err(Error::NotADatabase { path: directory.to_owned(), detail })
        }
        DirectoryContents::Foreign(detail) => {
            Err(Error::NotADatabase { path: directory.to_owned(), detail })
        }
    };
    // Check before locking, because locking creates a file. Then check again under the lock, when
    // no other process can change the directory.
    require_database()?;
    let lock = lock(&disk, directory)?;
    require_database()?;
    let mut names = disk.list(directory).map_err(|error| Error::io("list", directory, error))?;
    names.retain(|name| !name::is_ignored(name));
    if let Some(foreign_name) = names.iter().find(|name| name::parse(name).is_none()) {
        let detail = format!(
            "it also contains {foreign_name:?}, which is not a Treering file; nothing was removed"
        );
        return Err(Error::NotADatabase { path: directory.to_owned(), detail });
    }
    // Remove CURRENT and then the lock file last. A crash partway through leaves a database that
    // reports missing tables when it is opened.
    let removal_order =
        |name: &&String| (name.as_str() == name::LOCK, name.as_str() == name::CURRENT);
    let mut names: Vec<&String> = names.iter().collect();
    names.sort_by_key(removal_order);
    for file in names {
        let path = directory.join(file);
        disk.remove(&path).map_err(|error| Error::io("remove", &path, error))?;
    }
    drop(lock);
    Ok(())
}
