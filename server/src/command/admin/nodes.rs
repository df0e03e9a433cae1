//! The subcommands of `treering node`.

use super::fetch::{self, POLL_INTERVAL};
use clap::{Subcommand, ValueEnum};
use serde_json::json;
use treering_cli::base::exit::{Exit, Result};
use treering_cli::base::output;
use treering_cli::connection::Target;
use treering_cli::connection::target::{admin_client, call};
use treering_client::proto::{
    ChangeNodeRequest, NodeStatus, RemoveNodeRequest, StatusRequest, StopMovesRequest,
};
use treering_status::availability::stop_obstacles;
use treering_status::space::has_room_to_drain;

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub(crate) enum Switch {
    On,
    Off,
}

#[derive(clap::Args, Debug)]
#[group(skip)]
pub(crate) struct Node {
    #[command(flatten)]
    target: Target,
    /// Node ID, as shown by `treering status`
    id: u64,
}

#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// Set the weight of a node, which determines its share of the data
    ///
    /// Tablets are rebalanced in the background. `treering status` shows the progress.
    #[command(
        name = "weigh",
        visible_alias = "set-weight",
        override_usage = "treering node set-weight [OPTIONS] <ID> <WEIGHT>"
    )]
    SetWeight {
        #[command(flatten)]
        node: Node,
        /// Weight relative to the other nodes, from 0 to 1000000. Nodes start with 100 by default;
        /// 0 drains the node
        weight: u32,
    },
    /// Set the datacenter and rack of a node
    ///
    /// The replicas of a tablet are spread across racks, so this may start rebalancing.
    #[command(
        name = "place",
        visible_alias = "set-location",
        override_usage = "treering node set-location [OPTIONS] <ID>"
    )]
    SetLocation {
        #[command(flatten)]
        node: Node,
        /// New datacenter [default: keep the current one]
        #[arg(long)]
        datacenter: Option<String>,
        /// New rack [default: keep the current one]
        #[arg(long)]
        rack: Option<String>,
    },
    /// Check that stopping a node leaves every tablet and the metadata a majority
    ///
    /// The exit code is 1 if it does not. Only nodes that are up, have started, are not degraded
    /// and receive no raft snapshot count towards a majority. The answer reserves nothing, so stop
    /// one node at a time.
    CanStop {
        #[command(flatten)]
        node: Node,
        /// Wait until the node can stop
        #[arg(long)]
        wait: bool,
    },
    /// Start or end the maintenance of a node
    ///
    /// While a node is in maintenance, no rebuild of its replicas starts, however long it is down.
    /// A rebuild that has already started continues.
    Maintenance {
        #[command(flatten)]
        node: Node,
        /// Whether the node is in maintenance from now on
        mode: Switch,
    },
    /// Move all replicas off a node so that it can be removed
    ///
    /// Sets the node's weight to 0 and returns without waiting. Run `treering status --wait`, and
    /// then `treering node remove`. To cancel a drain, restore the earlier weight with
    /// `treering node set-weight`.
    Drain(Node),
    /// Remove a drained or permanently dead node from the cluster
    Remove {
        #[command(flatten)]
        node: Node,
        /// Remove a permanently dead node without draining it. Its replicas are rebuilt from the
        /// others, and writes that only this node stored are lost. Refused if a raft tablet would
        /// lose its majority
        #[arg(long)]
        dead: bool,
    },
    /// Stop rebalancing until the next change of nodes or replication factor
    ///
    /// Tablets that have not switched to their new replicas keep their current ones. Replicas on
    /// removed nodes are still replaced, and an incomplete change of replication factor is
    /// reverted. Balancing by load is suspended for 1 hour, or until the contacted node restarts.
    #[command(
        name = "stop-moves",
        visible_alias = "stop-rebalancing",
        override_usage = "treering node stop-rebalancing [OPTIONS]"
    )]
    StopRebalancing {
        #[command(flatten)]
        target: Target,
    },
}

impl NodeCommand {
    pub(super) async fn run(self) -> Result<()> {
        match self {
            NodeCommand::SetWeight { node: Node { target, id }, weight: 0 } => {
                drain(&target, id).await?
            }
            NodeCommand::SetWeight { node: Node { target, id }, weight } => {
                let request = ChangeNodeRequest { id, weight: Some(weight), ..Default::default() };
                call!(target, Change, admin_client, change_node(request))?;
            }
            NodeCommand::SetLocation { node: Node { target, id }, datacenter, rack } => {
                let request =
                    ChangeNodeRequest { id, datacenter, rack, ..ChangeNodeRequest::default() };
                call!(target, Change, admin_client, change_node(request))?;
            }
            NodeCommand::CanStop { node: Node { target, id }, wait } => {
                can_stop(&target, id, wait).await?
            }
            NodeCommand::Maintenance { node: Node { target, id }, mode } => {
                let maintenance = Some(mode == Switch::On);
                let request = ChangeNodeRequest { id, maintenance, ..Default::default() };
                if call!(target, Change, admin_client, change_node(request))?.maintenance.is_none()
                {
                    return Err(Exit::Failed.with_message(
                        "the node runs a version without maintenance mode, which also rebuilds no \
                         replicas by itself; upgrade it",
                    ));
                }
            }
            NodeCommand::Drain(Node { target, id }) => {
                drain(&target, id).await?;
                if !target.json {
                    output::print_line(&format!(
                        "draining node {id}; run `treering status` to see the progress"
                    ))?;
                }
            }
            NodeCommand::Remove { node: Node { target, id }, dead } => {
                let request = RemoveNodeRequest { id, is_dead: dead };
                let removed = call!(target, Change, admin_client, remove_node(request))?;
                if removed.was_unreachable && !dead {
                    output::print_stderr(&format!(
                        "removed node {id}, which did not respond; if it held records as a \
                         substitute, those copies are lost"
                    ));
                }
            }
            NodeCommand::StopRebalancing { target } => {
                call!(target, Change, admin_client, stop_moves(StopMovesRequest {}))?;
            }
        }
        Ok(())
    }
}

/// Sets the weight of a node to 0, and warns if its data may not fit on the others.
async fn drain(target: &Target, id: u64) -> Result<()> {
    // Without a status, only the warning is lost.
    let status = target.status(StatusRequest::default()).await.unwrap_or_default();
    let request = ChangeNodeRequest { id, weight: Some(0), ..Default::default() };
    call!(target, Change, admin_client, change_node(request))?;
    let node = status.nodes.iter().find(|it| it.id == id && it.weight > 0);
    if let Some(NodeStatus { weight, .. }) = node.filter(|_| !has_room_to_drain(&status, id)) {
        output::print_stderr(&format!(
            "too few nodes are up and have room for the data of node {id}, so the drain may stall \
             or fill their disks; add a node, or cancel it with \
             `treering node set-weight {id} {weight}`"
        ));
    }
    Ok(())
}

async fn can_stop(target: &Target, id: u64, waits: bool) -> Result<()> {
    let mut is_first_wait = true;
    let obstacles = loop {
        let status = fetch::status(target, StatusRequest::default(), waits).await?;
        if status.nodes.iter().all(|node| node.id != id) {
            let message = format!("node {id} is not in the cluster; see `treering status`");
            return Err(Exit::Failed.with_message(message));
        }
        let obstacles = stop_obstacles(&status, id);
        if obstacles.is_empty() || !waits {
            break obstacles;
        }
        if std::mem::take(&mut is_first_wait) {
            output::print_stderr(&format!("waiting: {}", obstacles.join("; ")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    if target.json {
        output::print_json(&json!({"can_stop": obstacles.is_empty(), "obstacles": obstacles}))?;
    } else if obstacles.is_empty() {
        output::print_line(&format!("node {id} can stop"))?;
    }
    match obstacles.is_empty() {
        true => Ok(()),
        false => {
            Err(Exit::Negative
                .with_message(format!("node {id} cannot stop: {}", obstacles.join("; "))))
        }
    }
}
