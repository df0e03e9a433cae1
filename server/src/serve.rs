//! Runs a node: opens the database, establishes the node's identity, starts the metadata group, the
//! replication layer and the gRPC services, and shuts them down in order.

mod archive;
mod autoscaler;
mod console;
mod control;
mod corruption;
mod credentials;
#[cfg(feature = "dynamodb")]
mod dynamodb;
mod readiness;
mod rejoin_files;
mod routes;
mod startup;
mod state_sync;

use crate::node::backup::streamer::BackupStreamer;
use crate::node::balancing::rebalance_progress::RebalanceProgress;
use crate::node::identity::{self, Identity};
use crate::node::membership::detours::Detours;
use crate::node::membership::peer_discovery::{Eviction, PeerDiscovery};
use crate::node::monitoring::metrics::Metrics;
use crate::node::watchdog::Watchdog;
use crate::node::{healer, slowness};
use crate::service::{AdminService, AutoscaleService, KvService, PeerService};
use crate::settings::{Config, Settings};
use archive::{Archiver, Targets};
use state_sync::StateSync;
use std::convert::Infallible;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use treering_autoscaler::{Activity, Autoscaler};
use treering_dataplane::admission::{Admission, MemoryPlan};
use treering_dataplane::base::clock::Clock;
use treering_dataplane::base::error::{Error, Result};
use treering_dataplane::base::spare_blocks::SpareBlocks;
use treering_dataplane::base::task;
use treering_dataplane::driver::Driver;
use treering_dataplane::keyspace_names::KeyspaceNames;
use treering_dataplane::net::accept;
use treering_dataplane::net::links::Links;
use treering_dataplane::net::tokens::Tokens;
use treering_dataplane::threads::Threads;
use treering_meta::{Address, Change, Meta, MetaState, metadata_source};
use treering_replication::base::ids::NodeId;
use treering_replication::node::Node;
use treering_replication::storage::{LsmStore, record_options};

#[doc(hidden)]
pub use crate::compat::scaling::serve_with;

/// How long in-flight requests may take to finish during shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// A joining node logs a warning if it has not received the cluster metadata after this long.
const METADATA_WARNING_DELAY: Duration = Duration::from_secs(20);

/// Runs a node until `stop` resolves, then drains in-flight requests and closes the database. Calls
/// `started` once the node is ready to serve clients.
///
/// # Errors
/// Fails if the node cannot start, is removed from the cluster, or its metadata log fails. A failed
/// start can safely be retried, and [`Error::Corrupt`] asks for a restart.
pub async fn serve(
    settings: Settings,
    stop: impl Future<Output = ()>,
    started: impl FnOnce(&Settings, Identity),
) -> Result<()> {
    serve_config(Config::new(settings), stop, started).await
}

/// Like [`serve`], with all settings.
pub async fn serve_config(
    config: Config,
    stop: impl Future<Output = ()>,
    started: impl FnOnce(&Settings, Identity),
) -> Result<()> {
    let clock = Clock::start();
    let mut stop = std::pin::pin!(stop);
    // Install the handler first, because SIGHUP terminates the process by default.
    let hangup = signal(SignalKind::hangup())
        .map_err(|error| Error::Refused(format!("cannot install the SIGHUP handler: {error}")))?;
    let open_provisioner = autoscaler::prepare(&config)?;
    let Config { node: settings, scaling, .. } = config;
    // Bind the ports before opening the database, so that a port conflict changes nothing on disk.
    let client_listener = accept::listen(settings.listen).await?;
    let peer_listener = accept::listen(settings.peer_listen).await?;
    config.dynamodb.check(&settings)?;
    #[cfg(feature = "dynamodb")]
    let mut dynamodb = dynamodb::DynamoDb::bind(&config.dynamodb).await?;
    let certificates = credentials::load_certificates(&settings)?;
    let tokens = settings.tokens.as_deref().map(Tokens::load).transpose()?.map(Arc::new);
    let targets = Targets::new(&settings, &config.archive)?;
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
    let (db, identity, has_rejoined) = tokio::select! {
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
    .map_err(|message| match corruption::explain_failure(&db) {
        Some(cause) => corruption::request_rejoin(&settings.data, cause, Error::Refused(message)),
        None => Error::Refused(message),
    })?
    .with_threads(settings.threads);
    meta.observations().has_rejoined = has_rejoined;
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
    SpareBlocks::lock().set_limit(admission.plan.spare_block_bytes);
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
    let names = Arc::new(KeyspaceNames::new(metadata_source(meta.watch())));
    let (run_state, mut run_state_receiver) = watch::channel(RunState::Serving);
    let eviction_sender = run_state.clone();
    let state_sync = StateSync {
        node: identity.node,
        meta: meta.clone(),
        driver: Arc::clone(&driver),
        links,
        names: Arc::clone(&names),
    };
    task::spawn(state_sync.clone().run(run_state));
    let rebalance_progress = Arc::new(RebalanceProgress::default());
    task::spawn(track_rebalancing(meta.watch(), Arc::clone(&rebalance_progress), clock));
    task::spawn(meta.clone().propose_all(proposals));
    task::spawn(meta.clone().maintain_voters());
    let detours = Detours { node: identity.node, meta: meta.clone(), dialer: dialer.clone() };
    task::spawn(detours.run(Arc::downgrade(&driver)));
    task::spawn(slowness::run(
        identity.node,
        meta.clone(),
        Arc::downgrade(&driver),
        watchdog.clone(),
        clock,
    ));
    task::spawn(healer::run(meta.clone(), Arc::downgrade(&driver), clock, scaling.rebuild_after));
    crate::node::balancing::balancer::spawn(&meta, &driver, &settings, &scaling);
    task::spawn(crate::node::monitoring::events::log_events(
        meta.clone(),
        Arc::clone(&driver),
        clock,
    ));

    let metrics = Arc::new(Metrics::new(Arc::clone(&driver), meta.clone(), clock));
    let kv = KvService::with_parts(
        Arc::clone(&driver),
        Arc::clone(&names),
        clock,
        tokens.clone(),
        Arc::clone(&metrics.calls),
        identity.cluster,
    );
    let (activity, activity_receiver) = watch::channel(Activity::default());
    let autoscaler = Autoscaler {
        meta: meta.clone(),
        driver: Arc::clone(&driver),
        clock,
        provisioner: open_provisioner(&meta),
        activity,
    };
    let autoscale = AutoscaleService {
        node: identity.node,
        meta: meta.clone(),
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
    let console = console::create(&settings, &admin, &autoscale, &metrics);
    let archiver = Archiver::spawn(&admin, targets).map_err(cannot_spawn)?;
    metrics.report_uploads_of(&archiver.worker);
    let own_admin = admin.clone();
    let (health, services) =
        routes::services(kv, admin, autoscale, peer, &archiver, &console, Arc::clone(&metrics))?;
    readiness::set_ready(&health, false).await;
    meta.observations().is_starting = true;

    let (shutdown_sender, shutdown) = watch::channel(false);
    threads.serve(&services, &certificates, driver.admission(), &shutdown)?;
    task::spawn(accept::accept(client_listener, threads.client_senders.clone()));
    task::spawn(accept::accept(peer_listener, threads.peer_senders.clone()));
    let startup = async {
        let newest_epoch = discovery.poll_peers().await?;
        let background_discovery = discovery.clone();
        task::spawn(async move {
            let eviction = background_discovery.run_until_evicted().await;
            let _ = eviction_sender.send(RunState::Evicted(eviction));
        });
        bootstrap_or_register(&meta, identity, &settings, &address).await?;
        state_sync.catch_up(&discovery, newest_epoch).await?;
        driver.wait_for_cluster_time().await;
        meta.observations().is_starting = false;
        archiver.start();
        #[cfg(feature = "dynamodb")]
        dynamodb.use_archive(Arc::clone(&archiver.host), archiver.runtime.clone());
        #[cfg(feature = "dynamodb")]
        dynamodb.start(&settings, &own_admin, &names, &metrics, &certificates[0], &runtimes);
        readiness::set_ready(&health, true).await;
        started(&settings, identity);
        Ok::<Infallible, Error>(tokio::select! {
            never = autoscaler.run() => never,
            never = console.run() => never,
            never = readiness::maintain(&health, &meta, &driver, &watchdog) => never,
        })
    };
    let (mut startup_error, mut corruption) = (None, None);
    tokio::select! {
        () = stop => tracing::info!(
            "shutting down: handing over leaderships, then rejecting new requests and waiting up \
             to {} s for those in flight", DRAIN_TIMEOUT.as_secs()),
        state = run_state_receiver.wait_for(|run_state| *run_state != RunState::Serving) => {
            if state.is_ok_and(|state| *state == RunState::Failed) {
                corruption = corruption::explain_failure(&db);
            }
        }
        Err(error) = startup => startup_error = Some(error),
        cause = corruption::wait_until_beyond_repair(&own_admin, &settings.data) => {
            corruption = Some(cause);
        }
        never = rejoin_files::maintain(&own_admin.meta, identity, &settings.data) => match never {},
        () = meta.maintain_marks() => {}
        never = crate::node::engine_format::maintain(meta.clone(), db.clone()) => match never {},
        () = credentials::reload(hangup, &certificates, tokens, &meta) => {}
        () = credentials::log_failures(&certificates) => {}
    }
    let run_state = run_state_receiver.borrow().clone();
    readiness::set_ready(&health, false).await;
    if run_state == RunState::Serving && startup_error.is_none() {
        watchdog.prepare_to_stop().await;
    }
    let drain_end = clock.elapsed() + DRAIN_TIMEOUT;
    #[cfg(feature = "dynamodb")]
    dynamodb.stop().await;
    archiver.stop().await;
    driver.drain(drain_end.saturating_sub(clock.elapsed())).await;
    let _ = shutdown_sender.send(true);
    threads.join().await;
    meta.stop().await;
    drop((state_sync, console, watchdog, own_admin, metrics, driver));
    let closed = db.close();
    let result = closed.map_err(|source| Error::Database { path: settings.data.clone(), source });
    let result = result.and(match run_state {
        RunState::Serving => startup_error.map_or(Ok(()), Err),
        RunState::Evicted(eviction) => Err(eviction.into()),
        RunState::Failed => Err(Error::Refused(
            "the metadata log failed on this node; check the errors above and restart the node"
                .to_owned(),
        )),
    });
    let Some(cause) = corruption else { return result };
    let otherwise = result.err().unwrap_or_else(|| Error::Refused(cause.clone()));
    Err(corruption::request_rejoin(&settings.data, cause, otherwise))
}

/// Whether the node can keep serving. Any state but `Serving` shuts it down.
#[derive(Clone, Debug, Eq, PartialEq)]
enum RunState {
    Serving,
    Evicted(Eviction),
    Failed,
}

/// Bootstraps the cluster if this is its first node. Otherwise waits until the metadata includes
/// this node, and publishes the node's address if it has changed.
async fn bootstrap_or_register(
    meta: &Meta,
    identity: Identity,
    settings: &Settings,
    address: &Address,
) -> Result<()> {
    let to_error = |error: treering_meta::MetaError| Error::Refused(error.to_string());
    let state = meta.state();
    if identity.is_founder && state.addresses.is_empty() {
        // An interrupted earlier start may have completed any of these steps.
        if let Err(why) = meta.bootstrap(address).await {
            tracing::debug!(why, "the metadata group is already initialized");
        }
        let name = settings.cluster.clone();
        meta.propose(Change::Found { id: identity.cluster, name }).await.map_err(to_error)?;
        let join = identity::joining(identity.cluster, settings, address);
        meta.join_first(join).await.map_err(to_error)?;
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
        task::spawn(async move {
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
