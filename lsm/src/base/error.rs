//! The crate's error type.
//!
//! Each variant carries the context of the failure (such as the file, the offset, and the expected
//! and actual values), and its message suggests a remedy. Operating errors and corrupt data are
//! returned as errors. Only programmer errors panic.

use crate::base::limits::FORMAT_VERSION;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The result type of every fallible operation in this crate.
pub type Result<T> = std::result::Result<T, Error>;

/// An error returned by the storage engine.
///
/// Errors are cheap to clone, so that a failed group commit can return the same error to every
/// writer in the group.
///
/// The `Debug` output is the variant name followed by the `Display` message. An `unwrap`, or a
/// `main` that returns this error, therefore also prints the suggested remedy.
///
/// ```
/// use treering_lsm::{Db, Options};
/// # let directory = tempfile::tempdir()?;
/// let db = Db::open(directory.path(), Options::default())?;
/// let error = db.keyspace("ages").unwrap_err();
/// let expected = r#"no keyspace named "ages"; create it with Db::create_keyspace"#;
/// assert_eq!(error.to_string(), expected);
/// assert_eq!(format!("{error:?}"), format!("KeyspaceNotFound: {error}"));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An operating system call failed.
    #[error("{operation} {}: {source}", path.display())]
    Io {
        /// The operation that failed, such as "read", "write", "sync" or "open".
        operation: &'static str,
        /// The file or directory being accessed.
        path: PathBuf,
        /// The underlying error.
        source: Arc<io::Error>,
    },
    /// Data on disk is corrupt. Restore it from a backup or a replica, or run `treering-tool
    /// repair`.
    #[error(
        "corrupt data in {} at offset {offset}: {detail}; restore it from a backup or a replica, \
         or run `treering-tool repair` on an embedded database", path.display())]
    Corruption {
        /// The corrupt file.
        path: PathBuf,
        /// Byte offset of the first corrupt structure.
        offset: u64,
        /// Description of the corruption, with the expected and actual values.
        detail: String,
    },
    /// The directory exists but does not contain a Treering database, and creating one there was
    /// not requested or would be unsafe.
    #[error("{} is not a Treering database: {detail}", path.display())]
    NotADatabase {
        /// The directory that was opened.
        path: PathBuf,
        /// Description of the missing or unexpected files, with a remedy.
        detail: String,
    },
    /// A file was written by a newer release, in a format that this release cannot read.
    #[error(
        "{} has format version {found}, but this release supports only versions up to {supported}; \
         open it with a newer release", path.display())]
    NewerFormat {
        /// The unreadable file.
        path: PathBuf,
        /// The file's format version.
        found: u32,
        /// The newest format version that this release supports.
        supported: u32,
    },
    /// The database is already open, in this process or in another one. To read it anyway, use
    /// [`Db::open_secondary`](crate::Db::open_secondary).
    #[error(
        "{} is open elsewhere (its lock file is held); close the other handle or use a different \
         directory (within this process, clones, keyspace handles and change feeds also keep the \
         database open); to read it anyway, open it as a secondary", path.display())]
    Locked {
        /// The database directory.
        path: PathBuf,
    },
    /// The database already exists and
    /// [`Options::error_if_exists`](crate::Options::error_if_exists) is set.
    #[error(
        "{} already contains a database and error_if_exists is set; use a different \
         directory", path.display())]
    DatabaseExists {
        /// The database directory.
        path: PathBuf,
    },
    /// The disk is full, or the database has reached its
    /// [`disk_quota`](crate::Options::disk_quota). Reads, deletes, compactions and dropping
    /// keyspaces still work, and the database accepts other writes again automatically once space
    /// is available.
    #[error(
        "no space left on device for {}, or the disk quota is reached; writes resume once you \
         free disk space, delete key ranges or drop keyspaces; a large batch may need to be split",
        path.display())]
    NoSpace {
        /// The file that could not be created or extended, or the database directory.
        path: PathBuf,
    },
    /// The database is poisoned: it rejects all writes because of an earlier unrecoverable failure,
    /// such as a failed write or sync of the WAL or manifest. Reads still work. Reopen the database
    /// to resume writing.
    #[error(
        "the database stopped accepting writes after an earlier error: {cause}; reopen it to \
         resume writing"
    )]
    Poisoned {
        /// The error that poisoned the database.
        cause: Arc<Error>,
    },
    /// A key is empty or longer than [`limits::KEY_BYTES_MAX`](crate::limits::KEY_BYTES_MAX).
    #[error("invalid key length of {length} bytes; keys must be 1 to {max} bytes long")]
    KeyTooLarge {
        /// Length of the key in bytes.
        length: usize,
        /// Maximum key length in bytes.
        max: usize,
    },
    /// A value is longer than [`limits::VALUE_BYTES_MAX`](crate::limits::VALUE_BYTES_MAX).
    #[error(
        "value of {length} bytes exceeds the limit of {max} bytes; split it across several keys"
    )]
    ValueTooLarge {
        /// Length of the value in bytes.
        length: usize,
        /// Maximum value length in bytes.
        max: usize,
    },
    /// A batch is larger than [`limits::BATCH_BYTES_MAX`](crate::limits::BATCH_BYTES_MAX).
    #[error(
        "batch of {length} bytes exceeds the limit of {max} bytes; split it into smaller batches"
    )]
    BatchTooLarge {
        /// Encoded size of the batch in bytes.
        length: usize,
        /// Maximum batch size in bytes.
        max: usize,
    },
    /// An option or argument is out of range or conflicts with another one.
    #[error("invalid option {option}: {detail}")]
    InvalidOption {
        /// Name of the option or argument.
        option: &'static str,
        /// Description of the problem and of the allowed values.
        detail: String,
    },
    /// No keyspace has this name. Create it with
    /// [`Db::create_keyspace`](crate::Db::create_keyspace).
    #[error("no keyspace named {name:?}; create it with Db::create_keyspace")]
    KeyspaceNotFound {
        /// The requested name.
        name: String,
    },
    /// A keyspace with this name already exists. Open it with
    /// [`Db::keyspace`](crate::Db::keyspace).
    #[error("a keyspace named {name:?} already exists; open it with Db::keyspace")]
    KeyspaceExists {
        /// The requested name.
        name: String,
    },
    /// The handle refers to a keyspace that has been dropped. Nothing was read or written.
    #[error("keyspace {name:?} was dropped; create a new one with Db::create_keyspace")]
    KeyspaceDropped {
        /// Name of the dropped keyspace.
        name: String,
    },
    /// The transaction conflicts with a concurrent commit. None of its writes were applied. Retry
    /// the transaction from the start.
    #[error(
        "transaction conflict: key {} in keyspace {keyspace:?} was modified after the transaction \
         began; retry the transaction",
        key.escape_ascii()
    )]
    Conflict {
        /// Name of the keyspace that contains the key.
        keyspace: String,
        /// A key that the transaction depends on and that was modified concurrently.
        key: Vec<u8>,
    },
    /// The merge operator failed to compute a key's value. The operands are preserved. Overwrite or
    /// delete the key, or reopen the database with a fixed operator.
    #[error(
        "merge operator {operator:?} failed on key {}: {detail}; overwrite or delete the key, or \
         reopen the database with a fixed operator",
        key.escape_ascii()
    )]
    Merge {
        /// Name of the merge operator.
        operator: String,
        /// The key being merged.
        key: Vec<u8>,
        /// The operator's error message, or another description of the failure.
        detail: String,
    },
    /// The requested change feed position is not available.
    ///
    /// If `wanted` is less than `oldest`, the changes are no longer retained, or were never
    /// recorded. If `wanted` is greater than `oldest`, the position is ahead of the database: it
    /// belongs to another database or to commits lost in a power failure. In both cases, copy the
    /// data again from a snapshot or checkpoint and resume the feed from there.
    #[error("{}", changes_gone_message(*wanted, *oldest))]
    ChangesGone {
        /// The sequence number that was requested but is not available.
        wanted: u64,
        /// The next available sequence number, which may be that of a future commit.
        oldest: u64,
    },
    /// A write was attempted on a database opened with
    /// [`Db::open_read_only`](crate::Db::open_read_only) or
    /// [`Db::open_secondary`](crate::Db::open_secondary). Nothing was written.
    #[error("the database was opened read-only; open it with Db::open to write")]
    ReadOnly,
    /// The database has been closed.
    #[error("the database is closed; reopen it to continue")]
    Closed,
    /// The handle was inherited through `fork`. Nothing was read or written.
    #[error(
        "this handle was inherited through fork and works only in the parent process; open a \
         database in the child instead"
    )]
    Forked,
}

impl Error {
    /// Wraps an operating system error. `ENOSPC` and `EDQUOT` become [`Error::NoSpace`], and all
    /// other errors become [`Error::Io`].
    pub fn io(operation: &'static str, path: &Path, source: io::Error) -> Error {
        match source.raw_os_error() {
            Some(libc::ENOSPC) | Some(libc::EDQUOT) => Error::NoSpace { path: path.to_owned() },
            _ => Error::Io { operation, path: path.to_owned(), source: Arc::new(source) },
        }
    }

    /// Creates an [`Error::Corruption`] for the data at `offset` in `path`.
    pub fn corruption(path: &Path, offset: u64, detail: impl Into<String>) -> Error {
        Error::Corruption { path: path.to_owned(), offset, detail: detail.into() }
    }

    /// Creates an [`Error::NewerFormat`] for a file of format version `found`.
    pub(crate) fn newer_format(path: &Path, found: u32) -> Error {
        Error::NewerFormat { path: path.to_owned(), found, supported: FORMAT_VERSION }
    }

    /// Creates an [`Error::InvalidOption`].
    pub fn invalid_option(option: &'static str, detail: impl Into<String>) -> Error {
        Error::InvalidOption { option, detail: detail.into() }
    }

    /// Returns the name of the variant.
    fn name(&self) -> &'static str {
        match self {
            Error::Io { .. } => "Io",
            Error::Corruption { .. } => "Corruption",
            Error::NotADatabase { .. } => "NotADatabase",
            Error::NewerFormat { .. } => "NewerFormat",
            Error::Locked { .. } => "Locked",
            Error::DatabaseExists { .. } => "DatabaseExists",
            Error::NoSpace { .. } => "NoSpace",
            Error::Poisoned { .. } => "Poisoned",
            Error::KeyTooLarge { .. } => "KeyTooLarge",
            Error::ValueTooLarge { .. } => "ValueTooLarge",
            Error::BatchTooLarge { .. } => "BatchTooLarge",
            Error::InvalidOption { .. } => "InvalidOption",
            Error::KeyspaceNotFound { .. } => "KeyspaceNotFound",
            Error::KeyspaceExists { .. } => "KeyspaceExists",
            Error::KeyspaceDropped { .. } => "KeyspaceDropped",
            Error::Conflict { .. } => "Conflict",
            Error::Merge { .. } => "Merge",
            Error::ChangesGone { .. } => "ChangesGone",
            Error::ReadOnly => "ReadOnly",
            Error::Closed => "Closed",
            Error::Forked => "Forked",
        }
    }

    /// Returns true if the error is transient, so the same call may succeed later without reopening
    /// the database. Only [`Error::NoSpace`] is transient.
    pub fn is_retry_safe(&self) -> bool {
        matches!(self, Error::NoSpace { .. })
    }
}

/// Prints the variant name and the `Display` message, which includes every field.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {self}", self.name())
    }
}

fn changes_gone_message(wanted: u64, oldest: u64) -> String {
    let advice = "copy the data again from a snapshot or checkpoint and resume the feed from there";
    if wanted > oldest {
        return format!(
            "sequence number {} is ahead of the database's latest sequence number {}, so it \
             belongs to another database or to commits lost in a power failure; {advice}",
            wanted - 1,
            oldest - 1
        );
    }
    format!(
        "change feed position {wanted} is no longer available (the oldest available position is \
         {oldest}); {advice}, or raise change_log_bytes to retain more changes"
    )
}

/// Adds the operation and the path to the error of an I/O call.
pub trait IoContext<T> {
    /// Converts the error with [`Error::io`].
    fn context(self, operation: &'static str, path: &Path) -> Result<T>;
}

impl<T> IoContext<T> for io::Result<T> {
    #[inline]
    fn context(self, operation: &'static str, path: &Path) -> Result<T> {
        self.map_err(|error| Error::io(operation, path, error))
    }
}
