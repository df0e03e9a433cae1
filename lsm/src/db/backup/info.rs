//! The descriptions of backups that [`BackupEngine`](crate::BackupEngine) returns.

use crate::base::error::Error;
use crate::db::backup::catalog::Catalog;
use std::time::{Duration, SystemTime};

/// The description of one backup. Returned by [`BackupEngine::create`](crate::BackupEngine::create)
/// and [`BackupEngine::list`](crate::BackupEngine::list).
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct BackupInfo {
    /// The id, which is one more than the highest id in the directory when the backup was created.
    pub id: u64,
    /// The sequence number of the last commit before the backup began.
    pub sequence: u64,
    /// When the backup began, by the database's clock.
    pub created: SystemTime,
    /// The number of data files.
    pub files: usize,
    /// The total size of the data files, including those shared with other backups.
    pub bytes: u64,
}

impl BackupInfo {
    pub(super) fn new(id: u64, catalog: &Catalog) -> BackupInfo {
        BackupInfo {
            id,
            sequence: catalog.sequence,
            created: SystemTime::UNIX_EPOCH + Duration::from_millis(catalog.created_ms),
            files: catalog.files.len(),
            bytes: catalog.files.iter().fold(0, |sum, file| sum.saturating_add(file.bytes)),
        }
    }
}

/// A backup whose description cannot be read. Returned by
/// [`BackupEngine::list_unreadable`](crate::BackupEngine::list_unreadable).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct UnreadableBackup {
    /// The id, which [`BackupEngine::delete`](crate::BackupEngine::delete) accepts.
    pub id: u64,
    /// The cause: [`Error::Corruption`], [`Error::NewerFormat`] or [`Error::Io`].
    pub error: Error,
}
