//! Batches a node's progress reports on tablet migrations, so that one log entry and one fsync
//! cover the migrations of all keyspaces.

use std::collections::BTreeMap;
use tokio::sync::mpsc;
use treering_replication::base::ids::{KeyspaceId, NodeId, TabletId};
use treering_replication::cluster::{Cluster, Command};

/// Maximum number of commands in one batch. They encode to about 80 KB of JSON.
const COMMAND_COUNT_MAX: usize = 1024;

/// Waits for commands and returns those that are queued. Returns `None` when the queue is closed.
pub(crate) async fn receive(queue: &mut mpsc::Receiver<Command>) -> Option<Vec<Command>> {
    let mut commands = Vec::new();
    (queue.recv_many(&mut commands, COMMAND_COUNT_MAX).await > 0).then_some(commands)
}

/// Drops the reports that `cluster` already reflects, and keeps the newest of the rest for each
/// subject: a tablet that a node has copied, or the epoch that a node has adopted.
pub(crate) fn coalesce(reports: Vec<Command>, cluster: &Cluster) -> Vec<Command> {
    let mut newest: BTreeMap<(NodeId, Option<(KeyspaceId, TabletId)>), Command> = BTreeMap::new();
    for report in reports.into_iter().filter(|report| !cluster.is_redundant(report)) {
        let subject = match report {
            Command::Copied { keyspace, tablet, node, .. } => (node, Some((keyspace, tablet))),
            Command::Adopted { node, .. } => (node, None),
            _ => unreachable!("{report:?} is not a report"),
        };
        newest.insert(subject, report);
    }
    newest.into_values().collect()
}
