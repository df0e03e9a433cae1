//! Checks whether a directory holds a database, locks it, and destroys a database.

use crate::base::error::{Error, Result};
use crate::base::options::{IoChoice, Options};
use crate::db::state::Environment;
use crate::file::name::{self, FileKind};
use crate::io::{Disk, Lock};
use std::path::Path;
use std::sync::Arc;

/// What somebody opens a database for.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Purpose {
    /// To read and write.
    Write,
    /// To read, without changing a byte of it.
    Read,
}

/// What a directory holds.
enum Found {
    Database,
    /// Nothing, or what a crash left of making a database.
    Nothing,
    /// Something that must not be touched, and why.
    Foreign(String),
}

/// True if a database is there, false if one is to be made.
///
/// # Errors
/// The options or the purpose do not allow either.
pub(super) fn is_there(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    options: &Options,
    purpose: Purpose,
) -> Result<bool> {
    let path = || directory.to_owned();
    match look(disk, directory)? {
        Found::Database if options.error_if_exists && purpose == Purpose::Write => {
            Err(Error::DatabaseExists { path: path() })
        }
        Found::Database => Ok(true),
        Found::Nothing if purpose == Purpose::Read => {
            let detail = "there is none, and opening read-only makes none".to_owned();
            Err(Error::NotADatabase { path: path(), detail })
        }
        Found::Nothing if !options.create_if_missing => {
            let detail =
                "there is none; check the path, or have it made (create_if_missing)".to_owned();
            Err(Error::NotADatabase { path: path(), detail })
        }
        Found::Nothing => Ok(false),
        Found::Foreign(detail) => Err(Error::NotADatabase { path: path(), detail }),
    }
}

fn look(disk: &Arc<dyn Disk>, directory: &Path) -> Result<Found> {
    let names = match disk.list(directory) {
        Ok(names) => names,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Found::Nothing),
        Err(error) if error.kind() == std::io::ErrorKind::NotADirectory => {
            return Ok(Found::Foreign("it is a file; give a directory".to_owned()));
        }
        Err(error) => return Err(Error::io("list", directory, error)),
    };
    if names.iter().any(|name| name == name::CURRENT) {
        return Ok(Found::Database);
    }
    for name in names.iter().filter(|name| !name::is_ignored(name)) {
        match name::parse(name) {
            // Making a database writes these before CURRENT, and nothing else.
            Some(FileKind::Lock | FileKind::Manifest(_) | FileKind::Temporary) => {}
            Some(FileKind::Changes(1)) => {}
            Some(FileKind::Notes) => {}
            Some(_) => {
                return Ok(Found::Foreign(format!(
                    "{name} is there but CURRENT is missing; `treering-tool repair` makes a new one for a database that has lost it; a checkpoint that was cut off is to be made anew"
                )));
            }
            None => {
                return Ok(Found::Foreign(format!(
                    "it holds {name:?}, which is not ours; choose an empty directory"
                )));
            }
        }
    }
    Ok(Found::Nothing)
}

pub(super) fn lock(disk: &Arc<dyn Disk>, directory: &Path) -> Result<Box<dyn Lock>> {
    let path = directory.join(name::LOCK);
    disk.lock(&path).map_err(|error| match error.kind() {
        std::io::ErrorKind::WouldBlock => Error::Locked { path: directory.to_owned() },
        _ => Error::io("lock", &path, error),
    })
}

/// The lock of a reader. A database that nobody has ever opened (a checkpoint) has no lock file, and none is made.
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

/// Removes a database.
pub(crate) fn destroy(directory: &Path) -> Result<()> {
    let environment = Environment::system(IoChoice::Posix)?;
    let disk = environment.disk;
    let directory = &disk.resolve(directory).map_err(|e| Error::io("resolve", directory, e))?;
    let must_be_there = || match look(&disk, directory)? {
        Found::Database => Ok(()),
        Found::Nothing => {
            let detail = "there is none".to_owned();
            Err(Error::NotADatabase { path: directory.to_owned(), detail })
        }
        Found::Foreign(detail) => Err(Error::NotADatabase { path: directory.to_owned(), detail }),
    };
    // First without a lock, for it makes a file; then as it is while nobody else changes it.
    must_be_there()?;
    let lock = lock(&disk, directory)?;
    must_be_there()?;
    let mut names = disk.list(directory).map_err(|e| Error::io("list", directory, e))?;
    names.retain(|name| !name::is_ignored(name));
    if let Some(foreign) = names.iter().find(|name| name::parse(name).is_none()) {
        let detail = format!("it also holds {foreign:?}, which is not ours; nothing was removed");
        return Err(Error::NotADatabase { path: directory.to_owned(), detail });
    }
    // CURRENT goes last but for the lock: a crash in between leaves a database with missing tables, which says so.
    let order = |name: &&String| (name.as_str() == name::LOCK, name.as_str() == name::CURRENT);
    let mut names: Vec<&String> = names.iter().collect();
    names.sort_by_key(order);
    for file in names {
        let path = directory.join(file);
        disk.remove(&path).map_err(|e| Error::io("remove", &path, e))?;
    }
    drop(lock);
    Ok(())
}
