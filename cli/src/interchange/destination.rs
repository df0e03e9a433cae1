//! The file of an export, which gets its final name only when it is complete and synced.

use crate::base::exit::{CommandError, Result};
use crate::base::system::sync_directory;
use std::fs::File;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// A file that is written as `NAME.partial`. Dropping it before `finish` removes it.
pub(super) struct PartialFile {
    path: PathBuf,
    partial_path: PathBuf,
    file: File,
    is_renamed: bool,
}

impl PartialFile {
    /// Creates `NAME.partial` with mode 0600. Fails if `path` exists, unless it is a regular file
    /// and `may_replace` is true.
    pub(super) fn create(path: &Path, may_replace: bool) -> Result<PartialFile> {
        let refuse =
            |path: &Path, detail| CommandError::setting(path.display().to_string(), detail);
        match path.symlink_metadata() {
            Ok(metadata) if !metadata.is_file() => {
                let detail = "is not a regular file; name a file, or redirect standard output";
                return Err(refuse(path, detail));
            }
            Ok(_) if !may_replace => {
                return Err(refuse(path, "already exists; choose another name, or pass --force"));
            }
            _ => {}
        }
        let path = std::path::absolute(path).map_err(CommandError::file(path))?;
        let mut partial_path = path.clone();
        partial_path.as_mut_os_string().push(".partial");
        let file = File::options().write(true).create_new(true).mode(0o600).open(&partial_path);
        let file = file.map_err(|error| match error.kind() {
            ErrorKind::AlreadyExists => refuse(
                &partial_path,
                "already exists; remove it, unless another export is writing to it",
            ),
            _ => CommandError::file(&path)(error),
        })?;
        Ok(PartialFile { path, partial_path, file, is_renamed: false })
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.file.write_all(bytes).map_err(CommandError::file(&self.partial_path))
    }

    /// Syncs the file and durably renames it to its final name.
    pub(super) fn finish(mut self) -> Result<()> {
        self.file.sync_all().map_err(CommandError::file(&self.partial_path))?;
        std::fs::rename(&self.partial_path, &self.path).map_err(CommandError::file(&self.path))?;
        self.is_renamed = true;
        self.path.parent().map_or(Ok(()), sync_directory)
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        if !self.is_renamed {
            // If this fails, the next export reports the leftover file.
            let _ = std::fs::remove_file(&self.partial_path);
        }
    }
}
