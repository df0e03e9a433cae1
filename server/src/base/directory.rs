//! Creation of directories that hold user data.

use std::fs::{DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

/// Durably creates `path` and its missing parents with mode 0700.
///
/// An existing directory keeps its mode, because the operator may have chosen it.
pub(crate) fn create_private(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let missing: Vec<&Path> = path.ancestors().take_while(|ancestor| !ancestor.exists()).collect();
    for directory in missing.into_iter().rev() {
        match DirBuilder::new().mode(0o700).create(directory) {
            // Another process, such as a second node, may create a common parent concurrently.
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
            _ => File::open(directory.join(".."))?.sync_all()?,
        }
    }
    Ok(())
}
