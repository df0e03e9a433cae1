//! `upgrade status` and `upgrade finalize`.

use crate::command::confirm::confirm;
use serde_json::{Value, json};
use std::fmt;
use treering_cli::base::exit::{Exit, Result};
use treering_cli::base::output;
use treering_cli::base::text::{align_columns, escape};
use treering_cli::connection::Target;
use treering_cli::connection::target::call;
use treering_client::proto::upgrade_admin_client::UpgradeAdminClient;
use treering_client::proto::{FinalizeUpgradeRequest, NodeStatus, StatusResponse};
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::ClusterVersion;
use treering_status::compat::{cluster_version, release, supported_version};

#[derive(clap::Args, Debug)]
pub(crate) struct UpgradeCommand {
    #[command(flatten)]
    target: Target,
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Show the release of each node, the cluster version, and the effects of finalizing
    Status,
    /// Raise the cluster version, which enables new formats and ends the way back
    ///
    /// Every node must be up and run the new release. The command asks for confirmation, requires
    /// the admin permission, and is safe to repeat.
    Finalize {
        /// Do not ask for confirmation. Required without a terminal
        #[arg(long)]
        yes: bool,
    },
}

impl UpgradeCommand {
    pub(crate) async fn run(self) -> Result<()> {
        let UpgradeCommand { target, action } = self;
        let mut upgrade = Upgrade::of(target.status(<_>::default()).await?)?;
        if let Some(Action::Finalize { yes }) = action
            && !upgrade.is_finalized()
        {
            upgrade.check().map_err(|reason| Exit::Failed.with_message(reason))?;
            if !yes {
                upgrade.effects().lines().for_each(output::print_stderr);
                confirm("finalize", "--yes")?;
            }
            let request = FinalizeUpgradeRequest { cluster_version: upgrade.next.number() };
            call!(target, Change, UpgradeAdminClient::new, finalize_upgrade(request))?;
            upgrade = Upgrade::of(target.status(<_>::default()).await?)?;
        }
        target.print(&upgrade.json(), &upgrade)
    }
}

/// The progress of an upgrade.
struct Upgrade {
    current: ClusterVersion,
    /// The version that finalizing would reach.
    next: ClusterVersion,
    nodes: Vec<NodeStatus>,
}

/// Returns the newest version that `node` supports, if that is known.
fn version_of(node: &NodeStatus) -> Option<ClusterVersion> {
    supported_version(node).map(ClusterVersion::nearest)
}

impl Upgrade {
    fn of(status: StatusResponse) -> Result<Upgrade> {
        let newest = status.nodes.iter().filter_map(supported_version).max().unwrap_or(0);
        if newest > ClusterVersion::NEWEST.number() {
            let message = "some nodes run a later release than this command; use their binary";
            return Err(Exit::Failed.with_message(message));
        }
        let current = ClusterVersion::nearest(cluster_version(&status));
        // Until a node has been upgraded, the upgrade is to the release of this command.
        let next = Some(ClusterVersion::nearest(newest)).filter(|it| !it.is_automatic());
        let next = next.unwrap_or(ClusterVersion::NEWEST).max(current);
        Ok(Upgrade { current, next, nodes: status.nodes })
    }

    fn is_finalized(&self) -> bool {
        self.current == self.next
    }

    fn check(&self) -> std::result::Result<(), String> {
        self.next.check_raise(self.nodes.iter().map(|node| (NodeId(node.id), version_of(node))))
    }

    /// Returns the version whose formats an upgraded node writes.
    fn written(&self) -> ClusterVersion {
        self.current.max(ClusterVersion::V3)
    }

    fn effects(&self) -> String {
        let additions = self.next.additions_since(self.written());
        let additions: String = additions.iter().map(|it| format!("  enable   {it}\n")).collect();
        let (next, release) = (self.next, self.written().release());
        format!(
            "Finalizing would raise the cluster version to {next}, and\n{additions}  prevent  \
             nodes from returning to release {release}, or joining with it\n"
        )
    }

    fn json(&self) -> Value {
        let nodes = self.nodes.iter().map(|node| {
            json!({
                "id": node.id,
                "address": node.address,
                "release": release(node),
                "supported_version": version_of(node).map(ClusterVersion::number),
                "stored_version": Some(node.stored_version).filter(|it| *it > 0),
            })
        });
        json!({
            "cluster_version": self.current.number(),
            "next_version": self.next.number(),
            "is_finalized": self.is_finalized(),
            "obstacle": self.check().err().filter(|_| !self.is_finalized()),
            "enables": self.next.additions_since(self.written()),
            "oldest_release": self.written().release(),
            "nodes": Vec::from_iter(nodes),
        })
    }
}

impl fmt::Display for Upgrade {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = if self.is_finalized() { "finalized" } else { "not finalized" };
        writeln!(formatter, "cluster version {}, {state}\n", self.current)?;
        let mut rows = vec![["node", "address", "release", "supports", "state"].map(String::from)];
        for node in &self.nodes {
            let version = version_of(node);
            let state = match version {
                None => "does not respond",
                Some(version) if version < self.next => "needs the upgrade",
                Some(_) if (1..self.current.number()).contains(&node.stored_version) => {
                    "has not stored the cluster version; see `treering status`"
                }
                Some(_) => "upgraded",
            };
            rows.push([
                node.id.to_string(),
                escape(&node.address).to_string(),
                escape(release(node).unwrap_or("unknown")).to_string(),
                version.map_or_else(|| "unknown".to_owned(), |it| format!("version {it}")),
                state.to_owned(),
            ]);
        }
        write!(formatter, "{}", align_columns(&rows))?;
        if self.is_finalized() {
            return Ok(());
        }
        if self.current < self.written() {
            writeln!(formatter, "\nThe cluster reaches version {} by itself.", self.written())?;
        }
        writeln!(formatter, "\n{}", self.effects())?;
        writeln!(
            formatter,
            "{}",
            match self.check() {
                Ok(()) => "All nodes are upgraded. To finish, run `treering upgrade finalize`.",
                Err(_) => "Every node must be up and upgraded first.",
            }
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_client::proto::NodeLoad;

    const NEWEST: u32 = ClusterVersion::NEWEST.number();

    fn upgrade(cluster_version: u32, nodes: &[(&str, u32)]) -> Result<Upgrade> {
        let nodes = (1..).zip(nodes).map(|(id, &(version, supported_version))| NodeStatus {
            id,
            version: version.to_owned(),
            supported_version,
            load: (id > 1).then(NodeLoad::default),
            ..NodeStatus::default()
        });
        Upgrade::of(StatusResponse { cluster_version, nodes: nodes.collect(), ..<_>::default() })
    }

    #[test]
    fn releases_are_recognized_in_the_status_of_an_older_node() {
        let nodes = ["0.1.0", "0.1.0", "0.3.0", "0.4.0", ""].map(|release| (release, 0));
        let json = upgrade(0, &nodes).unwrap().json();
        let releases = json["nodes"].as_array().unwrap().iter().map(|it| it["release"].clone());
        assert_eq!(Value::from_iter(releases), json!(["0.1.0", "0.2.0", "0.3.0", "0.4.0", null]));
        assert!(json["obstacle"].as_str().unwrap().contains("node 1 runs release 0.1.0"));
    }

    #[test]
    fn cluster_without_an_upgraded_node_is_not_finalized() {
        let upgrade = upgrade(3, &[("0.3.0", 0)]).unwrap();
        assert!(!upgrade.is_finalized() && upgrade.check().is_err());
    }

    #[test]
    fn finalized_cluster_has_no_obstacle_while_a_node_is_down() {
        let json = upgrade(NEWEST, &[("0.4.0", NEWEST), ("", 0)]).unwrap().json();
        assert_eq!((&json["is_finalized"], &json["obstacle"]), (&json!(true), &Value::Null));
    }

    #[test]
    fn node_that_has_not_stored_the_version_is_named_even_by_itself() {
        let nodes = [NEWEST, 3].map(|stored_version| NodeStatus {
            supported_version: NEWEST,
            stored_version,
            ..NodeStatus::default()
        });
        let status = StatusResponse { cluster_version: 3, nodes: nodes.into(), ..<_>::default() };
        let upgrade = Upgrade::of(status).unwrap();
        assert!(upgrade.is_finalized());
        assert_eq!(upgrade.to_string().matches("has not stored").count(), 1);
    }

    #[test]
    fn older_command_does_not_describe_a_later_release() {
        assert!(upgrade(NEWEST, &[("9.0.0", NEWEST + 1)]).is_err());
    }
}
