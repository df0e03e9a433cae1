//! The list of the client commands.

use super::{admin, node_backups};
use clap::Subcommand;
use treering_cli::base::exit::Result;
use treering_cli::{interchange, kv, restore};

/// The commands that act on a running cluster.
#[derive(Debug, Subcommand)]
pub(super) enum ClientCommand {
    #[command(flatten)]
    Kv(kv::KvCommand),
    #[command(flatten)]
    Cluster(admin::ClusterCommand),
    /// Add and remove nodes automatically as the load changes
    ///
    /// Without a command, shows the status. The metadata leader runs the autoscaler, and gets
    /// machines from the provisioner in its own settings (`treering serve --provisioner`). Changes
    /// require the admin permission.
    Autoscale(admin::autoscale::AutoscaleCommand),
    /// Back up the cluster continuously to a bucket or a shared directory
    ///
    /// Without a command, shows the status. `treering restore --at` restores a raft keyspace to any
    /// time in its window, and a quorum keyspace to one of its scheduled backups. Keyspaces with
    /// the local engine are not archived. Starting and stopping require the admin permission.
    Archive(admin::archive::ArchiveCommand),
    /// Show or finalize a rolling upgrade
    ///
    /// Without a command, shows the status. Upgraded nodes keep to the formats of the cluster
    /// version, so they can return to their previous release until the upgrade is finalized.
    Upgrade(admin::upgrade::UpgradeCommand),
    #[command(flatten)]
    Restore(restore::RestoreCommand),
    #[command(flatten)]
    Interchange(interchange::InterchangeCommand),
}

impl ClientCommand {
    /// Runs the command and prints its result.
    pub(super) async fn run(self) -> Result<()> {
        match self {
            ClientCommand::Kv(command) => Box::pin(command.run()).await,
            ClientCommand::Cluster(command) => Box::pin(command.run()).await,
            ClientCommand::Autoscale(command) => Box::pin(command.run()).await,
            ClientCommand::Archive(command) => Box::pin(command.run()).await,
            ClientCommand::Upgrade(command) => Box::pin(command.run()).await,
            ClientCommand::Restore(command) => Box::pin(command.run(node_backups::open)).await,
            ClientCommand::Interchange(command) => Box::pin(command.run()).await,
        }
    }
}
