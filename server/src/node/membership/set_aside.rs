//! Deletes the files that a corrupt node has set aside, once they are useless or in the way.

use crate::node::backup::checkpoint::MARKER_FILE;
use std::io;
use std::path::{Path, PathBuf};
use treering_lsm::file::name;
use treering_replication::base::ids::NodeId;

/// The directory is named with this and the old node ID.
pub(super) const CORRUPT_PREFIX: &str = ".corrupt-";
/// The files are deleted early if less than twice their size is free, and also less than this share
/// of the file system, in percent.
const FREE_PERCENT_MIN: u64 = 25;

/// The former database of a corrupt node.
#[derive(Clone, Debug)]
pub(crate) struct SetAside {
    /// The ID that the node had.
    pub(crate) node: NodeId,
    pub(crate) path: PathBuf,
}

impl SetAside {
    /// Returns those in a data directory.
    pub(crate) fn list(data: &Path) -> io::Result<Vec<SetAside>> {
        let parse = |entry: std::fs::DirEntry| {
            let id = entry.file_name().to_str()?.strip_prefix(CORRUPT_PREFIX)?.parse().ok()?;
            Some(SetAside { node: NodeId(id), path: entry.path() })
        };
        data.read_dir()?.filter_map(|entry| entry.map(parse).transpose()).collect()
    }

    /// Returns whether the new replicas may need the space, and less than `free_bytes_max` is free.
    pub(crate) fn is_in_the_way(&self, free_bytes_max: u64) -> io::Result<bool> {
        let stats = rustix::fs::statvfs(&self.path)?;
        let free_bytes = stats.f_bavail.saturating_mul(stats.f_frsize);
        if stats.f_bavail >= stats.f_blocks / 100 * FREE_PERCENT_MIN || free_bytes >= free_bytes_max
        {
            return Ok(false);
        }
        let sizes = self.path.read_dir()?.map(|entry| Ok(entry?.metadata()?.len()));
        Ok(free_bytes / 2 < sizes.sum::<io::Result<u64>>()?)
    }

    /// Deletes the files of the storage engine, and no others.
    pub(crate) fn delete_database(&self) -> io::Result<()> {
        let mut names = self.names()?.into_iter().filter(|name| is_database_file(name));
        names.try_for_each(|name| std::fs::remove_file(self.path.join(name)))
    }

    /// Moves the operator's own files, such as checkpoints, back to the data directory. The storage
    /// engine must have created the new database, which it does only in an empty directory.
    pub(crate) fn restore_other_files(&self) -> io::Result<()> {
        let others = self.names()?.into_iter().filter(|name| !is_database_file(name));
        for name in others.filter(|name| name != MARKER_FILE) {
            let target = self.path.with_file_name(&name);
            if !target.exists() {
                std::fs::rename(self.path.join(name), target)?;
            }
        }
        Ok(())
    }

    /// Deletes the database and the directory. Fails if other files remain in it.
    pub(crate) fn delete(&self) -> io::Result<()> {
        self.delete_database()?;
        if self.names()? == [MARKER_FILE] {
            std::fs::remove_file(self.path.join(MARKER_FILE))?;
        }
        std::fs::remove_dir(&self.path)
    }

    fn names(&self) -> io::Result<Vec<std::ffi::OsString>> {
        self.path.read_dir()?.map(|entry| Ok(entry?.file_name())).collect()
    }
}

fn is_database_file(name: &std::ffi::OsStr) -> bool {
    name.to_str().and_then(name::parse).is_some_and(|kind| kind != name::FileKind::InfoLog)
}
