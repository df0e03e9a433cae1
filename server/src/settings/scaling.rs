//! The settings for forming, balancing, healing and resizing a cluster, for the DynamoDB port and
//! for the archive.
//!
//! They share the flags, the environment and the configuration file with [`super::Settings`], but
//! are separate types, because programs construct that one field by field.

use super::{PartialSettings, check_peer_addresses, parse_bytes, with_unit};
use clap::Args;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use treering_dataplane::base::error::{Error, Result};
use treering_status::duration::parse_seconds;

/// The keys of [`PartialScaling`] in a configuration file.
const KEYS: [&str; 11] = [
    "founders",
    "balance",
    "auto-split",
    "tablet-size",
    "rebuild-after",
    "move-bandwidth",
    "cpu-limit",
    "provisioner",
    "dynamodb-listen",
    "s3-config",
    "archive-key",
];
/// A shorter delay would not exceed the time that it takes to detect a failure.
const REBUILD_DELAY_S_MIN: u32 = 5;

/// Scaling settings from flags, environment variables or a file, before validation and defaults.
#[derive(Args, Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
#[non_exhaustive]
pub struct PartialScaling {
    /// Peer addresses of the nodes that form a new cluster together, comma-separated and the same
    /// on every node. They start a cluster only if they and the --join addresses all respond, and
    /// none has data; otherwise an empty node joins through them
    #[arg(long, env = "TREERING_FOUNDERS", value_name = "HOST:PORT", value_delimiter = ',')]
    pub founders: Option<Vec<String>>,
    /// Move tablets away from nodes that are much busier or fuller than their weight warrants. The
    /// value on the metadata leader applies [default: true]
    #[arg(long, env = "TREERING_BALANCE", num_args = 0..=1, default_missing_value = "true")]
    pub balance: Option<bool>,
    /// Split tablets as the data, the load or the cluster grows. The value on the metadata leader
    /// applies [default: true]
    #[arg(long, env = "TREERING_AUTO_SPLIT", num_args = 0..=1, default_missing_value = "true")]
    pub auto_split: Option<bool>,
    /// Split the tablets of a keyspace once most of them are larger than this, at least 1MiB. The
    /// value on the metadata leader applies [default: 5GiB]
    #[arg(long, env = "TREERING_TABLET_SIZE", value_name = "SIZE")]
    pub tablet_size: Option<String>,
    /// Rebuild the replicas of a node on the others once it has been down for this long, such as
    /// 90s, 2h or never. The value on the metadata leader applies [default: 15m]
    #[arg(long, env = "TREERING_REBUILD_AFTER", value_name = "DURATION")]
    pub rebuild_after: Option<String>,
    /// Maximum bytes per second that this node copies for tablet moves, such as 64MiB. 0 sets no
    /// limit. With auto, moves slow down while the node serves requests [default: auto]
    #[arg(long, env = "TREERING_MOVE_BANDWIDTH", value_name = "SIZE")]
    pub move_bandwidth: Option<String>,
    /// Number of CPU cores that count as 100% utilization of this node, such as 0.5. It does not
    /// throttle the process [default: the cgroup quota, or else the number of cores]
    #[arg(long, env = "TREERING_CPU_LIMIT", value_name = "CORES")]
    pub cpu_limit: Option<f64>,
    /// Source of machines for `treering autoscale`: local or local:DIRECTORY (processes on this
    /// machine), kubernetes:NAMESPACE/STATEFULSET, exec:PROGRAM, or none. Use the same value on
    /// every node [default: local]
    #[arg(long, env = "TREERING_PROVISIONER", value_name = "NAME")]
    pub provisioner: Option<String>,
    /// Address to listen on for the DynamoDB API, such as 127.0.0.1:8000. It uses the TLS settings
    /// of the client port, and the access keys in --tokens [default: none]
    #[arg(long, env = "TREERING_DYNAMODB_LISTEN", value_name = "IP:PORT")]
    pub dynamodb_listen: Option<SocketAddr>,
    /// TOML file with the S3 endpoint and credentials for `treering archive`. Changes take effect
    /// without a restart [default: the AWS environment variables]
    #[arg(long, env = "TREERING_S3_CONFIG", value_name = "FILE")]
    pub s3_config: Option<PathBuf>,
    /// File with 64 hexadecimal digits that encrypt the archive. Use the same key on every node,
    /// and keep a copy elsewhere: a restore requires it [default: no encryption]
    #[arg(long, env = "TREERING_ARCHIVE_KEY", value_name = "FILE")]
    pub archive_key: Option<PathBuf>,
}

/// The validated scaling settings, with defaults filled in.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub struct Scaling {
    /// The peer addresses of the nodes that form a new cluster together.
    pub founders: Vec<String>,
    /// Whether this node balances tablets by load while it is the metadata leader.
    pub balance: bool,
    /// Whether this node starts splits while it is the metadata leader.
    pub auto_split: bool,
    /// The size in bytes above which tablets split.
    #[serde(serialize_with = "with_unit")]
    pub tablet_size: u64,
    /// How long a node must be down before its replicas are rebuilt, or `None` for never.
    #[serde(serialize_with = "serialize_delay")]
    pub rebuild_after: Option<Duration>,
    /// The limit on the bytes per second that this node copies for tablet moves.
    pub move_bandwidth: MoveBandwidth,
    /// The number of cores that count as 100% utilization, or `None` to detect it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_limit: Option<f64>,
    /// The source of machines for the autoscaler.
    pub provisioner: String,
    /// The address to listen on for the DynamoDB API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dynamodb_listen: Option<SocketAddr>,
    /// The file with the S3 endpoint and credentials, or `None` to use the environment.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub s3_config: Option<PathBuf>,
    /// The file with the key that encrypts the archive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archive_key: Option<PathBuf>,
    /// The `treering` binary that the local provisioner starts. Only the command line sets it,
    /// because a program that embeds a node would not understand the arguments.
    #[serde(skip)]
    pub(crate) program: Option<PathBuf>,
}

/// The limit on the bytes per second that a node copies for tablet moves.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum MoveBandwidth {
    /// Moves slow down while the node serves requests.
    Auto,
    /// A fixed number of bytes per second. 0 sets no limit.
    Fixed(u64),
}

impl Serialize for MoveBandwidth {
    fn serialize<S: serde::Serializer>(&self, to: S) -> std::result::Result<S::Ok, S::Error> {
        match self {
            MoveBandwidth::Auto => to.serialize_str("auto"),
            MoveBandwidth::Fixed(bytes) => with_unit(bytes, to),
        }
    }
}

fn serialize_delay<S: serde::Serializer>(
    delay: &Option<Duration>,
    to: S,
) -> std::result::Result<S::Ok, S::Error> {
    match delay.map(|delay| delay.as_secs()) {
        None => to.serialize_str("never"),
        Some(seconds) if seconds % 60 == 0 => to.collect_str(&format_args!("{}m", seconds / 60)),
        Some(seconds) => to.collect_str(&format_args!("{seconds}s")),
    }
}

fn parse_rebuild_delay(text: &str) -> Result<Option<Duration>> {
    let detail = match parse_seconds(text) {
        _ if text == "never" => return Ok(None),
        Ok(seconds @ REBUILD_DELAY_S_MIN..) => {
            return Ok(Some(Duration::from_secs(seconds.into())));
        }
        Ok(_) => format!("{text} is too short; use at least {REBUILD_DELAY_S_MIN}s, or never"),
        Err(advice) => format!("invalid duration {text:?}; {advice}, or use never"),
    };
    Err(Error::setting("rebuild-after", detail))
}

fn parse_tablet_size(text: &str) -> Result<u64> {
    parse_bytes(text).filter(|bytes| *bytes >= 1 << 20).ok_or_else(|| {
        Error::setting("tablet-size", format!("invalid size {text:?}; use at least 1MiB"))
    })
}

impl Scaling {
    /// Checks the settings that depend on those of the node.
    pub(crate) fn check(&self, settings: &super::Settings) -> Result<()> {
        let client = format!("{}:{}", settings.advertise, settings.listen.port());
        if self.founders.contains(&client) && settings.listen.port() != settings.peer_listen.port()
        {
            let port = settings.peer_listen.port();
            let detail =
                format!("{client} is this node's client port; list peer ports, such as {port}");
            return Err(Error::setting("founders", detail));
        }
        self.check_dynamodb(settings)
    }

    pub(crate) fn check_dynamodb(&self, settings: &super::Settings) -> Result<()> {
        let Some(address) = self.dynamodb_listen else { return Ok(()) };
        let is_secured = super::is_secured(settings.tls.as_ref(), settings.tokens.is_some());
        let detail = if !cfg!(feature = "dynamodb") {
            "this program was built without the cargo feature `dynamodb`".to_owned()
        } else if address.port() == 0 || [settings.listen, settings.peer_listen].contains(&address)
        {
            format!("cannot use {address}; choose a port of its own, such as 8000")
        } else if !address.ip().is_loopback() && !settings.insecure && !is_secured {
            format!("listening on {address} {}", super::EXPOSED)
        } else {
            return Ok(());
        };
        Err(Error::setting("dynamodb-listen", detail))
    }
}

impl Default for Scaling {
    fn default() -> Scaling {
        PartialScaling::default().complete().expect("the defaults are valid")
    }
}

impl PartialScaling {
    /// Reads all settings from a TOML file.
    pub fn read_all(path: &Path) -> Result<(PartialSettings, PartialScaling)> {
        treering_dataplane::base::toml_file::parse_split(
            path,
            &treering_dataplane::net::dial::read(path)?,
            &KEYS,
        )
    }

    /// Merges two sets of settings. Values in `self` take precedence over those in `other`.
    pub fn or(self, other: PartialScaling) -> PartialScaling {
        PartialScaling {
            founders: self.founders.or(other.founders),
            balance: self.balance.or(other.balance),
            auto_split: self.auto_split.or(other.auto_split),
            tablet_size: self.tablet_size.or(other.tablet_size),
            rebuild_after: self.rebuild_after.or(other.rebuild_after),
            move_bandwidth: self.move_bandwidth.or(other.move_bandwidth),
            cpu_limit: self.cpu_limit.or(other.cpu_limit),
            provisioner: self.provisioner.or(other.provisioner),
            dynamodb_listen: self.dynamodb_listen.or(other.dynamodb_listen),
            s3_config: self.s3_config.or(other.s3_config),
            archive_key: self.archive_key.or(other.archive_key),
        }
    }

    /// Validates the settings and fills in defaults.
    pub fn complete(self) -> Result<Scaling> {
        let move_bandwidth = match self.move_bandwidth.as_deref() {
            None | Some("auto") => MoveBandwidth::Auto,
            Some(text) => MoveBandwidth::Fixed(
                parse_bytes(text).filter(|bytes| !(1..64 << 10).contains(bytes)).ok_or_else(
                    || {
                        let detail =
                            format!("invalid size {text:?}; use auto, 0 or at least 64KiB");
                        Error::setting("move-bandwidth", detail)
                    },
                )?,
            ),
        };
        if let Some(cores) = self.cpu_limit.filter(|cores| !(0.001..=1e6).contains(cores)) {
            let detail = format!("{cores} is out of range; use 0.001 to 1000000 cores");
            return Err(Error::setting("cpu-limit", detail));
        }
        let provisioner = self.provisioner.unwrap_or_else(|| "local".to_owned());
        let is_known = match provisioner.split_once(':') {
            Some(("local" | "kubernetes" | "exec", argument)) => !argument.is_empty(),
            _ => provisioner == "local" || provisioner == "none",
        };
        if !is_known {
            let detail = format!(
                "{provisioner:?} is not a provisioner; use local, local:DIRECTORY, \
                 kubernetes:NAMESPACE/STATEFULSET, exec:PROGRAM or none"
            );
            return Err(Error::setting("provisioner", detail));
        }
        let founders = check_peer_addresses("founders", &self.founders.unwrap_or_default())?;
        if let Some(index) = (1..founders.len()).find(|it| founders[..*it].contains(&founders[*it]))
        {
            let detail = format!("{:?} is listed twice; list each node once", founders[index]);
            return Err(Error::setting("founders", detail));
        }
        Ok(Scaling {
            founders,
            balance: self.balance.unwrap_or(true),
            auto_split: self.auto_split.unwrap_or(true),
            tablet_size: parse_tablet_size(self.tablet_size.as_deref().unwrap_or("5GiB"))?,
            rebuild_after: parse_rebuild_delay(self.rebuild_after.as_deref().unwrap_or("15m"))?,
            move_bandwidth,
            cpu_limit: self.cpu_limit,
            provisioner,
            dynamodb_listen: self.dynamodb_listen,
            s3_config: self.s3_config,
            archive_key: self.archive_key,
            program: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_of(text: &str) -> String {
        let parsed = treering_dataplane::base::toml_file::parse_split(
            Path::new("f"),
            text.as_bytes(),
            &KEYS,
        );
        let checked = parsed.and_then(|(settings, scaling): (PartialSettings, PartialScaling)| {
            scaling.complete()?.check(&settings.complete()?)
        });
        checked.unwrap_err().to_string()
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
