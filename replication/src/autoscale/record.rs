//! The autoscaler's replicated state. Field and variant names are part of the stored JSON format.

use super::config::Config;
use super::view::{Machine, NodeView, View};
use crate::base::ids::NodeId;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The number of events that a [`Record`] keeps.
pub const HISTORY_LENGTH_MAX: usize = 32;
/// Longer event texts are truncated. They can quote a provisioner's output.
const TEXT_CHARS_MAX: usize = 500;

/// The settings, the step in progress and the recent decisions.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Record {
    /// Incremented by every [`Update`]. The leader rejects an update of an older revision.
    pub revision: u64,
    /// The operator's settings.
    pub config: Config,
    /// The step in progress.
    pub step: Option<Step>,
    /// The latest events, oldest first.
    pub history: Vec<Event>,
    /// Every node up to this ID is known to understand updates, even while it is down.
    pub last_checked_node: u64,
    /// The dead members for which a replacement was requested, and is not due again.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub replaced: Vec<NodeId>,
}

/// A decision, a change of the settings, or the outcome of a step.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Event {
    /// The leader's wall-clock time, in milliseconds since 1970.
    pub time_ms: u64,
    /// One of `configured`, `grow`, `shrink`, `dry-run`, `blocked`, `progress`, `done`,
    /// `cancelled` and `failed`.
    pub kind: String,
    /// The explanation, with its numbers.
    pub text: String,
}

/// A change of the node count that is in progress.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Step {
    /// How far the step has come.
    pub phase: Phase,
    /// The machines that the step adds or removes, oldest first.
    pub members: Vec<Member>,
}

/// The phase of a [`Step`].
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Phase {
    /// Machines are being added. Their nodes join with weight 0, so that no replica moves twice.
    Provision {
        /// The number of machines to add.
        count: usize,
        /// The highest node ID when the step began.
        last_node: u64,
    },
    /// The members have weight 0, and their tablets are moving to the other nodes.
    Drain {
        /// The total demand when the step began, in thousandths of a node's capacity.
        demand_permille: u64,
        /// The total request rate when the step began.
        requests_per_s: u64,
    },
    /// Tablets are moving to new nodes, or back after a cancelled drain.
    Rebalance,
    /// The members hold no data. Newest first, each node is removed and its machine released.
    Release,
}

/// A machine that a [`Step`] adds or removes.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Member {
    /// The machine.
    pub machine: Machine,
    /// Its node, if that was a data node when the step began.
    pub node: Option<NodeId>,
    /// The weight that the node asked to join with, or had before the drain.
    pub weight: u32,
}

/// One entry of the metadata log: a new record, and weights that change atomically with it.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Update {
    /// The whole record, so that applying an update never depends on earlier ones.
    pub record: Record,
    /// The new weights of nodes.
    pub weights: Vec<(NodeId, u32)>,
    /// Whether these nodes are new. The weights then complete their joins.
    pub completes_joins: bool,
}

impl Member {
    pub(super) fn find<'a>(&self, view: &'a View) -> Option<&'a NodeView> {
        match self.node {
            Some(id) => view.node(id),
            None => view.node_on(&self.machine),
        }
    }
}

impl Record {
    /// Returns an update that changes nothing but the revision.
    pub fn update(&self) -> Update {
        let record = Record { revision: self.revision + 1, ..self.clone() };
        Update { record, weights: Vec::new(), completes_joins: false }
    }

    /// Returns the record for a recovered cluster. The survivor's copy may be outdated, so a step
    /// that could release a machine is abandoned: that machine may have received data since.
    pub fn recovered(&self, time_ms: u64) -> Record {
        let can_release =
            |step: &&Step| matches!(step.phase, Phase::Provision { .. } | Phase::Release);
        let Some(step) = self.step.as_ref().filter(can_release) else { return self.clone() };
        let text = format!(
            "a recovery ended the step; give weights to the nodes of {}, or release the machines",
            machine_names(&step.members)
        );
        Record { step: None, ..self.update().with_event(time_ms, "cancelled", &text).record }
    }
}

impl Update {
    /// Appends an event to the history, and drops the oldest one if the history is full.
    pub fn with_event(mut self, time_ms: u64, kind: &str, text: &str) -> Update {
        let history = &mut self.record.history;
        let text = text.chars().take(TEXT_CHARS_MAX).collect();
        history.push(Event { time_ms, kind: kind.to_owned(), text });
        history.drain(..history.len().saturating_sub(HISTORY_LENGTH_MAX));
        self
    }

    /// Replaces the step. A step that has nothing left to release is finished.
    pub(super) fn with_step(mut self, phase: Phase, members: &[Member]) -> Update {
        let is_finished = phase == Phase::Release && members.is_empty();
        self.record.step = (!is_finished).then(|| Step { phase, members: members.to_vec() });
        self
    }
}

/// Lists the machines of `members`, abbreviating a long list.
pub(super) fn machine_names(members: &[Member]) -> String {
    match members {
        [] => "no machine".to_owned(),
        [first, _, _, _, .., last] => {
            format!("{} to {} ({} machines)", first.machine.name, last.machine.name, members.len())
        }
        _ => Vec::from_iter(members.iter().map(|member| &member.machine.name[..])).join(", "),
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = machine_names(&self.members);
        match self.phase {
            Phase::Provision { count, .. } => {
                write!(f, "adding {}; requested {names} so far", super::counted(count, "node"))
            }
            Phase::Drain { .. } => write!(f, "draining {names}"),
            Phase::Rebalance => write!(f, "moving tablets to {names}"),
            Phase::Release => write!(f, "releasing {names}"),
        }
    }
}
