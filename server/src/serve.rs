//! Runs a node: opens the database, establishes the node's identity, starts the metadata group, the
//! replication layer and the gRPC services, and shuts them down in order.

mod control;
mod readiness;
mod routes;
mod startup;
mod state_sync;
mod threads;

use crate::admission::{Admission, MemoryPlan};
use crate::autoscale::{Activity, Autoscaler, provisioner};
use crate::base::clock::Clock;
use crate::base::error::{Error, Result};
use crate::console::Console;
use crate::driver::Driver;
use crate::meta::{Address, Change, Meta, MetaState};
use crate::net::accept;
use crate::net::links::Links;
use crate::net::tls::{Callers, Certificates};
use crate::net::tokens::Tokens;
use crate::node::backup::streamer::BackupStreamer;
use crate::node::balancing::rebalance_progress::RebalanceProgress;
use crate::node::identity::{self, Identity};
use crate::node::keyspace_names::KeyspaceNames;
use crate::node::membership::peer_discovery::{Eviction, PeerDiscovery};
use crate::node::monitoring::metrics::Metrics;
use crate::node::watchdog::Watchdog;
use crate::service::{AdminService, AutoscaleService, KvService, PeerService};
use crate::settings::{Scaling, Settings};
use state_sync::StateSync;
use std::convert::Infallible;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use threads::Threads;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use treering_replication::base::ids::NodeId;
use treering_replication::node::Node;
use treering_replication::storage::{LsmStore, record_options};

/// How long in-flight requests may take to finish during shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between reloads of the TLS certificates and the token file.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// A joining node logs a warning if it has not received the cluster metadata after this long.
const METADATA_WARNING_DELAY: Duration = Duration::from_secs(20);

/// Runs a node until `stop` resolves, then drains in-flight requests and closes the database. Calls
/// `started` once the node is ready to serve clients.
///
/// # Errors
/// Fails if the node cannot start, is removed from the cluster, or its metadata log fails. A failed
/// start can safely be retried.
pub async fn serve(
    settings: Settings,
    stop: impl Future<Output = ()>,
    started: impl FnOnce(&Settings, Identity),
) -> Result<()> {
    serve_with(settings, Scaling::default(), stop, started).await
}

/// Like [`serve`], with explicit scaling settings.
pub async fn serve_with(
    settings: Settings,
    scaling: Scaling,
    stop: impl Future<Output = ()>,
    started: impl FnOnce(&Settings, Identity),
) -> Result<()> {
    let clock = Clock::start();
    let mut stop = std::pin::pin!(stop);
    // Install the handler first, because SIGHUP terminates the process by default.
    let hangup = signal(SignalKind::hangup())
        .map_err(|error| Error::Refused(format!("cannot install the SIGHUP handler: {error}")))?;
    let open_provisioner = provisioner::prepare(&settings, &scaling)?;
    // Bind the ports before opening the database, so that a port conflict changes nothing on disk.
    let client_listener = accept::listen(settings.listen).await?;
    let peer_listener = accept::listen(settings.peer_listen).await?;
    let certificates = load_certificates(&settings)?;
    let tokens = settings.tokens.as_deref().map(Tokens::load).transpose()?.map(Arc::new);
    let dialer = settings.dialer();
    let advertised = |port| format!("{}:{port}", settings.advertise);
    let [peer, client] = [settings.peer_listen, settings.listen]
        .map(|socket_address| advertised(socket_address.port()));
    // `moves` is the version of the address, which `identify` sets.
    let mut address = Address { peer, client, moves: 0 };
    // The incarnation identifies this run of the process.
    let incarnation = identity::random_id()?;
    let peer_port = (&peer_listener, &certificates[1]);
    let identifying =
        startup::open_and_identify(&settings, &scaling, &mut address, peer_port, clock);
    let (db, identity) = tokio::select! {
        identified = identifying => identified?,
        // A node may wait for its seeds indefinitely.
        () = &mut stop => return Ok(()),
        never = startup::reject_clients(&client_listener) => match never {},
    };
    let meta = Meta::start_at(
        &db,
        identity.node,
        identity.cluster,
        address.peer.clone(),
        dialer.clone(),
        clock,
    )
    .await
    .map_err(Error::Refused)?;
    // The first `Hello` then tells the peers that every earlier copy of the directory is stale.
    meta.save_marks().await;
    if identity.is_founder && meta.state().addresses.len() <= 1 {
        identity::check_cluster(identity, &settings, &dialer).await?;
    }
    meta.learn_address(identity.node, address.clone());
    let seeds = [&settings.join[..], &scaling.founders].concat();
    let own_address = address.peer.clone();
    let node = identity.node;
    let discovery =
        PeerDiscovery { meta: meta.clone(), dialer: dialer.clone(), seeds, own: own_address, node };
    let mut threads = Threads::start(settings.threads)?;
    let runtimes = threads.runtimes.clone();
    let admission = Admission::new(MemoryPlan::new(settings.memory), clock);
    let links = Links::new(identity.node, identity.cluster, dialer.clone(), runtimes[0].clone());
    let links = links.with_runtimes(&runtimes);
    let fence = Arc::clone(meta.fence());
    let links = Arc::new(links.with_plan(&admission.plan).with_stamp(move || fence.stamp()));
    let mut node = Node::with_engines(identity.node, incarnation, crate::node::engines::create);
    node.limit_substitute_space(crate::node::resources::substitute_space::limit_bytes(
        &settings.data,
    )?);
    let store = Arc::new(LsmStore::new(db.clone(), record_options()));
    let cannot_spawn = |error| Error::Refused(format!("cannot spawn a thread: {error}"));
    let (driver, proposals) = Driver::start_with(node, store, links.clone(), admission, &runtimes)
        .map_err(cannot_spawn)?;
    let watchdog = Watchdog::start(meta.clone(), &driver).map_err(cannot_spawn)?;
    let names = Arc::new(KeyspaceNames::new_closed(meta.watch()));
    let (run_state, mut run_state_receiver) = watch::channel(RunState::Serving);
    let eviction_sender = run_state.clone();
    let state_sync = StateSync {
        node: identity.node,
        meta: meta.clone(),
        driver: Arc::clone(&driver),
        links,
        names: Arc::clone(&names),
    };
    tokio::spawn(state_sync.clone().run(run_state));
    let rebalance_progress = Arc::new(RebalanceProgress::default());
    tokio::spawn(track_rebalancing(meta.watch(), Arc::clone(&rebalance_progress), clock));
    tokio::spawn(meta.clone().propose_all(proposals));
    tokio::spawn(meta.clone().maintain_voters());
    crate::node::balancing::balancer::spawn(&meta, &driver, &settings, &scaling);
    tokio::spawn(crate::node::monitoring::events::log_events(
        meta.clone(),
        Arc::clone(&driver),
        clock,
    ));

    let metrics = Arc::new(Metrics::new(Arc::clone(&driver), meta.clone(), clock));
    let kv = KvService::new(
        Arc::clone(&driver),
        names,
        clock,
        tokens.clone(),
        Arc::clone(&metrics),
        identity.cluster,
    );
    let (activity, activity_receiver) = watch::channel(Activity::default());
    let autoscaler = Autoscaler {
        meta: meta.clone(),
        driver: Arc::clone(&driver),
        dialer: dialer.clone(),
        clock,
        provisioner: open_provisioner(&meta),
        activity,
    };
    let autoscale = AutoscaleService {
        node: identity.node,
        meta: meta.clone(),
        dialer: dialer.clone(),
        provisioner: scaling.provisioner.clone(),
        activity: activity_receiver,
        tokens: tokens.clone(),
        is_for_nodes: false,
    };
    let checkpoints = settings.data.join("checkpoints");
    let admin = AdminService {
        driver: Arc::clone(&driver),
        meta: meta.clone(),
        dialer,
        clock,
        node: identity.node,
        mover: BackupStreamer::new(&checkpoints),
        checkpoints,
        moves: rebalance_progress,
        tokens: tokens.clone(),
        is_for_nodes: false,
    };
    let peer = PeerService::new(
        Arc::clone(&driver),
        meta.clone(),
        identity.node,
        identity.cluster,
        incarnation,
    );
    let console = Console::new(&settings, &admin, &autoscale, Arc::clone(&metrics));
    let (health, services) =
        routes::services(kv, admin, autoscale, peer, &console, metrics, tokens.clone())?;
    readiness::set_ready(&health, false).await;

    let (shutdown_sender, shutdown) = watch::channel(false);
    threads.serve(&services, &certificates, driver.admission(), &shutdown)?;
    tokio::spawn(accept::accept(client_listener, threads.client_senders.clone()));
    tokio::spawn(accept::accept(peer_listener, threads.peer_senders.clone()));
    let startup = async {
        let newest_epoch = discovery.poll_peers().await?;
        let background_discovery = discovery.clone();
        tokio::spawn(async move {
            let eviction = background_discovery.run_until_evicted().await;
            let _ = eviction_sender.send(RunState::Evicted(eviction));
        });
        bootstrap_or_register(&meta, identity, &settings, &address).await?;
        state_sync.catch_up(&discovery, newest_epoch).await?;
        driver.wait_for_cluster_time().await;
        readiness::set_ready(&health, true).await;
        started(&settings, identity);
        Ok::<Infallible, Error>(tokio::select! {
            never = autoscaler.run() => never,
            never = console.run() => never,
            never = readiness::maintain(&health, &meta, &driver) => never,
        })
    };
    let mut startup_error = None;
    tokio::select! {
        () = stop => tracing::info!(
            "shutting down: handing over leaderships, then rejecting new requests and waiting up \
             to {} s for those in flight", DRAIN_TIMEOUT.as_secs()),
        _ = run_state_receiver.wait_for(|run_state| *run_state != RunState::Serving) => {}
        Err(error) = startup => startup_error = Some(error),
        () = meta.maintain_marks() => {}
        () = reload(hangup, certificates, tokens) => {}
    }
    let run_state = run_state_receiver.borrow().clone();
    readiness::set_ready(&health, false).await;
    if run_state == RunState::Serving && startup_error.is_none() {
        watchdog.prepare_to_stop().await;
    }
    driver.drain(DRAIN_TIMEOUT).await;
    let _ = shutdown_sender.send(true);
    threads.join().await;
    meta.stop().await;
    drop((state_sync, console, watchdog, driver));
    db.close().map_err(|source| Error::Database { path: settings.data, source })?;
    match run_state {
        RunState::Serving => startup_error.map_or(Ok(()), Err),
        RunState::Evicted(eviction) => Err(eviction.into()),
        RunState::Failed => Err(Error::Refused(
            "the metadata log failed on this node; check the errors above and restart the node"
                .to_owned(),
        )),
    }
}

/// Whether the node can keep serving. Any state but `Serving` shuts it down.
#[derive(Clone, Debug, Eq, PartialEq)]
enum RunState {
    Serving,
    Evicted(Eviction),
    Failed,
}

/// The TLS certificates of the client port and of the peer port, in that order.
type PortCertificates = [Option<Arc<Certificates>>; 2];

fn load_certificates(settings: &Settings) -> Result<PortCertificates> {
    let Some(tls) = &settings.tls else { return Ok([None, None]) };
    let load = |callers| Certificates::load(&tls.certificate, &tls.key, callers).map(Arc::new);
    let clients = tls.client_ca.clone();
    let clients = clients.map(|authorities| Callers { authorities, name: None });
    let peers = Callers { authorities: tls.peer_ca.clone(), name: tls.peer_name.clone() };
    Ok([Some(load(clients)?), Some(load(Some(peers))?)])
}

/// Reloads the certificates and tokens periodically and on SIGHUP. Never returns.
async fn reload(mut hangup: Signal, certificates: PortCertificates, tokens: Option<Arc<Tokens>>) {
    loop {
        let _ = tokio::time::timeout(RELOAD_INTERVAL, hangup.recv()).await;
        if let Some(Err(error)) = tokens.as_ref().map(|tokens| tokens.reload()) {
            tracing::error!(%error, "cannot reload the token file; keeping the previous tokens");
        }
        for certificates in certificates.iter().flatten() {
            match certificates.reload() {
                Ok(true) => tracing::info!("reloaded the TLS certificates"),
                Ok(false) => {}
                Err(error) => {
                    tracing::error!(%error,
                        "cannot reload the TLS certificates; keeping the previous ones")
                }
            }
        }
    }
}

/// Bootstraps the cluster if this is its first node. Otherwise waits until the metadata includes
/// this node, and publishes the node's address if it has changed.
async fn bootstrap_or_register(
    meta: &Meta,
    identity: Identity,
    settings: &Settings,
    address: &Address,
) -> Result<()> {
    let to_error = |error: crate::meta::MetaError| Error::Refused(error.to_string());
    let state = meta.state();
    if identity.is_founder && state.addresses.is_empty() {
        // An interrupted earlier start may have completed any of these steps.
        if let Err(why) = meta.bootstrap(address).await {
            tracing::debug!(why, "the metadata group is already initialized");
        }
        let name = settings.cluster.clone();
        meta.propose(Change::Found { id: identity.cluster, name }).await.map_err(to_error)?;
        let join = identity::joining(identity.cluster, settings, address);
        meta.propose(join).await.map_err(to_error)?;
        return Ok(());
    }
    let mut states = meta.watch();
    let is_registered = |state: &Arc<MetaState>| state.addresses.contains_key(&identity.node);
    // The leader normally replicates the log to a new node quickly.
    if tokio::time::timeout(METADATA_WARNING_DELAY, states.wait_for(is_registered)).await.is_err() {
        tracing::warn!(
            "this node has not received the cluster metadata yet; it will start serving once the \
             leader reaches it"
        );
    }
    let state = match states.wait_for(is_registered).await {
        Ok(state) => Arc::clone(&state),
        // The metadata log has failed, and the node is about to shut down.
        Err(_) => return Ok(()),
    };
    warn_about_ignored_settings(&state, identity, settings);
    if state.addresses.get(&identity.node) != Some(address) {
        let (meta, node, address) = (meta.clone(), identity.node, address.clone());
        // Retry in the background, because the other nodes may still be starting.
        tokio::spawn(async move {
            while let Err(error) =
                meta.propose(Change::Readdress { node, address: address.clone() }).await
            {
                tracing::warn!(%error, "cannot publish this node's new address; retrying");
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        });
    }
    Ok(())
}

/// Warns about settings that are ignored because they apply only when a node first joins.
fn warn_about_ignored_settings(state: &MetaState, identity: Identity, settings: &Settings) {
    let id = identity.node;
    if let Some(node) = state.cluster.node(id) {
        let registered = (&node.datacenter, &node.rack);
        let (datacenter, rack) = (&settings.datacenter, &settings.rack);
        if registered != (datacenter, rack) {
            tracing::warn!(
                "this node is registered in {}/{}, but its settings specify {datacenter}/{rack}; \
                 to move it, run `treering node set-location {} --datacenter {datacenter} --rack \
                 {rack}`",
                registered.0,
                registered.1,
                id.0
            );
        }
    }
    if let Some(replaced_id) = settings.replace
        && replaced_id != id.0
        && state.cluster.node(NodeId(replaced_id)).is_some()
    {
        tracing::warn!(
            "node {replaced_id} was not replaced, because this node is already a member of the \
             cluster; if node {replaced_id} is permanently dead, run `treering node remove \
             {replaced_id} --dead`"
        );
    }
}

/// Records the number of pending tablet moves after each metadata change.
async fn track_rebalancing(
    mut states: watch::Receiver<Arc<MetaState>>,
    rebalance_progress: Arc<RebalanceProgress>,
    clock: Clock,
) {
    states.mark_changed();
    while states.changed().await.is_ok() {
        let state = Arc::clone(&states.borrow_and_update());
        rebalance_progress.record(
            clock.elapsed(),
            state.cluster.keyspaces().map(|(id, keyspace)| (id, keyspace.moves_left())),
        );
    }
}
