//! In-memory copies of a database directory. Suites read the files from a simulated disk, corrupt
//! them, and write them to a new disk.

use super::options::DIRECTORY;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::io::{Disk, OpenMode, read_whole, write_full};

/// File contents by file name. Cloning is cheap, because unchanged contents are shared.
pub type Files = BTreeMap<String, Arc<Vec<u8>>>;

/// Reads the current contents of all files in the database directory, synced or not.
///
/// # Errors
/// Returns any disk error.
pub fn read_files(disk: &SimDisk) -> io::Result<Files> {
    let directory = Path::new(DIRECTORY);
    let names = disk.list(directory)?;
    let read = |name: String| {
        let bytes = read_whole(disk, &directory.join(&name), u64::MAX)?;
        Ok((name, Arc::new(bytes)))
    };
    names.into_iter().map(read).collect()
}

/// Creates a simulated disk that holds `files`, all synced.
///
/// # Errors
/// Returns any disk error.
pub fn create_disk(files: &Files) -> io::Result<SimDisk> {
    let disk = SimDisk::new(1);
    let directory = Path::new(DIRECTORY);
    disk.create_directory(directory)?;
    for (name, bytes) in files {
        let file = disk.open(&directory.join(name), OpenMode::CREATE)?;
        write_full(&*file, 0, bytes, false)?;
        file.sync_data()?;
    }
    disk.sync_directory(directory)?;
    Ok(disk.after_kill())
}

/// Returns the name of the first of `files` that is missing or different on `disk`. New files are
/// ignored, because a failed open may leave incomplete ones behind.
///
/// # Errors
/// Returns any disk error.
pub fn first_changed_file(files: &Files, disk: &SimDisk) -> io::Result<Option<String>> {
    let current_files = read_files(disk)?;
    Ok(files
        .iter()
        .find(|(name, bytes)| current_files.get(*name) != Some(bytes))
        .map(|(name, _)| name.clone()))
}
