//! Creates the services of a node, serves them on its ports, and makes the node ready.

use super::archive::Archiver;
use super::node::Node;
use super::prepared::Prepared;
use super::{RunState, cannot_spawn, console, corruption, credentials, readiness, routes};
use crate::node::backup::streamer::BackupStreamer;
use crate::node::monitoring::metrics::Metrics;
use crate::service::{AdminService, AutoscaleService, KvService, PeerService};
use std::sync::Arc;
use tokio::signal::unix::Signal;
use tokio::sync::watch;
use tonic_health::server::HealthReporter;
use treering_autoscaler::{Activity, Autoscaler, provisioner};
use treering_console::Console;
use treering_dataplane::base::error::Result;
use treering_dataplane::net::accept::accept;
use treering_dataplane::net::tokens::Tokens;
use treering_dataplane::threads::Threads;

/// The services of a node that accepts connections.
pub(super) struct Services {
    pub(super) admin: AdminService,
    pub(super) metrics: Arc<Metrics>,
    pub(super) archiver: Archiver,
    pub(super) health: HealthReporter,
    pub(super) threads: Threads,
    /// True makes the threads close their connections.
    pub(super) is_closing: watch::Sender<bool>,
    autoscaler: Arc<Autoscaler>,
    console: Arc<Console>,
}

impl Services {
    /// Serves both ports on `threads`. The node is not ready until [`Services::set_ready`].
    pub(super) async fn start(
        node: &Node,
        prepared: Prepared,
        mut threads: Threads,
    ) -> Result<Services> {
        let Node { supervisor, meta, driver, identity, .. } = node;
        let Prepared { client_listener, peer_listener, tokens, targets, .. } = prepared;
        let metrics = Metrics::new(Arc::clone(driver), meta.clone(), node.clock);
        let metrics = Arc::new(metrics.with_tasks(supervisor));
        let (kv, admin) = (kv_service(node, &tokens, &metrics), admin_service(node, &tokens));
        let (autoscaler, autoscale) = autoscaler(node, &tokens, prepared.provisioner);
        let (id, cluster) = (identity.node, identity.cluster);
        let peer =
            PeerService::new(Arc::clone(driver), meta.clone(), id, cluster, node.incarnation);
        let console = Arc::new(console::create(&node.config.node, &admin, &autoscale, &metrics));
        let archiver = Archiver::spawn(supervisor, &admin, targets).map_err(cannot_spawn)?;
        metrics.report_uploads_of(&archiver.worker);
        let (health, routes) = routes::services(
            kv,
            admin.clone(),
            autoscale,
            peer,
            &archiver,
            &console,
            Arc::clone(&metrics),
        )?;
        readiness::set_ready(&health, false).await;
        meta.observations().is_starting = true;

        let is_closing = watch::Sender::new(false);
        threads.serve(&routes, &node.certificates, driver.admission(), &is_closing.subscribe())?;
        supervisor.spawn("accept-clients", accept(client_listener, threads.client_senders.clone()));
        supervisor.spawn("accept-peers", accept(peer_listener, threads.peer_senders.clone()));
        spawn_credential_tasks(node, tokens, prepared.hangup);
        spawn_corruption_check(node, admin.clone());
        Ok(Services { admin, metrics, archiver, health, threads, is_closing, autoscaler, console })
    }

    /// Reports the node as ready, and spawns the tasks that require that.
    pub(super) async fn set_ready(&self, node: &Node) {
        let Node { supervisor: tasks, meta, driver, watchdog, .. } = node;
        readiness::set_ready(&self.health, true).await;
        let (health, driver) = (self.health.clone(), Arc::clone(driver));
        let readiness = readiness::maintain(health, meta.clone(), driver, watchdog.clone());
        let (autoscaler, console) = (Arc::clone(&self.autoscaler), Arc::clone(&self.console));
        tasks.spawn_while_serving("readiness", readiness);
        tasks.spawn_while_serving("autoscaler", async move { autoscaler.run().await });
        tasks.spawn_while_serving("console", async move { console.run().await });
    }
}

fn kv_service(node: &Node, tokens: &Option<Arc<Tokens>>, metrics: &Metrics) -> KvService {
    KvService::with_parts(
        Arc::clone(&node.driver),
        Arc::clone(&node.state_sync.names),
        node.clock,
        tokens.clone(),
        Arc::clone(&metrics.calls),
        node.identity.cluster,
    )
}

fn admin_service(node: &Node, tokens: &Option<Arc<Tokens>>) -> AdminService {
    let checkpoints = node.config.node.data.join("checkpoints");
    AdminService {
        driver: Arc::clone(&node.driver),
        meta: node.meta.clone(),
        dialer: node.config.node.dialer(),
        clock: node.clock,
        node: node.identity.node,
        mover: BackupStreamer::new(&checkpoints),
        checkpoints,
        moves: Arc::clone(&node.rebalance_progress),
        tokens: tokens.clone(),
        is_for_nodes: false,
    }
}

fn autoscaler(
    node: &Node,
    tokens: &Option<Arc<Tokens>>,
    open_provisioner: provisioner::Prepared,
) -> (Arc<Autoscaler>, AutoscaleService) {
    let autoscaler = Autoscaler {
        meta: node.meta.clone(),
        driver: Arc::clone(&node.driver),
        clock: node.clock,
        provisioner: open_provisioner(&node.meta),
        activity: watch::Sender::new(Activity::default()),
    };
    let service = AutoscaleService {
        node: node.identity.node,
        meta: node.meta.clone(),
        provisioner: node.config.scaling.provisioner.clone(),
        activity: autoscaler.activity.subscribe(),
        tokens: tokens.clone(),
        is_for_nodes: false,
    };
    (Arc::new(autoscaler), service)
}

fn spawn_credential_tasks(node: &Node, tokens: Option<Arc<Tokens>>, hangup: Signal) {
    let Node { supervisor: tasks, certificates, meta, .. } = node;
    let reloading = credentials::reload(hangup, certificates.clone(), tokens, meta.clone());
    tasks.spawn_while_serving("credentials", reloading);
    tasks.spawn_while_serving("tls-failures", credentials::log_failures(certificates.clone()));
}

fn spawn_corruption_check(node: &Node, admin: AdminService) {
    let (data, run_state) = (node.config.node.data.clone(), node.run_state.clone());
    node.supervisor.spawn_while_serving("corruption-check", async move {
        let cause = corruption::wait_until_beyond_repair(&admin, &data).await;
        run_state.send_replace(RunState::Corrupt(cause));
        // The shutdown follows, and cancels this task.
        std::future::pending::<()>().await;
    });
}
