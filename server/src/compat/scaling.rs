//! The released types that combine the scaling, DynamoDB and archive settings.

use crate::node::identity::Identity;
use crate::serve::serve_config;
use crate::settings::{
    ArchiveSettings, Config, DynamoDbSettings, MoveBandwidth, PartialArchiveSettings,
    PartialConfig, PartialDynamoDbSettings, PartialScalingSettings, PartialSettings,
    ScalingSettings, Settings,
};
use clap::{ArgMatches, Args, Command, FromArgMatches, Id};
use serde::{Deserialize, Serialize, Serializer};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use treering_dataplane::base::error::Result;

/// Like [`serve_config`].
pub async fn serve_with(
    settings: Settings,
    scaling: Scaling,
    stop: impl Future<Output = ()>,
    started: impl FnOnce(&Settings, Identity),
) -> Result<()> {
    let Groups { scaling, dynamodb, archive } = scaling.into();
    serve_config(
        Config { node: settings, scaling, dynamodb, archive, program: None },
        stop,
        started,
    )
    .await
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
#[non_exhaustive]
pub struct PartialScaling {
    pub founders: Option<Vec<String>>,
    pub balance: Option<bool>,
    pub auto_split: Option<bool>,
    pub tablet_size: Option<String>,
    pub rebuild_after: Option<String>,
    pub move_bandwidth: Option<String>,
    pub cpu_limit: Option<f64>,
    pub provisioner: Option<String>,
    pub dynamodb_listen: Option<SocketAddr>,
    pub s3_config: Option<PathBuf>,
    pub archive_key: Option<PathBuf>,
}

#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Scaling {
    pub founders: Vec<String>,
    pub balance: bool,
    pub auto_split: bool,
    pub tablet_size: u64,
    pub rebuild_after: Option<Duration>,
    pub move_bandwidth: MoveBandwidth,
    pub cpu_limit: Option<f64>,
    pub provisioner: String,
    pub dynamodb_listen: Option<SocketAddr>,
    pub s3_config: Option<PathBuf>,
    pub archive_key: Option<PathBuf>,
}

#[derive(Args, Default)]
struct PartialGroups {
    #[command(flatten)]
    scaling: PartialScalingSettings,
    #[command(flatten)]
    dynamodb: PartialDynamoDbSettings,
    #[command(flatten)]
    archive: PartialArchiveSettings,
}

#[derive(Default, Serialize)]
struct Groups {
    #[serde(flatten)]
    scaling: ScalingSettings,
    #[serde(flatten)]
    dynamodb: DynamoDbSettings,
    #[serde(flatten)]
    archive: ArchiveSettings,
}

/// Converts between a released type and its groups, given the names of the other groups' fields.
macro_rules! conversions {
    ($released:ident, $groups:ident, $listen:ident, $key:ident) => {
        conversions!($released, $groups, $listen, $key: founders balance auto_split tablet_size
            rebuild_after move_bandwidth cpu_limit provisioner);
    };
    ($released:ident, $groups:ident, $listen:ident, $key:ident: $($field:ident)*) => {
        impl From<$groups> for $released {
            fn from(groups: $groups) -> $released {
                $released {
                    $($field: groups.scaling.$field,)*
                    dynamodb_listen: groups.dynamodb.$listen,
                    s3_config: groups.archive.s3_config,
                    archive_key: groups.archive.$key,
                }
            }
        }

        impl From<$released> for $groups {
            fn from(released: $released) -> $groups {
                let mut groups = $groups::default();
                $(groups.scaling.$field = released.$field;)*
                groups.dynamodb.$listen = released.dynamodb_listen;
                groups.archive.s3_config = released.s3_config;
                groups.archive.$key = released.archive_key;
                groups
            }
        }
    };
}

conversions!(PartialScaling, PartialGroups, dynamodb_listen, archive_key);
conversions!(Scaling, Groups, listen, key);

impl PartialScaling {
    pub fn read_all(path: &Path) -> Result<(PartialSettings, PartialScaling)> {
        let PartialConfig { node, scaling, dynamodb, archive } = PartialConfig::read(path)?;
        Ok((node, PartialGroups { scaling, dynamodb, archive }.into()))
    }

    pub fn or(self, other: PartialScaling) -> PartialScaling {
        let [own, other] = [self, other].map(PartialGroups::from);
        PartialScaling::from(PartialGroups {
            scaling: own.scaling.or(other.scaling),
            dynamodb: own.dynamodb.or(other.dynamodb),
            archive: own.archive.or(other.archive),
        })
    }

    pub fn complete(self) -> Result<Scaling> {
        let PartialGroups { scaling, dynamodb, archive } = self.into();
        let (dynamodb, archive) = (dynamodb.complete(), archive.complete());
        Ok(Groups { scaling: scaling.complete()?, dynamodb, archive }.into())
    }
}

impl FromArgMatches for PartialScaling {
    fn from_arg_matches(matches: &ArgMatches) -> std::result::Result<Self, clap::Error> {
        PartialGroups::from_arg_matches(matches).map(PartialScaling::from)
    }

    fn update_from_arg_matches(
        &mut self,
        matches: &ArgMatches,
    ) -> std::result::Result<(), clap::Error> {
        *self = PartialScaling::from_arg_matches(matches)?.or(self.clone());
        Ok(())
    }
}

impl Args for PartialScaling {
    fn group_id() -> Option<Id> {
        PartialGroups::group_id()
    }

    fn augment_args(command: Command) -> Command {
        PartialGroups::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        PartialGroups::augment_args_for_update(command)
    }
}

impl Default for Scaling {
    fn default() -> Scaling {
        Groups::default().into()
    }
}

impl Serialize for Scaling {
    fn serialize<S: Serializer>(&self, to: S) -> std::result::Result<S::Ok, S::Error> {
        Groups::from(self.clone()).serialize(to)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_types_keep_their_flags_keys_and_output() {
        let text = "founders = [\"a:1\"]\nbalance = false\nauto-split = false\n\
            tablet-size = \"2MiB\"\nrebuild-after = \"9s\"\nmove-bandwidth = \"1MiB\"\n\
            cpu-limit = 0.5\nprovisioner = \"none\"\ndynamodb-listen = \"127.0.0.1:1\"\n\
            s3-config = \"s3\"\narchive-key = \"key\"\n";
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, format!("rack = 'r'\n{text}")).unwrap();
        let (settings, from_file) = PartialScaling::read_all(file.path()).unwrap();
        assert_eq!(settings.rack.as_deref(), Some("r"));
        assert_eq!(toml::to_string(&from_file.clone().complete().unwrap()).unwrap(), text);

        let flags = ["program", "--balance", "--archive-key", "other"];
        let matches = PartialScaling::augment_args(Command::new("program")).get_matches_from(flags);
        let merged = PartialScaling::from_arg_matches(&matches).unwrap().or(from_file);
        let expected =
            text.replace("balance = false", "balance = true").replace("key\"", "other\"");
        assert_eq!(toml::to_string(&merged.complete().unwrap()).unwrap(), expected);
    }
}
