//! The operator's settings for the autoscaler.

use crate::placement::NODE_COUNT_MAX;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The longest delay or timeout: 7 days.
const DELAY_S_MAX: u32 = 7 * 24 * 3600;

/// Whether the autoscaler acts on its decisions.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub enum Mode {
    /// It makes no decisions.
    #[default]
    Off,
    /// It records its decisions, and changes nothing.
    DryRun,
    /// It adds and removes nodes.
    On,
}

/// The settings of the autoscaler. The field names are part of the stored JSON format.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Config {
    /// Whether the autoscaler acts.
    pub mode: Mode,
    /// The fewest data nodes. The replication factors also limit the count.
    pub min_nodes: u32,
    /// The most data nodes, or 0 if the operator has not chosen a maximum yet.
    pub max_nodes: u32,
    /// The mean CPU utilization to aim for.
    pub target_percent: u32,
    /// How long the load must be too high before the cluster grows.
    pub grow_delay_s: u32,
    /// How long the load must be low before the cluster shrinks.
    pub shrink_delay_s: u32,
    /// How long the node of a new machine may take to join.
    pub join_timeout_s: u32,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            mode: Mode::Off,
            min_nodes: 1,
            max_nodes: 0,
            target_percent: 60,
            grow_delay_s: 120,
            shrink_delay_s: 900,
            join_timeout_s: 600,
        }
    }
}

/// New values for some of the fields of a [`Config`].
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
#[non_exhaustive]
pub struct ConfigChange {
    /// See [`Config::mode`].
    pub mode: Option<Mode>,
    /// See [`Config::min_nodes`].
    pub min_nodes: Option<u32>,
    /// See [`Config::max_nodes`].
    pub max_nodes: Option<u32>,
    /// See [`Config::target_percent`].
    pub target_percent: Option<u32>,
    /// See [`Config::grow_delay_s`].
    pub grow_delay_s: Option<u32>,
    /// See [`Config::shrink_delay_s`].
    pub shrink_delay_s: Option<u32>,
    /// See [`Config::join_timeout_s`].
    pub join_timeout_s: Option<u32>,
}

impl Config {
    /// Returns these settings with `change` applied, for a cluster whose highest replication factor
    /// is `replica_count`.
    ///
    /// # Errors
    /// A message for the operator if a value is out of range or contradicts another.
    pub fn changed(&self, change: &ConfigChange, replica_count: u32) -> Result<Config, String> {
        let pick = |name: &str, new: Option<u32>, old, [low, high]: [u32; 2], unit: &str| match new
        {
            Some(value) if !(low..=high).contains(&value) => Err(format!(
                "the {name} of {value}{unit} is out of range; use {low} to {high}{unit}"
            )),
            _ => Ok(new.unwrap_or(old)),
        };
        let nodes = |name, new, old| pick(name, new, old, [1, NODE_COUNT_MAX as u32], " nodes");
        let delay = |name, new, old| pick(name, new, old, [1, DELAY_S_MAX], " s");
        let target = pick("target", change.target_percent, self.target_percent, [10, 90], "%");
        let config = Config {
            mode: change.mode.unwrap_or(self.mode),
            min_nodes: nodes("minimum", change.min_nodes, self.min_nodes)?,
            max_nodes: nodes("maximum", change.max_nodes, self.max_nodes)?,
            target_percent: target?,
            grow_delay_s: delay("grow delay", change.grow_delay_s, self.grow_delay_s)?,
            shrink_delay_s: delay("shrink delay", change.shrink_delay_s, self.shrink_delay_s)?,
            join_timeout_s: delay("join timeout", change.join_timeout_s, self.join_timeout_s)?,
        };
        let Config { min_nodes: min, max_nodes: max, .. } = config;
        if max == 0 && config.mode != Mode::Off {
            return Err("the autoscaler requires a maximum node count; set one with --max".into());
        }
        if max != 0 && min > max {
            return Err(format!(
                "the minimum of {min} nodes exceeds the maximum of {max}; change --min or --max"
            ));
        }
        if change.max_nodes.is_some() && max < replica_count {
            return Err(format!(
                "a maximum of {max} is below the replication factor of {replica_count}; raise --max"
            ));
        }
        Ok(config)
    }

    /// Returns the target utilization as a fraction.
    pub(super) fn target(&self) -> f64 {
        f64::from(self.target_percent) / 100.0
    }
}

impl fmt::Display for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.mode {
            Mode::Off => f.write_str("off")?,
            Mode::DryRun => f.write_str("dry run")?,
            Mode::On => f.write_str("on")?,
        }
        match self.max_nodes {
            0 => write!(f, ", minimum {}, no maximum yet", self.min_nodes)?,
            max => write!(f, ", {} to {max} nodes", self.min_nodes)?,
        }
        write!(
            f,
            ", target {}%, grow delay {} s, shrink delay {} s, join timeout {} s",
            self.target_percent, self.grow_delay_s, self.shrink_delay_s, self.join_timeout_s
        )
    }
}
