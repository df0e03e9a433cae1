//! The operations that an archive needs from its target.

use crate::base::error::{Error, ErrorKind, Result};
use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream::BoxStream;

/// A set of immutable files. A name is relative to the target, and has at most one `/`.
///
/// Every call ends within a bounded time, and has retried brief failures.
#[async_trait]
pub trait Store: Send + Sync + 'static {
    /// Returns the URL or the path of a file for messages, or for `""` that of the target.
    fn describe(&self, name: &str) -> String;

    /// Returns true if earlier responses have shown that deleted files remain as old versions.
    fn is_versioned(&self) -> bool {
        false
    }

    /// Reads a file. Fails with `Missing` if it does not exist, and with `Corrupt`, before reading
    /// it, if it exceeds `bytes_max`.
    async fn get(&self, name: &str, bytes_max: u64) -> Result<Bytes>;

    /// Creates a file atomically and durably. Returns false if it exists with other contents.
    ///
    /// After an error, the file may still appear at any later time.
    async fn create(&self, name: &str, contents: Bytes) -> Result<bool>;

    /// Returns the names within `directory` and the sizes of its files, in any order. They include
    /// all that exist throughout the call. A missing directory is empty.
    fn list(&self, directory: &str) -> BoxStream<'static, Result<(String, u64)>>;

    /// Deletes those of the files that exist.
    async fn delete(&self, names: Vec<String>) -> Result<()>;
}

pub(super) fn missing(file: &str) -> Error {
    ErrorKind::Missing.with_message(format!("{file} is missing"))
}

pub(super) fn check_size(file: &str, bytes: u64, bytes_max: u64) -> Result<()> {
    match bytes <= bytes_max {
        true => Ok(()),
        false => Err(Error::corrupt(file, format!("it has {bytes} bytes, more than {bytes_max}"))),
    }
}
