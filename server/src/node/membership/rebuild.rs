//! Rebuilds a node whose data directory is a stale copy: sets the old files aside, so that the node
//! joins again as the replacement of its old ID.
//!
//! The old files move to a subdirectory, because the data directory may be a mount point. The names
//! start with a dot, which the storage engine ignores.
//!
//! ```text
//! .rebuild          the `Rebuild`, from before the first move until the node has joined
//! .stale-N.partial  the old files of node N, while they are being moved
//! .stale-N          the old files of node N; never deleted
//! ```

use crate::base::directory::create_private;
use crate::base::error::{Error, Result};
use crate::meta::{decode, encode};
use crate::node::backup::checkpoint;
use crate::settings::Settings;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

const INTENT_FILE: &str = ".rebuild";

/// How a node joins again. It overrides the settings, which may not even have `join`.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Rebuild {
    /// The node's old ID.
    pub(super) replaces: u64,
    pub(super) seeds: Vec<String>,
    pub(super) weight: u32,
    pub(super) datacenter: String,
    pub(super) rack: String,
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
                "cannot set the stale data aside, because {} exists; move it elsewhere",
                aside.display()
            )));
        }
        let record = || {
            create_private(&partial)?;
            let temporary = data.join(".rebuild.tmp");
            let mut file = File::create(&temporary)?;
            file.write_all(&encode(self))?;
            file.sync_all()?;
            std::fs::rename(temporary, data.join(INTENT_FILE))?;
            sync(data)
        };
        record().map_err(Error::file(data))
    }

    /// If a rebuild has begun, finishes moving the old files and returns the settings to join with.
    /// The database must be closed.
    pub(crate) fn resume(settings: &Settings) -> Result<Option<Settings>> {
        let path = settings.data.join(INTENT_FILE);
        if !path.exists() {
            return Ok(None);
        }
        let rebuild: Rebuild = decode(&crate::net::dial::read(&path)?)
            .ok_or_else(|| Error::file(&path)(io::ErrorKind::InvalidData.into()))?;
        let (aside, partial) = rebuild.aside_paths(&settings.data);
        if partial.exists() {
            move_files(&settings.data, &partial, &aside).map_err(Error::file(&settings.data))?;
        }
        tracing::warn!(
            "the data directory was an older copy of node {}; rejoining as a new node that copies \
             its data from the peers. The old files are in {}; delete them when they are no \
             longer needed",
            rebuild.replaces,
            aside.display()
        );
        let Rebuild { replaces, seeds, weight, datacenter, rack } = rebuild;
        let (join, replace) = ([seeds, settings.join.clone()].concat(), Some(replaces));
        Ok(Some(Settings { join, replace, weight, datacenter, rack, ..settings.clone() }))
    }

    /// Ends the rebuild. The node must have stored its new identity.
    pub(crate) fn finish(data: &Path) -> Result<()> {
        let removed = std::fs::remove_file(data.join(INTENT_FILE));
        removed.and_then(|()| sync(data)).map_err(Error::file(data))
    }

    fn aside_paths(&self, data: &Path) -> (PathBuf, PathBuf) {
        let name = format!(".stale-{}", self.replaces);
        (data.join(&name), data.join(name + ".partial"))
    }
}

/// Moves everything that the storage engine does not ignore from `data` to `aside`.
fn move_files(data: &Path, partial: &Path, aside: &Path) -> io::Result<()> {
    checkpoint::write_marker(partial)?;
    for entry in data.read_dir()?.collect::<io::Result<Vec<_>>>()? {
        let name = entry.file_name();
        if name != "lost+found" && !name.as_encoded_bytes().starts_with(b".") {
            std::fs::rename(entry.path(), partial.join(name))?;
        }
    }
    sync(partial)?;
    sync(data)?;
    std::fs::rename(partial, aside)?;
    sync(data)
}
