//! Checkpoints of a node's database, and the marker file that prevents an unsafe restore.
//!
//! A node that starts from a checkpoint lacks the writes that it has acknowledged and the Raft
//! votes that it has cast since, but its peers rely on both. A checkpoint taken in a multi-node
//! cluster therefore contains the marker file `COPY`, and a node refuses to start while that file
//! exists.
//!
//! Copies made by other tools, and checkpoints taken while the cluster had a single node, have no
//! marker. `copy_check` detects those with the help of the peers.

use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;
use treering_dataplane::base::clock::Clock;
use treering_dataplane::base::directory::create_private;
use treering_dataplane::base::error::{Error, Result};
use treering_lsm::Db;

// Former names, kept so that existing programs still compile.
#[doc(hidden)]
pub use self::{create as make, create_atomically as make_whole};

pub(crate) const MARKER_FILE: &str = "COPY";
const MARKER_TEXT: &str = "This is a copy of one node of a multi-node cluster. `treering serve` \
    refuses to start from this directory while this file exists.\n";
/// Starts the line of the marker with the time before the copy, which a restore relies on.
const TIME_LABEL: &str = "started_us: ";

/// Creates a durable checkpoint in `directory`, and adds the marker file unless `is_alone`, which
/// means a single-node cluster. A crash can leave the checkpoint without its marker.
///
/// # Errors
/// [`Error::Refused`] if [`Db::checkpoint`] fails. [`Error::File`] if the directory cannot be
/// created, or if the marker cannot be written, in which case the checkpoint is removed.
pub fn create(db: &Db, directory: &Path, is_alone: bool) -> Result<()> {
    create_private(directory).map_err(Error::file(directory))?;
    let started_us = Clock::start().now().wall_us;
    db.checkpoint(directory).map_err(|error| {
        // This only removes an empty directory, and the checkpoint's error matters more.
        let _ = std::fs::remove_dir(directory);
        Error::Refused(error.to_string())
    })?;
    if is_alone {
        return Ok(());
    }
    write_marker_text(directory, &format!("{MARKER_TEXT}{TIME_LABEL}{started_us}\n"))
        .map_err(Error::file(directory))
        .inspect_err(|_| discard(directory))
}

/// Like [`create`], but builds the checkpoint in `DIRECTORY.partial` and then renames it. A crash
/// never leaves an incomplete checkpoint under the final name.
///
/// # Errors
/// Those of [`create`], and [`Error::Refused`] if `directory` is not empty.
pub fn create_atomically(db: &Db, directory: &Path, is_alone: bool) -> Result<()> {
    if directory.read_dir().is_ok_and(|mut files| files.next().is_some()) {
        return Err(Error::Refused(format!(
            "{} is not empty; choose another name",
            directory.display()
        )));
    }
    let mut partial_directory = directory.to_owned();
    partial_directory.as_mut_os_string().push(".partial");
    if partial_directory.join("CURRENT").exists() {
        return Err(Error::Refused(format!(
            "{} exists; delete it if an interrupted checkpoint left it, or choose another name",
            partial_directory.display()
        )));
    }
    create(db, &partial_directory, is_alone)?;
    let renamed =
        std::fs::rename(&partial_directory, directory).inspect_err(|_| discard(&partial_directory));
    renamed
        .and_then(|()| File::open(directory.join(".."))?.sync_all())
        .map_err(Error::file(directory))
}

fn discard(directory: &Path) {
    // Best effort: the caller reports the error that led here.
    let _ = std::fs::remove_dir_all(directory);
}

pub(crate) fn write_marker(directory: &Path) -> std::io::Result<()> {
    write_marker_text(directory, MARKER_TEXT)
}

fn write_marker_text(directory: &Path, text: &str) -> std::io::Result<()> {
    let mut file = File::create(directory.join(MARKER_FILE))?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    File::open(directory)?.sync_all()
}

/// Returns when a copy was started, in microseconds since the Unix epoch, or 0 if that is unknown.
/// Returns `None` if the directory has no marker.
pub(crate) fn started_us(directory: &Path) -> Option<u64> {
    let path = directory.join(MARKER_FILE);
    let read = || {
        let text = std::io::read_to_string(File::open(&path).ok()?.take(4096)).ok()?;
        text.lines().find_map(|line| line.strip_prefix(TIME_LABEL))?.parse().ok()
    };
    path.exists().then(|| read().unwrap_or(0))
}

/// Checks that a node may start from this data directory.
///
/// # Errors
/// [`Error::Refused`] if the directory contains the marker file.
pub fn check_unmarked(directory: &Path) -> Result<()> {
    let marker_path = directory.join(MARKER_FILE);
    if !marker_path.exists() {
        return Ok(());
    }
    Err(Error::Refused(format!(
        "{} is a copy of one node of a multi-node cluster and lacks the writes acknowledged since \
         it was taken; start with an empty data directory, --join and --replace to rebuild the \
         node from its peers, or merge the copy into a running cluster with `treering restore`. \
         Delete {} only to read the copy when all other nodes are lost",
        directory.display(),
        marker_path.display()
    )))
}
