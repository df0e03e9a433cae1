//! Rebuilds a node whose data directory is a stale copy or is corrupt: sets the old files aside, so
//! that the node joins again as the replacement of its old ID.
//!
//! The old files move to a subdirectory, because the data directory may be a mount point. The names
//! start with a dot, which the storage engine ignores.
//!
//! ```text
//! .rebuild          the `Rebuild`, from before the first move until the node has joined
//! .stale-N.partial  the old files of node N, while they are being moved
//! .stale-N          the old files of node N; never deleted
//! .corrupt-N        the same for a corrupt node, until its replicas are rebuilt
//! ```

use super::member_file::Member;
use super::set_aside::{CORRUPT_PREFIX, SetAside};
use crate::node::backup::checkpoint;
use crate::settings::Settings;
use serde::{Deserialize, Serialize};
use std::fs::{DirEntry, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use treering_dataplane::base::directory::{create_private, replace_file};
use treering_dataplane::base::error::{Error, Result};
use treering_lsm::file::name::{BALLAST, is_ignored};
use treering_meta::{decode, encode};

const INTENT_FILE: &str = ".rebuild";
/// The free space that a new database may need for its reserve and the metadata.
const JOIN_BYTES: u64 = 512 << 20;

/// How a node joins again. It overrides the settings, which may not even have `join`.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Rebuild {
    /// The node's old ID.
    pub(super) replaces: u64,
    /// The cluster's ID, because a seed address may belong to another cluster by now.
    #[serde(default)]
    pub(super) cluster: Option<u64>,
    pub(super) seeds: Vec<String>,
    pub(super) weight: u32,
    pub(super) datacenter: String,
    pub(super) rack: String,
    /// False for a stale copy.
    #[serde(default)]
    pub(super) is_corrupt: bool,
}

/// A rebuild whose old files have been set aside.
pub(crate) struct Rejoin {
    /// The settings to join with.
    pub(crate) settings: Settings,
    pub(crate) cluster: Option<u64>,
    pub(crate) is_corrupt: bool,
}

fn sync(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

impl Rebuild {
    /// Durably records the decision to rebuild. [`Rebuild::resume`] carries it out.
    pub(crate) fn begin(&self, data: &Path) -> Result<()> {
        let (aside, partial) = self.aside_paths(data);
        if aside.exists() {
            return Err(Error::Refused(format!(
                "cannot set the old data aside, because {} exists; move it elsewhere",
                aside.display()
            )));
        }
        if let Some(path) = find_mount_point(data).map_err(Error::file(data))? {
            return Err(Error::Refused(format!(
                "cannot set the old data aside, because {} is a mount point; unmount it",
                path.display()
            )));
        }
        // This makes room on a full disk, unless the storage engine has already deleted the file.
        let _ = std::fs::remove_file(data.join(BALLAST));
        create_private(&partial)
            .and_then(|()| replace_file(&data.join(INTENT_FILE), &encode(self)))
            .map_err(Error::file(data))
    }

    pub(crate) fn has_begun(data: &Path) -> bool {
        data.join(INTENT_FILE).exists()
    }

    /// If a rebuild has begun, finishes moving the old files. The database must be closed.
    pub(crate) fn resume(settings: &Settings) -> Result<Option<Rejoin>> {
        if !Rebuild::has_begun(&settings.data) {
            return Ok(None);
        }
        let path = settings.data.join(INTENT_FILE);
        let rebuild: Rebuild = decode(&treering_dataplane::net::dial::read(&path)?)
            .ok_or_else(|| Error::file(&path)(io::ErrorKind::InvalidData.into()))?;
        let (aside, partial) = rebuild.aside_paths(&settings.data);
        if partial.exists() {
            move_files(&settings.data, &partial, &aside).map_err(Error::file(&settings.data))?;
        }
        let Rebuild { replaces, cluster, seeds, weight, datacenter, rack, is_corrupt } = rebuild;
        let (cause, disposal) = match is_corrupt {
            true => ("the corrupt database", "they are deleted once the copy is complete"),
            false => ("an older copy", "delete them when they are no longer needed"),
        };
        tracing::warn!(
            "the data directory was {cause} of node {replaces}; rejoining as a new node that \
             copies its data from the peers. The old files are in {}; {disposal}",
            aside.display()
        );
        make_room(&settings.data).map_err(Error::file(&settings.data))?;
        let (join, replace) = ([seeds, settings.join.clone()].concat(), Some(replaces));
        let settings = Settings { join, replace, weight, datacenter, rack, ..settings.clone() };
        Ok(Some(Rejoin { settings, cluster, is_corrupt }))
    }

    /// Moves the operator's files of a corrupt node back. The new database must exist.
    pub(crate) fn restore_other_files(data: &Path) -> Result<()> {
        let restore = || SetAside::list(data)?.iter().try_for_each(SetAside::restore_other_files);
        restore().and_then(|()| sync(data)).map_err(Error::file(data))
    }

    /// Ends the rebuild. The node must have stored its new identity.
    pub(crate) fn finish(data: &Path) -> Result<()> {
        let removed = std::fs::remove_file(data.join(INTENT_FILE));
        removed.and_then(|()| sync(data)).map_err(Error::file(data))
    }

    fn aside_paths(&self, data: &Path) -> (PathBuf, PathBuf) {
        let prefix = if self.is_corrupt { CORRUPT_PREFIX } else { ".stale-" };
        let name = format!("{prefix}{}", self.replaces);
        (data.join(&name), data.join(name + ".partial"))
    }
}

/// Deletes the corrupt databases if the node may be unable to join otherwise.
fn make_room(data: &Path) -> io::Result<()> {
    for old in SetAside::list(data)? {
        if old.is_in_the_way(JOIN_BYTES)? {
            tracing::warn!("deleting the old files now, because the disk has little free space");
            old.delete_database()?;
        }
    }
    Ok(())
}

fn find_mount_point(data: &Path) -> io::Result<Option<PathBuf>> {
    let device = data.metadata()?.dev();
    for entry in moved_entries(data)? {
        let metadata = entry.metadata()?;
        if metadata.is_dir() && metadata.dev() != device {
            return Ok(Some(entry.path()));
        }
    }
    Ok(None)
}

/// Returns everything in `data` that the storage engine does not ignore.
fn moved_entries(data: &Path) -> io::Result<Vec<DirEntry>> {
    let mut entries = data.read_dir()?.collect::<io::Result<Vec<_>>>()?;
    entries.retain(|entry| !is_ignored(&entry.file_name().to_string_lossy()));
    Ok(entries)
}

/// Moves the database from `data` to `aside`, by way of `partial`.
fn move_files(data: &Path, partial: &Path, aside: &Path) -> io::Result<()> {
    checkpoint::write_marker(partial)?;
    Member::remove(data)?;
    for entry in moved_entries(data)? {
        std::fs::rename(entry.path(), partial.join(entry.file_name()))?;
    }
    sync(partial)?;
    sync(data)?;
    std::fs::rename(partial, aside)?;
    sync(data)
}
