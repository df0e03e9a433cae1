//! Durable creation of the directories that hold user data, and of small files in them.

use std::fs::{DirBuilder, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

/// Durably creates `path` and its missing parents with mode 0700.
///
/// An existing directory keeps its mode, because the operator may have chosen it.
pub fn create_private(path: &Path) -> io::Result<()> {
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

/// Creates or replaces a file atomically and durably, by way of `PATH.tmp`.
pub fn replace_file(path: &Path, contents: &[u8]) -> io::Result<()> {
    let mut temporary = path.to_owned();
    temporary.as_mut_os_string().push(".tmp");
    let mut file = File::create(&temporary)?;
    file.write_all(contents)?;
    file.sync_all()?;
    std::fs::rename(temporary, path)?;
    File::open(path.with_file_name("."))?.sync_all()
}
