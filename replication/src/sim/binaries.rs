//! The binary of each process in a run with [`upgrades`](super::upgrades), and the checks of what
//! the processes store and send.
//!
//! Every process runs the current code. An older binary differs only at its boundary: it reports
//! its own version, drops what it cannot decode, and does not start on a store that it cannot read.

use super::releases::{Body, STATE_PREFIX, mask_heartbeat, version_of_state};
use super::run::{Protocol, Simulation};
use crate::base::ids::{Epoch, NodeId};
use crate::cluster::{ClusterVersion, Feature};
use crate::storage::{Change, ColumnFamily, Span, StoreRequest};
use bytes::Bytes;

/// The binary that is installed on a machine.
#[derive(Clone, Copy, Debug)]
pub(super) struct Binary {
    /// The newest cluster version that it supports.
    pub(super) version: ClusterVersion,
    /// The newest version that the heartbeats of this machine have ever implied.
    reported: ClusterVersion,
    /// The highest cluster version that the process has loaded or adopted.
    reached: ClusterVersion,
}

impl Binary {
    pub(super) fn new(version: ClusterVersion) -> Binary {
        Binary { version, reported: version.min(ClusterVersion::V3), reached: ClusterVersion::V1 }
    }
}

/// Returns whether a node at cluster version `version` rejects the messages of `binary`.
fn is_fenced(binary: ClusterVersion, version: ClusterVersion) -> bool {
    version.allows(Feature::Fencing) && binary < version
}

impl Simulation<'_> {
    pub(super) fn binary_of(&self, node: NodeId) -> ClusterVersion {
        self.machines.get(&node).map_or(ClusterVersion::NEWEST, |it| it.binary.version)
    }

    /// Returns whether the metadata log accepts the proposals of `node`.
    pub(super) fn reaches_log(&self, node: NodeId) -> bool {
        !self.network.cut_from_log.contains(&node)
            && !is_fenced(self.binary_of(node), self.cluster.version())
    }

    /// Returns the version that is required to read the cluster state in the store of `node`.
    pub(super) fn stored_version(&self, node: NodeId) -> ClusterVersion {
        let entries = self.scan_store(node, ColumnFamily::System, &Span::prefix(STATE_PREFIX));
        entries.iter().map(|(_, state)| version_of_state(state)).max().unwrap_or_default()
    }

    /// Lets the binary of a starting node read its store. If a rollback came too late for that, the
    /// operator installs the newest binary again.
    pub(super) fn start_binary(&mut self, node: NodeId) {
        if self.upgrades.is_none() {
            return;
        }
        let (stored, committed) = (self.stored_version(node), self.cluster.version());
        let mut version = self.binary_of(node);
        if version < stored && version >= committed {
            self.report_violation(format!(
                "{node} cannot start release {} at cluster version {committed}, because its store \
                 requires version {stored}",
                version.release()
            ));
        } else if version < stored {
            self.count_upgrade_fault("late rollback refused");
            version = ClusterVersion::NEWEST;
        } else if version < committed {
            self.count_upgrade_fault(match committed.is_automatic() {
                true => "old binary after an automatic raise",
                false => "old binary after finalizing",
            });
        }
        let Some(machine) = self.machines.get_mut(&node) else { return };
        let reported = machine.binary.reported.max(Binary::new(version).reported);
        machine.binary = Binary { version, reported, reached: stored };
    }

    /// Checks a message, and returns it as the binary of `from` sends it. Returns `None` if the
    /// fence of `to` rejects it.
    pub(super) fn send_as_binary(
        &mut self,
        (from, to): (NodeId, NodeId),
        message: Bytes,
    ) -> Option<Bytes> {
        let Some(receiver) = self.machines.get(&to).filter(|_| self.upgrades.is_some()) else {
            return Some(message);
        };
        let (binary, committed) = (self.binary_of(from), self.cluster.version());
        let adopted = receiver.node.as_ref().map(|it| it.node().cluster().version());
        let body = Body::of(&message, self.protocol == Protocol::Raft);
        let required = body.version();
        // A cluster state may be passed on and stored, so its receiver's binary is not enough.
        let reported = match body {
            Body::Control(_) => receiver.binary.reported.min(ClusterVersion::V2),
            _ => receiver.binary.reported,
        };
        if required > committed.max(reported) {
            self.report_violation(format!(
                "at cluster version {committed}, {from} has sent {to} a message that requires \
                 version {required}: {body:?}"
            ));
        }
        if body.is_run_query() && committed < required {
            self.count_upgrade_event("runs queried by heartbeat");
        }
        if required == ClusterVersion::V3 && !matches!(body, Body::Control(_)) {
            let sender = self.machines.get(&from).and_then(|it| it.node.as_ref());
            if from != to && sender.is_some_and(|it| it.node().peers().process(to) == 0) {
                self.count_upgrade_event("features used before a heartbeat");
            }
        }
        if adopted.is_some_and(|adopted| is_fenced(binary, adopted)) {
            self.count_upgrade_event("messages fenced");
            return None;
        }
        Some(mask_heartbeat(message, binary))
    }

    /// Returns a message as the binary of `to` reads it, or `None` if it cannot.
    pub(super) fn receive_as_binary(&mut self, to: NodeId, message: Bytes) -> Option<Bytes> {
        let binary = self.binary_of(to);
        if binary < ClusterVersion::NEWEST
            && binary < Body::of(&message, self.protocol == Protocol::Raft).version()
        {
            self.count_upgrade_event("messages not decoded");
            return None;
        }
        Some(mask_heartbeat(message, binary))
    }

    /// Checks that `request` stores no cluster state that requires an uncommitted version.
    pub(super) fn check_stored_version(&mut self, node: NodeId, request: &StoreRequest) {
        let (Some(_), StoreRequest::Write { changes, .. }) = (&self.upgrades, request) else {
            return;
        };
        let versions = changes.iter().filter_map(|change| match change {
            Change::Put(ColumnFamily::System, key, state) if key.starts_with(STATE_PREFIX) => {
                Some(version_of_state(state))
            }
            _ => None,
        });
        let committed = self.cluster.version();
        if let Some(required) = versions.max().filter(|it| *it > committed) {
            self.report_violation(format!(
                "at cluster version {committed}, {node} has stored a state that requires version \
                 {required}"
            ));
        }
    }

    /// Checks that the cluster version of a process is committed, and has not fallen. Only a power
    /// loss may take a node back, to the version in its store.
    pub(super) fn check_adopted_version(&mut self, node: NodeId) {
        let Some(machine) = self.machines.get_mut(&node) else { return };
        let Some(process) = machine.node.as_ref().filter(|it| it.epoch() > Epoch(0)) else {
            return;
        };
        let (version, committed) = (process.node().cluster().version(), self.cluster.version());
        let previous = std::mem::replace(&mut machine.binary.reached, version);
        if version < previous || version > committed {
            self.report_violation(format!(
                "at cluster version {committed}, {node} has gone from version {previous} to \
                 {version}"
            ));
        }
    }
}
