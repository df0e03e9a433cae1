//! `treering backup` of one node: writes the files that the node streams to a local directory.
//!
//! The files are written to `DIRECTORY.partial`, which is renamed once all of them are complete and
//! synced, and is removed after an error. The file name, offset and checksum of every chunk are
//! validated.

use super::{CURRENT, already_exists, resolve_destination, sync_directory};
use crate::base::exit::{CommandError, Exit, Result};
use crate::base::system::run_blocking;
use crate::connection::errors::classify_status;
use crate::connection::target::{admin_client, call};
use crate::connection::{Effect, Target};
use indicatif::{HumanBytes, ProgressBar, ProgressStyle};
use serde_json::json;
use std::fs::File;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use treering_client::proto::{BackupRequest, BackupResponse};

/// Receives a backup, and prints the result.
pub(crate) async fn run(target: &Target, directory: &Path) -> Result<()> {
    target.require_one_node("backup").map_err(|CommandError { exit, message, .. }| {
        exit.with_message(format!("{message}, or pass --cluster to back up the whole cluster"))
    })?;
    let mut writer = BackupWriter::create(directory, !target.json)?;
    let mut chunks = call!(target, Change, admin_client, backup(BackupRequest {}))?;
    while let Some(chunk) =
        chunks.message().await.map_err(|it| classify_status(&it, Effect::Read))?
    {
        writer = run_blocking(move || writer.write_chunk(&chunk).map(|()| writer)).await?;
    }
    let (bytes, path) = (writer.finish()?, directory.display().to_string());
    target.print_line(
        &json!({"path": path, "bytes": bytes}),
        &format!("{path}: {}", HumanBytes(bytes)),
    )
}

/// Writes an incoming backup to disk. Dropping it before `finish` removes the partial files.
struct BackupWriter {
    directory: PathBuf,
    partial_directory: PathBuf,
    /// The file being written: its path, its handle and the number of bytes written so far.
    open_file: Option<(PathBuf, File, u64)>,
    received_bytes: u64,
    total_bytes: u64,
    progress: ProgressBar,
}

fn corrupt_backup(problem: &str) -> CommandError {
    Exit::Failed.with_message(format!(
        "the backup is incomplete or corrupt ({problem}) and was discarded; run the backup again"
    ))
}

impl BackupWriter {
    /// Creates `DIRECTORY.partial` with mode 0700. Fails if it or `directory` already exists.
    fn create(directory: &Path, shows_progress: bool) -> Result<BackupWriter> {
        let (directory, partial_directory) = resolve_destination(directory)?;
        std::fs::DirBuilder::new().mode(0o700).create(&partial_directory).map_err(|error| {
            match error.kind() {
                ErrorKind::AlreadyExists => already_exists(
                    &partial_directory,
                    "remove it, unless another backup is writing to it",
                ),
                ErrorKind::NotFound => {
                    CommandError::file(directory.parent().unwrap_or(&directory))(error)
                }
                _ => CommandError::file(&partial_directory)(error),
            }
        })?;
        let progress = if shows_progress { ProgressBar::new(0) } else { ProgressBar::hidden() };
        let style = ProgressStyle::with_template("{wide_bar} {bytes} of {total_bytes}, {eta} left");
        progress.set_style(style.expect("the progress template is valid"));
        Ok(BackupWriter {
            directory,
            partial_directory,
            open_file: None,
            received_bytes: 0,
            total_bytes: 0,
            progress,
        })
    }

    /// Validates and writes the next chunk.
    fn write_chunk(&mut self, chunk: &BackupResponse) -> Result<()> {
        if Path::new(&chunk.file).file_name() != Some(chunk.file.as_ref()) {
            return Err(corrupt_backup("invalid file name"));
        }
        if crc32c::crc32c(&chunk.bytes) != chunk.checksum {
            return Err(corrupt_backup("checksum mismatch"));
        }
        let path = self.partial_directory.join(&chunk.file);
        if chunk.offset == 0 {
            self.sync_open_file()?;
            let file = File::create_new(&path).map_err(CommandError::file(&path))?;
            self.open_file = Some((path.clone(), file, 0));
        }
        let open_file = self
            .open_file
            .as_mut()
            .filter(|open_file| open_file.0 == path && open_file.2 == chunk.offset);
        let (_, file, written_bytes) =
            open_file.ok_or_else(|| corrupt_backup("a chunk is missing"))?;
        file.write_all(&chunk.bytes).map_err(CommandError::file(&path))?;
        *written_bytes += chunk.bytes.len() as u64;
        self.received_bytes += chunk.bytes.len() as u64;
        self.total_bytes = chunk.total_bytes;
        self.progress.set_length(self.total_bytes);
        self.progress.set_position(self.received_bytes);
        Ok(())
    }

    /// Syncs the backup, durably renames it to its final name, and returns its size in bytes.
    fn finish(mut self) -> Result<u64> {
        if self.received_bytes != self.total_bytes || !self.partial_directory.join(CURRENT).exists()
        {
            return Err(corrupt_backup("the stream ended early"));
        }
        self.sync_open_file()?;
        sync_directory(&self.partial_directory)?;
        std::fs::rename(&self.partial_directory, &self.directory)
            .map_err(CommandError::file(&self.directory))?;
        self.directory.parent().map_or(Ok(()), sync_directory)?;
        Ok(self.received_bytes)
    }

    fn sync_open_file(&mut self) -> Result<()> {
        self.open_file
            .take()
            .map_or(Ok(()), |(path, file, _)| file.sync_all().map_err(CommandError::file(&path)))
    }
}

impl Drop for BackupWriter {
    fn drop(&mut self) {
        self.progress.finish_and_clear();
        // After `finish` the directory no longer exists. If the removal fails for another reason,
        // the next backup reports the leftover directory.
        let _ = std::fs::remove_dir_all(&self.partial_directory);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_or_corrupt_backup_is_discarded() {
        let chunk = |file: &str, offset| {
            let (file, checksum) = (file.to_owned(), crc32c::crc32c(b"ab"));
            BackupResponse { file, offset, bytes: "ab".into(), checksum, total_bytes: 6 }
        };
        let parent = tempfile::tempdir().unwrap();
        let receive = |second: Option<BackupResponse>| {
            let mut writer = BackupWriter::create(&parent.path().join("copy"), false)?;
            let chunks = [Some(chunk("table", 0)), second, Some(chunk(CURRENT, 0))];
            chunks.iter().flatten().try_for_each(|chunk| writer.write_chunk(chunk))?;
            writer.finish()
        };
        let corrupt_chunk = BackupResponse { bytes: "ac".into(), ..chunk("table", 2) };
        let invalid_chunks = [
            corrupt_chunk,
            chunk("table", 3),
            chunk("table", 0),
            chunk("other", 2),
            chunk("../out", 0),
        ];
        for second in invalid_chunks.map(Some).into_iter().chain([None]) {
            assert!(receive(second.clone()).is_err(), "{second:?}");
            assert_eq!(parent.path().read_dir().unwrap().count(), 0, "{second:?}");
        }
        assert_eq!(receive(Some(chunk("table", 2))).unwrap(), 6);
        assert_eq!(std::fs::read_to_string(parent.path().join("copy/table")).unwrap(), "abab");
    }
}
