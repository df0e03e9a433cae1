//! The settings with which a node accesses the archive: its S3 credentials and its encryption key.

use clap::Args;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The keys of [`PartialArchiveSettings`] in a configuration file.
pub(super) const KEYS: [&str; 2] = ["s3-config", "archive-key"];

/// Archive settings from flags, environment variables or a file.
#[derive(Args, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct PartialArchiveSettings {
    /// TOML file with the S3 endpoint and credentials for `treering archive`. Changes take effect
    /// without a restart [default: the AWS environment variables]
    #[arg(long, env = "TREERING_S3_CONFIG", value_name = "FILE")]
    pub(crate) s3_config: Option<PathBuf>,
    /// File with 64 hexadecimal digits that encrypt the archive. Use the same key on every node,
    /// and keep a copy elsewhere: a restore requires it [default: no encryption]
    #[arg(long, env = "TREERING_ARCHIVE_KEY", value_name = "FILE")]
    pub(crate) archive_key: Option<PathBuf>,
}

/// The settings with which a node accesses the archive.
#[derive(Clone, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct ArchiveSettings {
    /// The file with the S3 endpoint and credentials, or `None` to use the environment.
    #[serde(rename = "s3-config", skip_serializing_if = "Option::is_none")]
    pub s3_config: Option<PathBuf>,
    /// The file with the key that encrypts the archive, or `None` for no encryption.
    #[serde(rename = "archive-key", skip_serializing_if = "Option::is_none")]
    pub key: Option<PathBuf>,
}

impl PartialArchiveSettings {
    /// Merges two sets of settings. Values in `self` take precedence over those in `other`.
    pub(crate) fn or(self, other: PartialArchiveSettings) -> PartialArchiveSettings {
        PartialArchiveSettings {
            s3_config: self.s3_config.or(other.s3_config),
            archive_key: self.archive_key.or(other.archive_key),
        }
    }

    pub(crate) fn complete(self) -> ArchiveSettings {
        ArchiveSettings { s3_config: self.s3_config, key: self.archive_key }
    }
}
