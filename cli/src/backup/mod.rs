//! `treering backup`: a copy of one node's files, or with `--cluster` of the entries of a cluster.

pub(crate) mod cluster;
pub(crate) mod data_file;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
pub(crate) mod manifest;
pub(crate) mod node;
mod partial;
mod resume;

use crate::base::exit::{CommandError, Exit, Result};
use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// The file of a node's database that names its manifest.
pub(crate) const CURRENT: &str = "CURRENT";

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
