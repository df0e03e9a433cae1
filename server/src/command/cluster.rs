//! What operators say: `status`, `compare`, `ring`, `keyspace`, `node`, `checkpoint`, `backup`.

use super::compare::Compared;
use super::exit::{Exit, Result};
use super::target::{Effect, Target, failure};
use super::{backup, draw, keyspaces, output};
use crate::base::error::Error;
use crate::base::wire::v1::admin_client::AdminClient;
use crate::base::wire::v1::{
    BackupRequest, ChangeNodeRequest, CheckpointRequest, CreateKeyspaceRequest,
    DropKeyspaceRequest, RemoveNodeRequest, SetFactorRequest, StatusRequest, StatusResponse,
    StopMovesRequest,
};
use clap::Subcommand;
use indicatif::HumanBytes;
use serde_json::json;
use std::collections::HashMap;
use std::path::PathBuf;
use std::time::Duration;
use tonic::transport::Channel;

/// Between two looks at replicas that differ.
const COMPARE_PAUSE: Duration = Duration::from_millis(500);

/// Calls of operators.
#[derive(Debug, Subcommand)]
pub(super) enum ClusterCall {
    /// Show the nodes, how they are, and what is on the move
    ///
    /// "owns" is the node's share of all tablet replicas. "on disk" is the size of its SSTs,
    /// without memtables and the WAL. "repair age" is the longest time since anti-entropy last
    /// found one of its tablets equal on all replicas. A DEGRADED node has a storage fault or a
    /// wrong clock, which the line below it describes.
    Status {
        #[command(flatten)]
        target: Target,
        /// Wait until no tablet is on the move
        #[arg(long)]
        wait: bool,
    },
    /// Compare the replicas of every tablet by the roots of their Merkle trees; fails if some differ
    Compare {
        #[command(flatten)]
        target: Target,
        /// Wait until all are equal
        #[arg(long)]
        wait: bool,
    },
    /// Show who holds which part of the ring
    Ring {
        #[command(flatten)]
        target: Target,
        /// Keyspace
        #[arg(long, short, default_value = "default")]
        keyspace: String,
    },
    /// List, create, change and drop keyspaces
    #[command(subcommand)]
    Keyspace(KeyspaceCall),
    /// Re-weigh, drain and remove nodes
    #[command(subcommand)]
    Node(NodeCall),
    /// Copy the database of one node by hard links, into `checkpoints` of its data directory
    Checkpoint {
        #[command(flatten)]
        target: Target,
        /// Name of the copy
        name: String,
    },
    /// Copy the database of the node that is asked to this machine, while it serves
    ///
    /// A node that is alone goes on from the copy: `treering serve --data DIRECTORY`. A node of a cluster refuses to: replace it.
    Backup {
        #[command(flatten)]
        target: Target,
        /// Where to; it must not be there yet, and appears when the copy is whole and on the device
        directory: PathBuf,
    },
}

/// Calls about keyspaces.
#[derive(Debug, Subcommand)]
pub(super) enum KeyspaceCall {
    /// List the keyspaces and their settings
    List {
        #[command(flatten)]
        target: Target,
    },
    /// Make a keyspace
    Create {
        #[command(flatten)]
        target: Target,
        /// Its name
        name: String,
        /// Replicas: a number, or one for each datacenter as in dc1=3,dc2=2 [default: 3, or as many as there are nodes]
        #[arg(long)]
        factor: Option<String>,
        /// Replication engine
        #[arg(long, default_value = "quorum")]
        engine: String,
        /// Pieces that the ring is cut into, a power of two
        #[arg(long, default_value_t = 256)]
        tablets: u32,
        /// Keep only the latest of concurrent writes; the others are lost
        #[arg(long)]
        last_writer_wins: bool,
    },
    /// Drop a keyspace with all its data
    Drop {
        #[command(flatten)]
        target: Target,
        /// Its name
        name: String,
    },
    /// Give a keyspace another number of replicas
    Factor {
        #[command(flatten)]
        target: Target,
        /// Its name
        name: String,
        /// Replicas: a number, or one for each datacenter as in dc1=3,dc2=2
        factor: String,
    },
}

/// Calls about nodes.
#[derive(Debug, Subcommand)]
pub(super) enum NodeCall {
    /// Change how much a node should hold beside the others
    Weigh {
        #[command(flatten)]
        target: Target,
        /// Its id
        id: u64,
        /// The new weight
        weight: u32,
    },
    /// Say where a node stands: replicas of a tablet go to different racks
    Place {
        #[command(flatten)]
        target: Target,
        /// Its id
        id: u64,
        /// The datacenter; left out: as it is
        #[arg(long)]
        datacenter: Option<String>,
        /// The rack; left out: as it is
        #[arg(long)]
        rack: Option<String>,
    },
    /// Move everything away from a node, so that it can be removed
    Drain {
        #[command(flatten)]
        target: Target,
        /// Its id
        id: u64,
    },
    /// Remove a drained node from the cluster
    Remove {
        #[command(flatten)]
        target: Target,
        /// Its id
        id: u64,
        /// It is gone for good: the others copy what it held from each other
        #[arg(long)]
        dead: bool,
    },
    /// Let tablets that have not switched yet stay where they are
    StopMoves {
        #[command(flatten)]
        target: Target,
    },
}

fn client(channel: Channel) -> AdminClient<Channel> {
    AdminClient::new(channel).max_decoding_message_size(crate::base::wire::MESSAGE_BYTES_MAX)
}

async fn status(target: &Target, at_rest: bool, with_roots: bool) -> Result<StatusResponse> {
    let request = StatusRequest { is_local: false, at_rest, with_roots };
    let send = async |channel, request| client(channel).status(request).await;
    Ok(target.call(Effect::Read, request, send).await?.into_inner())
}

/// `3`, or `dc1=3,dc2=2`.
fn factor(text: &str) -> Result<(u32, HashMap<String, u32>)> {
    if let Ok(replicas) = text.parse() {
        return Ok((replicas, HashMap::new()));
    }
    let each = text.split(',').map(|part| {
        let (name, count) = part.split_once('=')?;
        Some((name.trim().to_owned(), count.trim().parse().ok()?))
    });
    let each: Option<HashMap<String, u32>> = each.collect();
    let detail =
        || format!("{text:?} given; a number, or one for each datacenter as in dc1=3,dc2=2");
    Ok((0, each.ok_or_else(|| Error::setting("factor", detail()))?))
}

/// Calls a method of the admin service that must not be sent twice, and returns its response.
macro_rules! call {
    ($target:expr, $method:ident, $message:expr) => {{
        let send = async |channel, request| client(channel).$method(request).await;
        $target.call(Effect::Change, $message, send).await?.into_inner()
    }};
}

impl ClusterCall {
    /// Does it and prints what came of it.
    pub(super) async fn run(self) -> Result<()> {
        match self {
            ClusterCall::Status { target, wait } => {
                let status = status(&target, wait, false).await?;
                match target.json {
                    true => output::print_json(&draw::json(&status))?,
                    false => output::print(draw::status(&status))?,
                }
            }
            ClusterCall::Compare { target, wait } => loop {
                let compared = Compared::of(&status(&target, wait, true).await?);
                if !wait || compared.is_equal() {
                    match target.json {
                        true => output::print_json(&compared.json())?,
                        false => output::print(&compared)?,
                    }
                    return match compared.is_equal() {
                        true => Ok(()),
                        false => Err(Exit::Negative.with(
                            "some replicas differ or are silent: anti-entropy makes them equal, unless a node is away; --wait waits for it",
                        )),
                    };
                }
                tokio::time::sleep(COMPARE_PAUSE).await;
            },
            ClusterCall::Ring { target, keyspace } => {
                let status = status(&target, false, false).await?;
                let found = status.keyspaces.iter().find(|it| it.name == keyspace);
                let found = found.ok_or_else(|| {
                    let names: Vec<&str> = status.keyspaces.iter().map(|it| &it.name[..]).collect();
                    Exit::Failed.with(format!("there is no keyspace {keyspace:?}, only {names:?}"))
                })?;
                match target.json {
                    true => output::print_json(&draw::keyspace_json(found))?,
                    false => output::print(draw::ring(&status, found))?,
                }
            }
            ClusterCall::Keyspace(call) => call.run().await?,
            ClusterCall::Node(call) => call.run().await?,
            ClusterCall::Backup { target, directory } => {
                target.require_one_node("backup")?;
                let mut copy = backup::Copy::begin(&directory, !target.json)?;
                let mut pieces = call!(target, backup, BackupRequest {});
                while let Some(piece) =
                    pieces.message().await.map_err(|it| failure(&it, Effect::Read))?
                {
                    // However long the device takes, this thread goes on answering the node's pings.
                    let adding =
                        tokio::task::spawn_blocking(move || copy.add(&piece).map(|()| copy));
                    copy = adding.await.map_err(|error| Error::Refused(error.to_string()))??;
                }
                let (bytes, path) = (copy.finish()?, directory.display().to_string());
                match target.json {
                    true => output::print_json(&json!({"path": path, "bytes": bytes}))?,
                    false => output::print_line(&format!("{path}: {}", HumanBytes(bytes)))?,
                }
            }
            ClusterCall::Checkpoint { target, name } => {
                target.require_one_node("checkpoint")?;
                let made = call!(target, checkpoint, CheckpointRequest { name });
                match target.json {
                    true => output::print_json(&json!({"path": made.path}))?,
                    false => output::print_line(&made.path)?,
                }
            }
        }
        Ok(())
    }
}

impl KeyspaceCall {
    async fn run(self) -> Result<()> {
        match self {
            KeyspaceCall::List { target } => {
                let mut list = status(&target, false, false).await?.keyspaces;
                list.sort_by(|one, other| one.name.cmp(&other.name));
                match target.json {
                    true => output::print(keyspaces::json_lines(&list))?,
                    false => output::print(keyspaces::table(&list))?,
                }
            }
            KeyspaceCall::Create {
                target,
                name,
                factor: text,
                engine,
                tablets,
                last_writer_wins,
            } => {
                let (replicas, datacenters) =
                    text.as_deref().map(factor).transpose()?.unwrap_or_default();
                let request = CreateKeyspaceRequest {
                    name,
                    replicas,
                    datacenters,
                    engine,
                    tablets,
                    last_writer_wins,
                };
                call!(target, create_keyspace, request);
            }
            KeyspaceCall::Drop { target, name } => {
                call!(target, drop_keyspace, DropKeyspaceRequest { name });
            }
            KeyspaceCall::Factor { target, name, factor: text } => {
                let (replicas, datacenters) = factor(&text)?;
                call!(target, set_factor, SetFactorRequest { name, replicas, datacenters });
            }
        }
        Ok(())
    }
}

impl NodeCall {
    async fn run(self) -> Result<()> {
        match self {
            NodeCall::Weigh { target, id, weight } => {
                let request = ChangeNodeRequest { id, weight: Some(weight), ..Default::default() };
                call!(target, change_node, request);
            }
            NodeCall::Place { target, id, datacenter, rack } => {
                let request =
                    ChangeNodeRequest { id, datacenter, rack, ..ChangeNodeRequest::default() };
                call!(target, change_node, request);
            }
            NodeCall::Drain { target, id } => {
                let request = ChangeNodeRequest { id, weight: Some(0), ..Default::default() };
                call!(target, change_node, request);
                if !target.json {
                    output::print_line(&format!(
                        "everything moves away from node {id}: `treering status` shows how far it is"
                    ))?;
                }
            }
            NodeCall::Remove { target, id, dead } => {
                call!(target, remove_node, RemoveNodeRequest { id, is_dead: dead });
            }
            NodeCall::StopMoves { target } => {
                call!(target, stop_moves, StopMovesRequest {});
            }
        }
        Ok(())
    }
}
