//! The administration commands: `status`, `compare`, `ring`, `keyspace`, `node`, `checkpoint` and
//! `backup`.
//!
//! Some commands have two names, such as `node weigh` and `node set-weight`. The descriptive name
//! is the preferred one. The older name stays the primary one in clap, because the release
//! compatibility tests find commands by their primary name in `--help`.

pub(crate) mod archive;
pub(crate) mod autoscale;
mod changes;
mod compare;
mod fetch;
mod keyspaces;
mod nodes;
mod tablets;
pub(crate) mod upgrade;

use crate::command::confirm::{confirming_loss, to_verdict};
use crate::command::status::render;
use changes::{RetentionOptions, parse_keep_s};
use clap::Subcommand;
use compare::Comparison;
use fetch::POLL_INTERVAL;
use nodes::NodeCommand;
use serde_json::json;
use treering_cli::backup;
use treering_cli::base::exit::{Exit, Result};
use treering_cli::base::output;
use treering_cli::connection::target::{admin_client, call};
use treering_cli::connection::{Effect, Target};
use treering_cli::options::factor::parse_factor;
use treering_client::proto::{
    CheckpointRequest, CreateKeyspaceRequest, DropKeyspaceRequest, SetFactorRequest, StatusRequest,
};

const SINGLE_REPLICA_WARNING: &str =
    "warning: each entry will have only 1 replica, so losing a node loses its entries";
const NOT_FIXED_WARNING: &str = "warning: the number of tablets is not fixed, because some nodes \
    are down or run version 0.2.0 or earlier; start or upgrade them, and run `treering keyspace \
    set-tablets --fixed`";

/// The administration commands.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show the state of the cluster, its nodes and its keyspaces
    ///
    /// "state" is up, draining, drained, DEGRADED or DOWN. A DEGRADED node has a storage fault, a
    /// slow disk or network, raft replicas without a leader, or a clock skew above 500 ms, which
    /// the line below it describes. "owns" is the node's share of all tablet replicas. "on disk" is
    /// the size of its SST and blob files, without the WAL. "repair age" is the longest time since
    /// anti-entropy repair last found one of its tablets equal on all replicas. "cpu" is the share
    /// of its CPU capacity in use, and "requests/s" counts the reads and writes that it serves as a
    /// replica. Hot tablets and hot keys are listed last.
    Status {
        #[command(flatten)]
        target: Target,
        /// Wait until rebalancing and splits have finished
        #[arg(long)]
        wait: bool,
        /// Show the last 50 events that the node has logged, instead of the nodes and keyspaces
        #[arg(long)]
        events: bool,
    },
    /// Check that the replicas of every quorum keyspace are consistent
    ///
    /// Compares the Merkle roots of the replicas in all keyspaces that use the quorum engine. It
    /// repairs nothing; anti-entropy repair runs continuously in the background. The exit code is 1
    /// if replicas differ or are unreachable. Raft keyspaces have no Merkle trees, and are listed
    /// as not compared.
    Compare {
        #[command(flatten)]
        target: Target,
        /// Wait until rebalancing has finished and all replicas are equal
        #[arg(long)]
        wait: bool,
    },
    /// Show which nodes own each part of the token ring
    Ring {
        #[command(flatten)]
        target: Target,
        /// Keyspace name
        #[arg(long, short, default_value = "default")]
        keyspace: String,
    },
    /// List, create, change and drop keyspaces
    #[command(subcommand)]
    Keyspace(KeyspaceCommand),
    /// Drain, remove and reconfigure nodes
    #[command(subcommand)]
    Node(NodeCommand),
    /// Create a checkpoint of one node's database on its own disk
    ///
    /// The checkpoint is created in `checkpoints/NAME` in the node's data directory, and its path
    /// is printed. It shares files with the database through hard links, so copy it to another disk
    /// to use it as a backup.
    Checkpoint {
        #[command(flatten)]
        target: Target,
        /// Checkpoint name: up to 100 ASCII letters, digits, "-", "_" or ".", not starting with "."
        name: String,
    },
    /// Back up a running cluster, or one of its nodes, to a directory or, with --cluster, a bucket
    ///
    /// With --cluster, the backup holds one compressed copy of every keyspace, with every write
    /// that was acknowledged at QUORUM before it began. It requires the read permission. If it is
    /// interrupted, run the same command again to resume it. All raft keyspaces form one snapshot,
    /// which holds only whole transactions.
    ///
    /// Without --cluster, the backup is a copy of one node's database, and requires the admin
    /// permission. `treering restore` loads both kinds into a running cluster. A single-node
    /// deployment can also start from its node backup, with `treering serve --data DIRECTORY`.
    Backup(backup::Backup),
}

/// The subcommands of `treering keyspace`.
#[derive(Debug, Subcommand)]
pub(crate) enum KeyspaceCommand {
    /// List the keyspaces and their settings
    List {
        #[command(flatten)]
        target: Target,
    },
    /// Create a keyspace
    Create {
        #[command(flatten)]
        target: Target,
        /// Keyspace name: up to 128 bytes, without control characters
        name: String,
        /// Number of replicas, in total (3) or per datacenter (dc1=3,dc2=2) [default: 3, or the
        /// number of nodes if there are fewer]
        #[arg(long = "replication-factor", visible_alias = "factor")]
        factor: Option<String>,
        /// Replication engine: quorum (leaderless, with a consistency level per request), raft
        /// (linearizable, with conditional writes, counters, transactions and watches), or local
        /// (no replication). It cannot be changed later
        #[arg(long, default_value = "quorum")]
        engine: String,
        /// Fixed number of tablets, the units of replication and rebalancing: a power of two up to
        /// 65536 [default: as many as the cluster needs, with automatic splits]
        #[arg(long)]
        tablets: Option<u32>,
        /// Resolve concurrent writes by timestamp and discard the older values, instead of keeping
        /// them as siblings. Not for the raft engine
        #[arg(long)]
        last_writer_wins: bool,
        /// Use sloppy quorums by default: other nodes substitute for unavailable replicas, and
        /// reads can miss acknowledged writes. Only for the quorum engine
        #[arg(long)]
        sloppy: bool,
        /// Retain every change for this long, such as 30m, 24h or 7d, for `treering changes`. Only
        /// for the raft engine [default: off]
        #[arg(long, value_name = "DURATION", value_parser = parse_keep_s)]
        keep_changes: Option<u32>,
        #[command(flatten)]
        retention: RetentionOptions,
    },
    /// Turn the change stream of a raft keyspace on or off, or change its settings
    ///
    /// Once the command has turned it on, all later writes are retained for `treering changes`.
    /// Omitted options keep their current values. "off" deletes the changes and the settings.
    KeepChanges {
        #[command(flatten)]
        target: Target,
        /// Keyspace name
        name: String,
        /// How long to retain each change, such as 30m, 24h or 7d, or "off"
        #[arg(value_name = "DURATION", value_parser = parse_keep_s)]
        keep_changes: u32,
        #[command(flatten)]
        retention: RetentionOptions,
        /// Stop keeping the previous value with each change
        #[arg(long, conflicts_with = "old_values")]
        no_old_values: bool,
    },
    /// Drop a keyspace and delete all its data
    ///
    /// Unless the archive has all its writes, the command warns, and on a terminal it asks.
    Drop {
        #[command(flatten)]
        target: Target,
        /// Keyspace name
        name: String,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Set the replication factor of a keyspace
    ///
    /// Replicas are added or removed in the background. `treering status` shows the progress.
    #[command(
        name = "factor",
        visible_alias = "set-replication-factor",
        override_usage = "treering keyspace set-replication-factor [OPTIONS] <NAME> <FACTOR>"
    )]
    SetReplicationFactor {
        #[command(flatten)]
        target: Target,
        /// Keyspace name
        name: String,
        /// Number of replicas, in total (3) or per datacenter (dc1=3,dc2=2)
        factor: String,
    },
    /// Split the tablets of a keyspace, or turn its automatic splits on or off
    ///
    /// The tablets split in the background, after any moves of the keyspace. `treering status`
    /// shows the progress. The current number cancels pending splits, and a lower one is refused:
    /// tablets cannot merge. Without a flag, the keyspace stays automatic or fixed.
    SetTablets(tablets::SetTablets),
}

impl ClusterCommand {
    /// Runs the command and prints its result.
    pub(crate) async fn run(self) -> Result<()> {
        match self {
            ClusterCommand::Status { target, wait, events } => {
                let request = StatusRequest { at_rest: wait, ..StatusRequest::default() };
                let status = fetch::status(&target, request, wait).await?;
                match target.json {
                    true => output::print_json(&render::json(&status))?,
                    false if events => output::print(render::all_events(&status))?,
                    false => output::print(render::status(&status))?,
                }
            }
            ClusterCommand::Compare { target, wait } => loop {
                let comparison = Comparison::of(&fetch::roots(&target, wait).await?);
                if !wait || comparison.is_equal() {
                    target.print(&comparison.json(), &comparison)?;
                    return match comparison.is_equal() {
                        true => Ok(()),
                        false => Err(Exit::Negative.with_message(
                            "some replicas differ or are unreachable; anti-entropy repair fixes \
                             differences once all nodes are up (use --wait to wait for it)",
                        )),
                    };
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            },
            ClusterCommand::Ring { target, keyspace } => {
                let status = target.status(StatusRequest::default()).await?;
                let keyspace_status = status.keyspaces.iter().find(|it| it.name == keyspace);
                let keyspace_status = keyspace_status.ok_or_else(|| {
                    let names: Vec<&str> = status.keyspaces.iter().map(|it| &it.name[..]).collect();
                    Exit::Failed.with_message(format!(
                        "keyspace {keyspace:?} does not exist; the keyspaces are {names:?}"
                    ))
                })?;
                target.print(
                    &render::keyspace_json(&status, keyspace_status),
                    render::ring(&status, keyspace_status),
                )?;
            }
            ClusterCommand::Keyspace(command) => command.run().await?,
            ClusterCommand::Node(command) => command.run().await?,
            ClusterCommand::Backup(backup) => backup.run().await?,
            ClusterCommand::Checkpoint { target, name } => {
                target.require_one_node("checkpoint")?;
                let checkpoint =
                    call!(target, Change, admin_client, checkpoint(CheckpointRequest { name }))?;
                target.print_line(&json!({"path": checkpoint.path}), &checkpoint.path)?;
            }
        }
        Ok(())
    }
}

impl KeyspaceCommand {
    async fn run(self) -> Result<()> {
        match self {
            KeyspaceCommand::List { target } => {
                let mut status = target.status(StatusRequest::default()).await?;
                status.keyspaces.sort_by(|one, other| one.name.cmp(&other.name));
                match target.json {
                    true => output::print(keyspaces::json_lines(&status))?,
                    false => output::print(keyspaces::table(&status))?,
                }
            }
            KeyspaceCommand::Create {
                target,
                name,
                factor: text,
                engine,
                tablets,
                last_writer_wins,
                sloppy,
                keep_changes,
                retention,
            } => {
                let (replicas, datacenters) =
                    text.as_deref().map(parse_factor).transpose()?.unwrap_or_default();
                let tablets = tablets.unwrap_or(0);
                let request = CreateKeyspaceRequest {
                    name,
                    replicas,
                    datacenters,
                    engine,
                    tablets,
                    last_writer_wins,
                    sloppy,
                    may_split: false,
                };
                let created = match retention.with_duration(keep_changes.unwrap_or(0), false)? {
                    Some(it) => changes::create_keyspace(&target, request, it).await?,
                    None => call!(target, Change, admin_client, create_keyspace(request))?,
                };
                if tablets > 0 && created.splits_automatically {
                    output::print_stderr(NOT_FIXED_WARNING);
                }
            }
            KeyspaceCommand::SetTablets(command) => command.run().await?,
            KeyspaceCommand::KeepChanges {
                target,
                name,
                keep_changes,
                retention,
                no_old_values,
            } => {
                let retention = retention.with_duration(keep_changes, no_old_values)?;
                changes::keep(&target, name, retention, no_old_values).await?;
            }
            KeyspaceCommand::Drop { target, name, yes } => {
                let send = async |channel, request| {
                    to_verdict(admin_client(channel).drop_keyspace(request).await)
                };
                let drop = async |refuse_loss| {
                    let request = DropKeyspaceRequest { name: name.clone(), refuse_loss };
                    target.call(Effect::Change, request, send).await
                };
                confirming_loss("drop", yes, drop).await?;
            }
            KeyspaceCommand::SetReplicationFactor { target, name, factor: text } => {
                let (replicas, datacenters) = parse_factor(&text)?;
                let is_single =
                    datacenters.values().fold(replicas, |a, b| a.saturating_add(*b)) == 1;
                let request = SetFactorRequest { name, replicas, datacenters };
                call!(target, Change, admin_client, set_factor(request))?;
                if is_single {
                    output::print_stderr(SINGLE_REPLICA_WARNING);
                }
            }
        }
        Ok(())
    }
}
