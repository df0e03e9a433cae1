//! What can go wrong before a node serves, each with what to do about it.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// The result of everything that happens before a node serves.
pub type Result<T> = std::result::Result<T, Error>;

/// Everything that keeps a node from serving.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A setting makes no sense.
    #[error("{setting}: {detail}")]
    Setting {
        /// Which.
        setting: String,
        /// What was given and what is possible.
        detail: String,
    },
    /// A file cannot be read or written.
    #[error("{}: {source}", path.display())]
    File {
        /// Which.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// The address is taken, or not of this machine.
    #[error(
        "cannot listen on {address}: {source}; another node may be running there: choose another port with --listen and --peer-listen of `treering serve`"
    )]
    Listen {
        /// Which.
        address: SocketAddr,
        /// Why.
        source: std::io::Error,
    },
    /// The engine does not open.
    #[error("the database in {}: {source}", path.display())]
    Database {
        /// Where.
        path: PathBuf,
        /// Why.
        source: treering_lsm::Error,
    },
    /// The cluster does not take the node.
    #[error("{0}")]
    Refused(String),
}

impl Error {
    /// Makes what the system says into an error about this file.
    pub fn file(path: &Path) -> impl Fn(std::io::Error) -> Error {
        move |source| Error::File { path: path.to_owned(), source }
    }

    /// A setting that makes no sense.
    pub fn setting(setting: impl Into<String>, detail: impl Into<String>) -> Error {
        Error::Setting { setting: setting.into(), detail: detail.into() }
    }
}
