//! Connects the crate `treering-dynamodb` to this node.
//!
//! | module | purpose |
//! | --- | --- |
//! | `host` | Gives the gateway access to the keyspaces, through the in-flight window. |
//! | `archive` | Gives it access to their past states. |

mod archive;
mod host;

use super::node::Node;
use super::services::Services;
use super::startup::reject_clients;
use crate::settings::DynamoDbSettings;
use archive::NodeArchive;
use host::NodeHost;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use treering_dataplane::base::error::{Error, Result};
use treering_dataplane::base::supervisor::Supervisor;
use treering_dataplane::dynamodb::{Endpoint, spawn_server};
use treering_dataplane::net::accept::{self, SocketSender};
use treering_dynamodb::Gateway;

/// How long in-flight requests may take to finish during shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The DynamoDB API of a node. Without a port, it still does its share of the maintenance.
#[derive(Default)]
pub(super) struct DynamoDb {
    /// The listener and the maintenance.
    tasks: JoinSet<()>,
    /// Passes the serving threads to the listener.
    threads: Option<oneshot::Sender<Vec<SocketSender>>>,
    /// Each connection holds a receiver.
    is_stopping: watch::Sender<bool>,
}

impl DynamoDb {
    /// Binds the port, if one is set. It serves nothing until [`DynamoDb::start`].
    pub(super) async fn bind(
        settings: &DynamoDbSettings,
        supervisor: &Supervisor,
    ) -> Result<DynamoDb> {
        let mut dynamodb = DynamoDb::default();
        let Some(address) = settings.listen else { return Ok(dynamodb) };
        let listener = TcpListener::bind(address).await.map_err(|error| {
            Error::Refused(format!(
                "cannot listen on {address}: {error}; choose another --dynamodb-listen"
            ))
        })?;
        let (sender, threads) = oneshot::channel();
        dynamodb.threads = Some(sender);
        dynamodb.tasks.spawn(supervisor.supervise("accept-dynamodb", async move {
            let threads = tokio::select! {
                Ok(threads) = threads => threads,
                never = reject_clients(&listener) => match never {},
            };
            accept::accept(listener, threads).await;
        }));
        Ok(dynamodb)
    }

    /// Starts to serve and to maintain tables. The node must be ready.
    pub(super) fn start(&mut self, node: &Node, services: &Services) {
        let Node { supervisor, runtimes, .. } = node;
        let Services { admin, metrics, archiver, .. } = services;
        let (settings, certificates) = (&node.config.node, &node.certificates[0]);
        let memory_bytes = admin.driver.admission().plan.table_restore_bytes;
        let (host, runtime) = (Arc::clone(&archiver.host), archiver.runtime.clone());
        let archive = NodeArchive::new(host, runtime, settings.data.clone(), memory_bytes);
        let host = NodeHost::new(admin, &node.state_sync.names, archive, supervisor);
        let gateway = Arc::new(Gateway::new(Arc::new(host)));
        metrics.tables.report_those_of(&gateway);
        if let Some(threads) = self.threads.take() {
            let checks_host =
                admin.tokens.is_none() && settings.tls.is_none() && !settings.insecure;
            let endpoint = Arc::new(Endpoint {
                admission: Arc::clone(admin.driver.admission()),
                gateway: Arc::clone(&gateway),
                tokens: admin.tokens.clone(),
                metrics: Arc::clone(&metrics.calls),
                checked_host: checks_host.then(|| settings.advertise.clone()),
            });
            let senders = runtimes.iter().map(|runtime| {
                let _context = runtime.enter();
                let is_stopping = self.is_stopping.subscribe();
                spawn_server(Arc::clone(&endpoint), certificates.clone(), is_stopping)
            });
            // The listener's task waits for them until `stop`.
            let _ = threads.send(senders.collect());
        }
        // An index build must not delay the metadata group, which runs on the current thread.
        let runtime = runtimes.last().expect("a node has a serving thread");
        let maintenance = async move { gateway.maintain().await };
        self.tasks.spawn_on(supervisor.supervise(host::MAINTENANCE, maintenance), runtime);
    }

    /// Closes the port, and waits for the requests in flight. A request has several steps, so the
    /// driver must accept new work until then.
    pub(super) async fn stop(mut self) {
        self.is_stopping.send_replace(true);
        let stopping = async {
            self.tasks.shutdown().await;
            self.is_stopping.closed().await;
        };
        // The remaining connections end with their threads.
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, stopping).await;
    }
}
