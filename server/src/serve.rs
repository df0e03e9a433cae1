//! Runs a node: opens the database, establishes the node's identity, starts the metadata group, the
//! replication layer and the gRPC services, and shuts them down in order.
//!
//! | module | step |
//! | --- | --- |
//! | `prepared` | Checks the settings and binds the ports. |
//! | `startup` | Opens the database, and establishes the identity. |
//! | `node` | Starts the metadata group and the replication layer. |
//! | `tasks` | Spawns the background tasks. |
//! | `services` | Serves the ports, and makes the node ready. |
//! | `shutdown` | Waits for a reason to stop, and stops everything in order. |

mod archive;
mod autoscaler;
mod console;
mod control;
mod corruption;
mod credentials;
#[cfg(feature = "dynamodb")]
mod dynamodb;
mod node;
mod prepared;
mod readiness;
mod registration;
mod rejoin_files;
mod routes;
mod services;
mod shutdown;
mod startup;
mod state_sync;
mod tasks;

use crate::node::identity::Identity;
use crate::settings::{Config, Settings};
use node::Node;
use prepared::Prepared;
use services::Services;
use shutdown::RunState;
use std::convert::Infallible;
use std::pin::pin;
use treering_dataplane::base::error::{Error, Result};
use treering_dataplane::base::supervisor::Supervisor;

#[doc(hidden)]
pub use crate::compat::scaling::serve_with;

/// Runs a node until `stop` resolves, then drains in-flight requests and closes the database. Calls
/// `started` once the node is ready to serve clients.
///
/// # Errors
/// Fails if the node cannot start or is removed from the cluster, or if its metadata log or one of
/// its background tasks fails. A failed start can safely be retried, and [`Error::Corrupt`] asks
/// for a restart.
pub async fn serve(
    settings: Settings,
    stop: impl Future<Output = ()>,
    started: impl FnOnce(&Settings, Identity),
) -> Result<()> {
    serve_config(Config::new(settings), stop, started).await
}

/// Like [`serve`], with the settings for scaling, the DynamoDB API and the archive.
pub async fn serve_config(
    config: Config,
    stop: impl Future<Output = ()>,
    started: impl FnOnce(&Settings, Identity),
) -> Result<()> {
    let (supervisor, mut stop) = (Supervisor::default(), pin!(stop));
    let _tasks = supervisor.cancel_on_drop();
    let prepared = Prepared::new(&config).await?;
    #[cfg(feature = "dynamodb")]
    let mut dynamodb = dynamodb::DynamoDb::bind(&config.dynamodb, &supervisor).await?;
    let member = tokio::select! {
        member = prepared.identify(&config) => member?,
        // A node may wait for its seeds indefinitely.
        () = &mut stop => return Ok(()),
    };
    let (node, threads) = Node::start(config, supervisor, &prepared, member).await?;
    tasks::spawn_for_node(&node);
    let services = Services::start(&node, prepared, threads).await?;
    let serving = async {
        node.catch_up().await?;
        services.archiver.start();
        #[cfg(feature = "dynamodb")]
        dynamodb.start(&node, &services);
        services.set_ready(&node).await;
        started(&node.config.node, node.identity);
        std::future::pending::<Result<Infallible>>().await
    };
    let mut startup_error = None;
    tokio::select! {
        // A node with a failed task must not become ready.
        biased;
        () = shutdown::wait_for_cause(&node, stop) => {}
        Err(error) = serving => startup_error = Some(error),
    }
    let begun = shutdown::begin(&node, &services, startup_error).await;
    #[cfg(feature = "dynamodb")]
    dynamodb.stop().await;
    shutdown::finish(node, services, begun).await
}

fn cannot_spawn(error: std::io::Error) -> Error {
    Error::Refused(format!("cannot spawn a thread: {error}"))
}
