//! `treering backup`: a copy of one node's files, or with `--cluster` of the entries of a cluster.

pub(crate) mod cluster;
mod copier;
pub(crate) mod data_file;
mod dropped;
pub(crate) mod folder;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod hold;
mod lease;
pub(crate) mod manifest;
mod merge;
pub(crate) mod node;
mod partial;
mod resume;
mod snapshot;
mod versions;

use crate::base::exit::{CommandError, Exit, Result};
use crate::base::system::sync_directory;
use crate::connection::Target;
use clap::Args;
use folder::Folder;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// The file of a node's database that names its manifest.
pub(crate) const CURRENT: &str = "CURRENT";

#[derive(Args, Debug)]
#[allow(missing_docs, reason = "clap would print it as help")]
pub struct Backup {
    #[command(flatten)]
    target: Target,
    /// A new directory, which appears once the backup is complete and synced. With --cluster also
    /// s3://BUCKET/PREFIX
    #[arg(value_name = "TARGET")]
    destination: PathBuf,
    /// Back up the data of the whole cluster instead of one node
    #[arg(long)]
    cluster: bool,
    /// Only scan the raft keyspaces, so that the backup may hold a part of a transaction
    #[arg(long, requires = "cluster")]
    no_snapshot: bool,
    /// TOML file with the S3 endpoint and credentials [default: the AWS_* variables]
    #[arg(long, env = "TREERING_S3_CONFIG", value_name = "FILE")]
    s3_config: Option<PathBuf>,
    // Only the flag is refused, because the variable may be set for other commands.
    #[arg(long, hide = true, value_name = "FILE")]
    archive_key: Option<PathBuf>,
}

impl Backup {
    /// Runs the command and prints its result.
    pub async fn run(self) -> Result<()> {
        if self.archive_key.is_some() {
            return Err(CommandError::setting(
                "--archive-key",
                "backups are not encrypted; omit the flag, or use `treering archive`",
            ));
        }
        if self.cluster {
            let folder = Folder::open(&self.destination, self.s3_config.as_deref())?;
            return cluster::run(&self.target, &folder, self.no_snapshot).await;
        }
        if folder::is_url(&self.destination) {
            return Err(Exit::Usage.with_message(
                "a node backup cannot be written to s3://; pass --cluster, or choose a directory",
            ));
        }
        node::run(&self.target, &self.destination).await
    }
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
