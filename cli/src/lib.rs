//! The client commands of the `treering` program, which `treering-server` builds.
//!
//! The API of this crate serves only that program. It is unstable, and may change in any release.
//! Doc comments on the clap types are the text of `--help`.
//!
//! Rust compiles an `async fn` in the crate that awaits it, and the release build does not optimize
//! `treering-server`. A loop over entries therefore returns a boxed future, which is compiled here.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`base`] | Exit codes, output, escaping and limits. |
//! | `options` | The flags that several commands share. |
//! | [`connection`] | Reaches the nodes through the failover of `treering-client`. |
//! | `kv` | `get`, `put`, `scan` and the other commands on entries. |
//! | [`status`] | Diagnoses and renders the status of a cluster. |
//! | `backup`, [`restore`] | Write and load backups. |
//! | `interchange` | `export` and `import`. |
//! | `admin` | The commands on nodes, keyspaces, the autoscaler and the archive. |
//! | [`manual`] | Shell completions and man pages. |

mod admin;
mod backup;
pub mod base;
pub mod connection;
mod interchange;
mod kv;
pub mod manual;
mod options;
pub mod restore;
pub mod status;

/// Gives the fuzz targets access to the readers and writers of files.
#[cfg(feature = "fuzz")]
#[doc(hidden)]
pub mod fuzz {
    pub use crate::backup::fuzz::{encode_entries, read_data_file, reencode_manifest};
    pub use crate::interchange::fuzz::{ImportFlags, Imported, export, import};
}

use base::exit::Result;
use clap::Subcommand;
use restore::OpenNodeBackups;

/// The commands that act on a running cluster.
#[derive(Debug, Subcommand)]
#[non_exhaustive]
#[allow(private_interfaces, missing_docs, reason = "only clap constructs the variants")]
pub enum ClientCommand {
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
    #[command(flatten)]
    Restore(restore::RestoreCommand),
    #[command(flatten)]
    Interchange(interchange::InterchangeCommand),
}

impl ClientCommand {
    /// Runs the command and prints its result. Only a restore calls `open_node_backups`.
    pub async fn run(self, open_node_backups: OpenNodeBackups) -> Result<()> {
        match self {
            ClientCommand::Kv(command) => Box::pin(command.run()).await,
            ClientCommand::Cluster(command) => Box::pin(command.run()).await,
            ClientCommand::Autoscale(command) => Box::pin(command.run()).await,
            ClientCommand::Archive(command) => Box::pin(command.run()).await,
            ClientCommand::Restore(command) => Box::pin(command.run(open_node_backups)).await,
            ClientCommand::Interchange(command) => Box::pin(command.run()).await,
        }
    }
}
