//! The place that holds the files of a cluster backup: a directory, or a prefix in an S3 bucket.
//!
//! Both replace a file atomically. The readers and writers of a bucket block on the runtime, even
//! when they are dropped, so they require `run_blocking`.

use super::lease::Lease;
use super::sync_directory;
use crate::base::exit::{CommandError, Exit, Result};
use std::fmt::{self, Display};
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use tokio::runtime::Handle;
use treering_archive::ErrorKind;
use treering_archive::storage::{Bucket, Location, ObjectWriter, Store};

/// The extension of a file in a directory until it is complete and synced.
pub(super) const TEMPORARY: &str = "tmp";

#[derive(Clone)]
pub(crate) enum Folder {
    Directory(PathBuf),
    /// Each change first checks the lease.
    Bucket {
        bucket: Bucket,
        runtime: Handle,
        lease: Lease,
    },
}

/// A file that gets its name in [`FileWriter::finish`].
pub(super) enum FileWriter {
    Local { file: File, path: PathBuf },
    Object { writer: Box<ObjectWriter>, runtime: Handle, lease: Lease },
}

/// Returns true if an argument names a bucket. Every other argument is a path.
pub(super) fn is_url(argument: &Path) -> bool {
    let scheme = argument.as_os_str().as_encoded_bytes().get(..5);
    scheme.is_some_and(|it| it.eq_ignore_ascii_case(b"s3://"))
}

/// Returns the error for a file that fails verification.
pub(super) fn corrupt(file: &str, detail: impl Display) -> CommandError {
    bad_file(file, &format!("corrupt ({detail})"))
}

fn bad_file(file: &str, state: &str) -> CommandError {
    let message = format!("{file} is {state}; copy the file again, or use another backup");
    CommandError { is_bad_file: true, ..Exit::Failed.with_message(message) }
}

/// Returns a function for `map_err` that describes an error of a reader or a writer.
pub(super) fn io_error(file: &str) -> impl Fn(io::Error) -> CommandError {
    move |error| match error.downcast::<treering_archive::Error>() {
        Ok(error) => error.into(),
        Err(error) => Exit::Failed.with_message(format!("{file}: {error}")),
    }
}

impl Folder {
    /// Interprets an argument of a command, without accessing the folder.
    pub(crate) fn open(argument: &Path, s3_config: Option<&Path>) -> Result<Folder> {
        if !is_url(argument) {
            return Ok(Folder::Directory(argument.to_owned()));
        }
        let url = argument.to_str();
        let url = url.ok_or_else(|| Exit::Usage.with_message("the s3:// URL is not UTF-8"))?;
        let location =
            url.parse::<Location>().map_err(|it| Exit::Usage.with_message(it.message))?;
        let bucket = location.open_bucket(s3_config)?;
        Ok(Folder::Bucket { lease: Lease::new(&bucket)?, bucket, runtime: Handle::current() })
    }

    /// Returns the path or the URL of a file, for messages.
    pub(super) fn describe(&self, name: &str) -> String {
        match self {
            Folder::Directory(path) => path.join(name).display().to_string(),
            Folder::Bucket { bucket, .. } => bucket.describe(name),
        }
    }

    /// Returns the directory for the sorted changes.
    pub(super) fn scratch_directory(&self) -> PathBuf {
        match self {
            Folder::Directory(path) => path.clone(),
            Folder::Bucket { .. } => std::env::temp_dir(),
        }
    }

    /// Opens a file, and returns it with its size.
    pub(crate) fn reader(&self, name: &str) -> Result<(Box<dyn Read>, u64)> {
        let file = self.describe(name);
        match self {
            Folder::Directory(path) => {
                match File::open(path.join(name)).and_then(|it| Ok((it.metadata()?.len(), it))) {
                    Ok((bytes, reader)) => return Ok((Box::new(reader), bytes)),
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    Err(error) => return Err(io_error(&file)(error)),
                }
            }
            Folder::Bucket { bucket, runtime, .. } => {
                match bucket.reader(runtime, name).map(|it| (it.size_bytes(), it)) {
                    Ok((bytes, reader)) => return Ok((Box::new(reader), bytes)),
                    Err(error) if error.kind == ErrorKind::Missing => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
        Err(bad_file(&file, "missing"))
    }

    /// Returns true if a read has failed because of its file, and not because of the server.
    pub(crate) fn is_bad_file(&self, error: &CommandError) -> bool {
        matches!(self, Folder::Directory(_)) || error.is_bad_file
    }

    /// Starts to create or replace a file.
    pub(super) fn writer(&self, name: &str) -> io::Result<FileWriter> {
        Ok(match self.clone() {
            Folder::Directory(directory) => {
                let path = directory.join(name);
                FileWriter::Local { file: File::create(path.with_extension(TEMPORARY))?, path }
            }
            Folder::Bucket { bucket, runtime, lease } => {
                let writer = Box::new(bucket.writer(&runtime, name));
                FileWriter::Object { writer, runtime, lease }
            }
        })
    }

    /// Creates or replaces a small file durably.
    pub(super) async fn put(&self, name: &str, contents: String) -> Result<()> {
        match self {
            Folder::Directory(path) => {
                let temporary = path.join(name).with_extension(TEMPORARY);
                let mut writer = self.writer(name).map_err(CommandError::file(&temporary))?;
                writer.write_all(contents.as_bytes()).map_err(CommandError::file(&temporary))?;
                writer.finish()?;
                self.sync()
            }
            Folder::Bucket { bucket, lease, .. } => {
                lease.check().await?;
                Ok(bucket.put(name, contents.into()).await?)
            }
        }
    }

    /// Deletes those of the files that exist.
    pub(super) async fn delete(&self, names: Vec<String>) -> Result<()> {
        match self {
            Folder::Directory(path) => names.iter().try_for_each(|it| remove(&path.join(it))),
            Folder::Bucket { bucket, lease, .. } => {
                lease.check().await?;
                Ok(bucket.delete(names).await?)
            }
        }
    }

    /// Deletes the output of a writer that was dropped.
    pub(super) fn delete_unfinished(&self, name: &str) -> Result<()> {
        let Folder::Directory(path) = self else { return Ok(()) };
        remove(&path.join(name).with_extension(TEMPORARY))
    }

    /// Makes the names of finished files and the deletions durable.
    pub(super) fn sync(&self) -> Result<()> {
        let Folder::Directory(path) = self else { return Ok(()) };
        sync_directory(path)
    }
}

fn remove(path: &Path) -> Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.map_err(CommandError::file(path)),
    }
}

impl Display for Folder {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Folder::Directory(path) => path.display().fmt(formatter),
            Folder::Bucket { bucket, .. } => bucket.describe("").fmt(formatter),
        }
    }
}

impl FileWriter {
    pub(super) fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            FileWriter::Local { file, .. } => file.write_all(bytes),
            FileWriter::Object { writer, .. } => writer.write_all(bytes),
        }
    }

    /// Syncs the file and gives it its name. The caller syncs the folder.
    pub(super) fn finish(self) -> Result<()> {
        match self {
            FileWriter::Local { file, path } => {
                let rename = |()| std::fs::rename(path.with_extension(TEMPORARY), &path);
                file.sync_all().and_then(rename).map_err(CommandError::file(&path))
            }
            FileWriter::Object { writer, runtime, lease } => {
                runtime.block_on(lease.check())?;
                Ok(writer.finish()?)
            }
        }
    }
}
