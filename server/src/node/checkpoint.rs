//! A copy of a node's database, and the mark that keeps it from being started by mistake.
//!
//! A node that goes on from a copy has forgotten writes that it has acknowledged and votes that it has given, while the others count on both. So the copy of a node that is
//! not alone gets a file which says so, and no node starts beside that file.
//!
//! Not known by it: a copy that something else has made, or that is of a time when the node was alone.

use crate::base::directory::create_private;
use crate::base::error::{Error, Result};
use std::fs::File;
use std::io::Write;
use std::path::Path;
use treering_lsm::Db;

const MARK: &str = "COPY";
const MARK_TEXT: &str = "This is a copy of a node of a cluster. `treering serve` does not start on it while this file is here.\n";

/// Makes a copy in `directory`, durably. After a crash it may be there without its mark.
///
/// # Errors
/// [`Error::Refused`] with what [`Db::checkpoint`] says; [`Error::File`] if it cannot be marked, and is removed again.
pub fn make(db: &Db, directory: &Path, is_alone: bool) -> Result<()> {
    create_private(directory).map_err(Error::file(directory))?;
    db.checkpoint(directory).map_err(|error| {
        // This only removes an empty directory, and the checkpoint's error matters more.
        let _ = std::fs::remove_dir(directory);
        Error::Refused(error.to_string())
    })?;
    if is_alone {
        return Ok(());
    }
    mark(directory).map_err(Error::file(directory)).inspect_err(|_| discard(directory))
}

/// As [`make`], but the copy gets its name last: a crash leaves at most one that ends in `.partial`.
///
/// # Errors
/// As there, and if `directory` is not empty.
pub fn make_whole(db: &Db, directory: &Path, is_alone: bool) -> Result<()> {
    if directory.read_dir().is_ok_and(|mut files| files.next().is_some()) {
        return Err(Error::Refused(format!(
            "{} is not empty: choose another name",
            directory.display()
        )));
    }
    let mut partial = directory.to_owned();
    partial.as_mut_os_string().push(".partial");
    make(db, &partial, is_alone)?;
    let renamed = std::fs::rename(&partial, directory).inspect_err(|_| discard(&partial));
    renamed
        .and_then(|()| File::open(directory.join(".."))?.sync_all())
        .map_err(Error::file(directory))
}

fn discard(directory: &Path) {
    // The error before is the one to tell.
    let _ = std::fs::remove_dir_all(directory);
}

fn mark(directory: &Path) -> std::io::Result<()> {
    let mut file = File::create(directory.join(MARK))?;
    file.write_all(MARK_TEXT.as_bytes())?;
    file.sync_all()?;
    File::open(directory)?.sync_all()
}

/// Looks whether a node may start on this data directory.
///
/// # Errors
/// [`Error::Refused`] if it has the mark.
pub fn check_unmarked(directory: &Path) -> Result<()> {
    let mark = directory.join(MARK);
    if !mark.exists() {
        return Ok(());
    }
    Err(Error::Refused(format!(
        "{} is a copy of a node of a cluster, and lacks what that node has acknowledged since: start on an empty directory with --join and --replace, and the data come from the others. Only if all of them are lost, too, remove {}",
        directory.display(),
        mark.display()
    )))
}
