//! The settings for forming, balancing, healing and resizing a cluster.

use super::{check_peer_addresses, parse_bytes, with_unit};
use clap::Args;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use treering_dataplane::base::error::{Error, Result};
use treering_status::duration::parse_seconds;

/// The keys of [`PartialScalingSettings`] in a configuration file.
pub(super) const KEYS: [&str; 8] = [
    "founders",
    "balance",
    "auto-split",
    "tablet-size",
    "rebuild-after",
    "move-bandwidth",
    "cpu-limit",
    "provisioner",
];
/// A shorter delay would not exceed the time that it takes to detect a failure.
const REBUILD_DELAY_S_MIN: u32 = 5;

/// Scaling settings from flags, environment variables or a file, before validation and defaults.
#[derive(Args, Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct PartialScalingSettings {
    /// Peer addresses of the nodes that form a new cluster together, comma-separated and the same
    /// on every node. They start a cluster only if they and the --join addresses all respond, and
    /// none has data; otherwise an empty node joins through them
    #[arg(long, env = "TREERING_FOUNDERS", value_name = "HOST:PORT", value_delimiter = ',')]
    pub(crate) founders: Option<Vec<String>>,
    /// Move tablets away from nodes that are much busier or fuller than their weight warrants. The
    /// value on the metadata leader applies [default: true]
    #[arg(long, env = "TREERING_BALANCE", num_args = 0..=1, default_missing_value = "true")]
    pub(crate) balance: Option<bool>,
    /// Split tablets as the data, the load or the cluster grows. The value on the metadata leader
    /// applies [default: true]
    #[arg(long, env = "TREERING_AUTO_SPLIT", num_args = 0..=1, default_missing_value = "true")]
    pub(crate) auto_split: Option<bool>,
    /// Split the tablets of a keyspace once most of them are larger than this, at least 1MiB. The
    /// value on the metadata leader applies [default: 5GiB]
    #[arg(long, env = "TREERING_TABLET_SIZE", value_name = "SIZE")]
    pub(crate) tablet_size: Option<String>,
    /// Rebuild the replicas of a node on the others once it has been down for this long, such as
    /// 90s, 2h or never. The value on the metadata leader applies [default: 15m]
    #[arg(long, env = "TREERING_REBUILD_AFTER", value_name = "DURATION")]
    pub(crate) rebuild_after: Option<String>,
    /// Maximum bytes per second that this node copies for tablet moves, such as 64MiB. 0 sets no
    /// limit. With auto, moves slow down while the node serves requests [default: auto]
    #[arg(long, env = "TREERING_MOVE_BANDWIDTH", value_name = "SIZE")]
    pub(crate) move_bandwidth: Option<String>,
    /// Number of CPU cores that count as 100% utilization of this node, such as 0.5. It does not
    /// throttle the process [default: the cgroup quota, or else the number of cores]
    #[arg(long, env = "TREERING_CPU_LIMIT", value_name = "CORES")]
    pub(crate) cpu_limit: Option<f64>,
    /// Source of machines for `treering autoscale`: local or local:DIRECTORY (processes on this
    /// machine), kubernetes:NAMESPACE/STATEFULSET, exec:PROGRAM, or none. Use the same value on
    /// every node [default: local]
    #[arg(long, env = "TREERING_PROVISIONER", value_name = "NAME")]
    pub(crate) provisioner: Option<String>,
}

/// The validated scaling settings, with defaults filled in.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub struct ScalingSettings {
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

impl ScalingSettings {
    /// Checks the settings that depend on those of the node.
    pub(super) fn check(&self, settings: &super::Settings) -> Result<()> {
        let client = format!("{}:{}", settings.advertise, settings.listen.port());
        if self.founders.contains(&client) && settings.listen.port() != settings.peer_listen.port()
        {
            let port = settings.peer_listen.port();
            let detail =
                format!("{client} is this node's client port; list peer ports, such as {port}");
            return Err(Error::setting("founders", detail));
        }
        Ok(())
    }
}

impl Default for ScalingSettings {
    fn default() -> ScalingSettings {
        PartialScalingSettings::default().complete().expect("the defaults are valid")
    }
}

impl PartialScalingSettings {
    /// Merges two sets of settings. Values in `self` take precedence over those in `other`.
    pub(crate) fn or(self, other: PartialScalingSettings) -> PartialScalingSettings {
        PartialScalingSettings {
            founders: self.founders.or(other.founders),
            balance: self.balance.or(other.balance),
            auto_split: self.auto_split.or(other.auto_split),
            tablet_size: self.tablet_size.or(other.tablet_size),
            rebuild_after: self.rebuild_after.or(other.rebuild_after),
            move_bandwidth: self.move_bandwidth.or(other.move_bandwidth),
            cpu_limit: self.cpu_limit.or(other.cpu_limit),
            provisioner: self.provisioner.or(other.provisioner),
        }
    }

    /// Validates the settings and fills in defaults.
    pub(crate) fn complete(self) -> Result<ScalingSettings> {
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
        Ok(ScalingSettings {
            founders,
            balance: self.balance.unwrap_or(true),
            auto_split: self.auto_split.unwrap_or(true),
            tablet_size: parse_tablet_size(self.tablet_size.as_deref().unwrap_or("5GiB"))?,
            rebuild_after: parse_rebuild_delay(self.rebuild_after.as_deref().unwrap_or("15m"))?,
            move_bandwidth,
            cpu_limit: self.cpu_limit,
            provisioner,
        })
    }
}
