//! All settings of a node. The groups share the flags, the environment and the configuration file.

use super::archive::{self, ArchiveSettings, PartialArchiveSettings};
use super::dynamodb::{self, DynamoDbSettings, PartialDynamoDbSettings};
use super::scaling::{self, PartialScalingSettings, ScalingSettings};
use super::{PartialSettings, Settings};
use clap::Args;
use std::path::{Path, PathBuf};
use treering_dataplane::base::error::Result;
use treering_dataplane::base::toml_file::{parse_except, parse_only};
use treering_dataplane::net::dial;

/// All settings from flags, environment variables or a file, before validation and defaults.
#[derive(Args, Debug, Default)]
pub(crate) struct PartialConfig {
    #[command(flatten)]
    pub(crate) node: PartialSettings,
    #[command(flatten)]
    pub(crate) scaling: PartialScalingSettings,
    #[command(flatten)]
    pub(crate) dynamodb: PartialDynamoDbSettings,
    #[command(flatten)]
    pub(crate) archive: PartialArchiveSettings,
}

/// All settings of a node.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// The node's directory, ports, resources and security.
    pub node: Settings,
    /// The forming, balancing, healing and resizing of the cluster.
    pub scaling: ScalingSettings,
    /// The DynamoDB API.
    pub dynamodb: DynamoDbSettings,
    /// The access to the archive.
    pub archive: ArchiveSettings,
    /// The `treering` binary that the local provisioner starts. Only the command line sets it,
    /// because a program that embeds a node would not understand the arguments.
    pub(crate) program: Option<PathBuf>,
}

impl PartialConfig {
    /// Reads a TOML file.
    pub(crate) fn read(path: &Path) -> Result<PartialConfig> {
        PartialConfig::parse(path, &dial::read(path)?)
    }

    fn parse(path: &Path, bytes: &[u8]) -> Result<PartialConfig> {
        let other_keys = [&scaling::KEYS[..], &dynamodb::KEYS, &archive::KEYS].concat();
        Ok(PartialConfig {
            node: parse_except(path, bytes, &other_keys)?,
            scaling: parse_only(path, bytes, &scaling::KEYS)?,
            dynamodb: parse_only(path, bytes, &dynamodb::KEYS)?,
            archive: parse_only(path, bytes, &archive::KEYS)?,
        })
    }

    /// Merges two sets of settings. Values in `self` take precedence over those in `other`.
    pub(crate) fn or(self, other: PartialConfig) -> PartialConfig {
        PartialConfig {
            node: self.node.or(other.node),
            scaling: self.scaling.or(other.scaling),
            dynamodb: self.dynamodb.or(other.dynamodb),
            archive: self.archive.or(other.archive),
        }
    }

    /// Validates the settings and fills in defaults.
    pub(crate) fn complete(self) -> Result<Config> {
        let (node, scaling) = (self.node.complete()?, self.scaling.complete()?);
        let (dynamodb, archive) = (self.dynamodb.complete(), self.archive.complete());
        scaling.check(&node)?;
        dynamodb.check(&node)?;
        Ok(Config { node, scaling, dynamodb, archive, program: None })
    }
}

impl Config {
    /// Returns the configuration with the defaults for everything but `node`.
    pub fn new(node: Settings) -> Config {
        let (scaling, dynamodb, archive) = Default::default();
        Config { node, scaling, dynamodb, archive, program: None }
    }

    /// Returns the text of a configuration file. Fails for a path that is not UTF-8.
    pub(crate) fn to_toml(&self) -> std::result::Result<String, String> {
        let groups = [
            toml::to_string(&self.node),
            toml::to_string(&self.scaling),
            toml::to_string(&self.dynamodb),
            toml::to_string(&self.archive),
        ];
        groups.into_iter().map(|text| text.map_err(|error| error.to_string())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_of(text: &str) -> String {
        let checked = PartialConfig::parse(Path::new("f"), text.as_bytes());
        checked.and_then(PartialConfig::complete).unwrap_err().to_string()
    }

    #[test]
    fn invalid_settings_are_rejected_with_the_cause() {
        for (text, cause) in [
            ("balance = true\ncpu_limit = 1", "line 2: unknown field `cpu_limit`"),
            ("cpu_limit = 1", "`cpu-limit`"),
            ("tablet-size = '5'", "at least 1MiB"),
            ("cpu-limit = nan", "out of range"),
            ("move-bandwidth = '64'", "at least 64KiB"),
            ("rebuild-after = '15'", "30s, 15m, 2h or 1d, or use never"),
            ("rebuild-after = '0s'", "at least 5s"),
            ("founders = ['a:1', 'b:1', 'a:1']", "listed twice"),
            ("founders = ['127.0.0.1:4200']", "client port"),
            ("dynamodb-listen = '127.0.0.1:4201'", "dynamodb-listen: "),
            ("dynamodb-listen = '0.0.0.0:8000'", "dynamodb-listen: "),
            ("dynamodb-listen = '0.0.0.0:8000'\ntokens = 'file'", "dynamodb-listen: "),
        ] {
            assert!(error_of(text).contains(cause), "{}", error_of(text));
        }
    }
}
