//! The operator's choices.

use crate::base::error::{ErrorKind, Result};
use crate::format::catalog::BASE_COUNT_MAX;
use serde::{Deserialize, Serialize};
use std::time::Duration;

const HOUR_MS: u64 = 3_600_000;
const KEEP_MS_MAX: u64 = 3660 * 24 * HOUR_MS;
/// A round may fail and be repeated, and the log is still less than 1 minute behind.
const ROUND_MS_MAX: u64 = 15_000;
const BANDWIDTH_BYTES_MIN: u64 = 256 << 10;

/// The settings of the archive. They contain no secret.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
#[serde(default)]
pub struct Settings {
    /// `s3://BUCKET/PREFIX`, or an absolute path.
    pub target: String,
    /// How long a point stays restorable.
    pub keep_ms: u64,
    /// The time between the backups of a quorum keyspace, or `None` for the default.
    pub interval_ms: Option<u64>,
    /// The bytes that each node may upload per second.
    pub bandwidth_bytes: u64,
    /// The changes that may wait for their upload, or `None` to derive it from the free space.
    pub backlog_bytes: Option<u64>,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            target: String::new(),
            keep_ms: 7 * 24 * HOUR_MS,
            interval_ms: None,
            bandwidth_bytes: Settings::DEFAULT_BANDWIDTH_BYTES,
            backlog_bytes: None,
        }
    }
}

impl Settings {
    pub(crate) const DEFAULT_BANDWIDTH_BYTES: u64 = 32 << 20;

    /// Returns the time between the backups of a quorum keyspace. The default is 1 hour, or as many
    /// hours as a long retention requires.
    pub fn backup_interval_ms(&self) -> u64 {
        self.interval_ms.unwrap_or(self.keep_ms.div_ceil(BASE_COUNT_MAX * HOUR_MS) * HOUR_MS)
    }

    /// Returns the time between the uploads of a log.
    pub(crate) fn round(&self) -> Duration {
        Duration::from_millis(self.backup_interval_ms().min(ROUND_MS_MAX))
    }

    pub(crate) fn check(&self) -> Result<()> {
        let interval_min = self.keep_ms.div_ceil(BASE_COUNT_MAX * 1000);
        let problem = if !(1000..=KEEP_MS_MAX).contains(&self.keep_ms) {
            "--keep must be from 1s to 3660d".to_owned()
        } else if !(interval_min * 1000..=KEEP_MS_MAX).contains(&self.backup_interval_ms()) {
            format!(
                "--interval must be from {interval_min}s to 3660d, because --keep can cover at \
                 most {BASE_COUNT_MAX} backups"
            )
        } else if self.bandwidth_bytes < BANDWIDTH_BYTES_MIN {
            format!("--bandwidth must be at least {}KiB", BANDWIDTH_BYTES_MIN >> 10)
        } else {
            return Ok(());
        };
        Err(ErrorKind::Invalid.with_message(problem))
    }
}
