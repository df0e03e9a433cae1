//! Errors in the configuration and startup of a node.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// A result with the server's [`Error`](enum@Error).
pub type Result<T> = std::result::Result<T, Error>;

/// An error that prevents a node from starting or from continuing to serve.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A setting is invalid.
    #[error("{setting}: {detail}")]
    Setting {
        /// The name of the setting, or the path of the file that contains it.
        setting: String,
        /// What is wrong, and which values are valid.
        detail: String,
    },
    /// A file cannot be read or written.
    #[error("{}: {source}", path.display())]
    File {
        /// The path of the file.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The node cannot listen on an address, typically because it is in use or is not local.
    #[error(
        "cannot listen on {address}: {source}; another node may be running there, so choose other \
         ports with the --listen and --peer-listen flags of `treering serve`"
    )]
    Listen {
        /// The address to listen on.
        address: SocketAddr,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The storage engine failed to open, read or write the node's database.
    #[error("database error in {}: {source}", path.display())]
    Database {
        /// The data directory.
        path: PathBuf,
        /// The storage engine's error.
        source: treering_lsm::Error,
    },
    /// The node has stopped because its data is corrupt. Restart the process: the node then sets
    /// the data aside and rejoins its cluster, if the other nodes can replace it.
    #[error("{0}; restart the node to rebuild it from its peers")]
    Corrupt(String),
    /// Any other failure, such as the cluster rejecting or removing the node.
    #[error("{0}")]
    Refused(String),
}

impl Error {
    /// Returns a function for `map_err` that wraps an I/O error in [`Error::File`] with `path`.
    pub fn file(path: &Path) -> impl Fn(std::io::Error) -> Error {
        move |source| Error::File { path: path.to_owned(), source }
    }

    pub fn is_disk_full(&self) -> bool {
        use std::io::ErrorKind::{QuotaExceeded, StorageFull};
        match self {
            Error::File { source, .. } => matches!(source.kind(), StorageFull | QuotaExceeded),
            Error::Database { source, .. } => matches!(source, treering_lsm::Error::NoSpace { .. }),
            _ => false,
        }
    }

    /// Creates an [`Error::Setting`].
    pub fn setting(setting: impl Into<String>, detail: impl Into<String>) -> Error {
        Error::Setting { setting: setting.into(), detail: detail.into() }
    }
}
