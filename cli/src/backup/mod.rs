//! `treering backup`: a copy of one node's files, or with `--cluster` of the entries of a cluster.

pub(crate) mod cluster;
mod copier;
pub(crate) mod data_file;
mod dropped;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod hold;
pub(crate) mod manifest;
mod merge;
pub(crate) mod node;
mod partial;
mod resume;
mod snapshot;
mod versions;

use crate::base::exit::{CommandError, Exit, Result};
use crate::connection::Target;
use clap::Args;
use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// The file of a node's database that names its manifest.
pub(crate) const CURRENT: &str = "CURRENT";

#[derive(Args, Debug)]
pub(crate) struct Backup {
    #[command(flatten)]
    target: Target,
    /// Destination, which must not exist. It appears once the backup is complete and synced
    directory: PathBuf,
    /// Back up the data of the whole cluster instead of one node
    #[arg(long)]
    cluster: bool,
    /// Only scan the raft keyspaces, so that the backup may hold a part of a transaction
    #[arg(long, requires = "cluster")]
    no_snapshot: bool,
}

impl Backup {
    /// Runs the command and prints its result.
    pub(crate) async fn run(self) -> Result<()> {
        match self.cluster {
            true => cluster::run(&self.target, &self.directory, self.no_snapshot).await,
            false => node::run(&self.target, &self.directory).await,
        }
    }
}

fn sync_directory(path: &Path) -> Result<()> {
    File::open(path).and_then(|directory| directory.sync_all()).map_err(CommandError::file(path))
}

fn already_exists(path: &Path, advice: &str) -> CommandError {
    Exit::Usage.with_message(format!("{} already exists; {advice}", path.display()))
}

/// Returns the absolute paths of `DIRECTORY`, which must not exist, and of `DIRECTORY.partial`.
fn resolve_destination(directory: &Path) -> Result<(PathBuf, PathBuf)> {
    let directory = std::path::absolute(directory).map_err(CommandError::file(directory))?;
    let name = directory.file_name().filter(|_| directory.symlink_metadata().is_err());
    let mut name =
        name.ok_or_else(|| already_exists(&directory, "choose a new directory name"))?.to_owned();
    if let Some(parent) = directory.parent().filter(|parent| !parent.exists()) {
        let cause = "No such file or directory; create it first";
        return Err(CommandError::file(parent)(std::io::Error::new(ErrorKind::NotFound, cause)));
    }
    name.push(".partial");
    let partial_directory = directory.with_file_name(name);
    Ok((directory, partial_directory))
}
