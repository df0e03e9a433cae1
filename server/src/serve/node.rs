//! Starts the core of a node: its metadata group, its serving threads and its replication layer.

use super::prepared::{Member, Prepared};
use super::state_sync::StateSync;
use super::{RunState, cannot_spawn, corruption, registration};
use crate::node::balancing::rebalance_progress::RebalanceProgress;
use crate::node::engines;
use crate::node::identity::{self, Identity};
use crate::node::membership::peer_discovery::PeerDiscovery;
use crate::node::resources::substitute_space;
use crate::node::watchdog::Watchdog;
use crate::settings::{Config, Settings};
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::sync::watch;
use treering_dataplane::admission::{Admission, MemoryPlan};
use treering_dataplane::base::clock::Clock;
use treering_dataplane::base::error::{Error, Result};
use treering_dataplane::base::spare_blocks::SpareBlocks;
use treering_dataplane::base::supervisor::Supervisor;
use treering_dataplane::driver::Driver;
use treering_dataplane::net::links::Links;
use treering_dataplane::net::tls::PortCertificates;
use treering_dataplane::threads::Threads;
use treering_lsm::Db;
use treering_meta::{Address, Meta};
use treering_replication::node::Node as StateMachine;
use treering_replication::storage::{LsmStore, record_options};

/// The parts of a running node that its tasks and its services share.
pub(super) struct Node {
    pub(super) config: Config,
    pub(super) supervisor: Supervisor,
    pub(super) clock: Clock,
    pub(super) certificates: PortCertificates,
    pub(super) db: Db,
    pub(super) identity: Identity,
    /// Identifies this run of the process.
    pub(super) incarnation: u64,
    pub(super) address: Address,
    pub(super) meta: Meta,
    /// The runtimes of the serving threads.
    pub(super) runtimes: Vec<Handle>,
    pub(super) driver: Arc<Driver>,
    pub(super) watchdog: Watchdog,
    pub(super) state_sync: StateSync,
    pub(super) rebalance_progress: Arc<RebalanceProgress>,
    pub(super) run_state: watch::Sender<RunState>,
}

impl Node {
    /// Starts the node. The returned threads serve no connections yet.
    pub(super) async fn start(
        config: Config,
        supervisor: Supervisor,
        prepared: &Prepared,
        member: Member,
    ) -> Result<(Node, Threads)> {
        let (settings, clock, incarnation) = (&config.node, prepared.clock, identity::random_id()?);
        let meta = start_metadata(settings, &member, clock).await?;
        let Member { db, identity, address, .. } = member;
        let threads = Threads::start(settings.threads, &supervisor)?;
        let runtimes = threads.runtimes.clone();
        let admission = Admission::new(MemoryPlan::new(settings.memory), clock);
        SpareBlocks::lock().set_limit(admission.plan.spare_block_bytes);

        let fence = Arc::clone(meta.fence());
        let links =
            Links::new(identity.node, identity.cluster, settings.dialer(), runtimes[0].clone())
                .with_runtimes(&runtimes)
                .with_plan(&admission.plan)
                .with_stamp(move || fence.stamp())
                .with_supervisor(&supervisor);
        let links = Arc::new(links);
        let mut machine = StateMachine::with_engines(identity.node, incarnation, engines::create);
        machine.limit_substitute_space(substitute_space::limit_bytes(&settings.data)?);
        let store = Arc::new(LsmStore::new(db.clone(), record_options()));
        let (driver, proposals) =
            Driver::start_with(machine, store, links.clone(), admission, &runtimes, &supervisor)
                .map_err(cannot_spawn)?;
        supervisor.spawn("proposals", meta.clone().propose_all(proposals));

        let state_sync = StateSync {
            node: identity.node,
            meta: meta.clone(),
            driver: Arc::clone(&driver),
            links,
            names: Arc::new(meta.keyspace_names()),
        };
        let node = Node {
            watchdog: Watchdog::start(&supervisor, meta.clone(), &driver).map_err(cannot_spawn)?,
            certificates: prepared.certificates.clone(),
            rebalance_progress: Arc::default(),
            run_state: watch::Sender::new(RunState::Serving),
            config,
            supervisor,
            clock,
            db,
            identity,
            incarnation,
            address,
            meta,
            runtimes,
            driver,
            state_sync,
        };
        Ok((node, threads))
    }

    /// Waits until the node is registered, and has the metadata and the time of its cluster.
    pub(super) async fn catch_up(&self) -> Result<()> {
        let discovery = PeerDiscovery {
            meta: self.meta.clone(),
            dialer: self.config.node.dialer(),
            seeds: [&self.config.node.join[..], &self.config.scaling.founders].concat(),
            own: self.address.peer.clone(),
            node: self.identity.node,
        };
        let newest_epoch = discovery.poll_peers().await?;
        let (eviction, run_state) = (discovery.clone().run_until_evicted(), self.run_state.clone());
        let evicting = async move { run_state.send_replace(RunState::Evicted(eviction.await)) };
        self.supervisor.spawn_finite("peer-discovery", evicting);
        registration::bootstrap_or_register(self).await?;
        self.state_sync.catch_up(&discovery, newest_epoch).await?;
        self.driver.wait_for_cluster_time().await;
        self.meta.observations().is_starting = false;
        Ok(())
    }
}

async fn start_metadata(settings: &Settings, member: &Member, clock: Clock) -> Result<Meta> {
    let (Member { db, identity, address, has_rejoined }, dialer) = (member, settings.dialer());
    let peer_address = address.peer.clone();
    let starting =
        Meta::start_at(db, identity.node, identity.cluster, peer_address, dialer.clone(), clock);
    let meta = starting.await.map_err(|message| match corruption::explain_failure(db) {
        Some(cause) => corruption::request_rejoin(&settings.data, cause, Error::Refused(message)),
        None => Error::Refused(message),
    })?;
    let meta = meta.with_threads(settings.threads);
    meta.observations().has_rejoined = *has_rejoined;
    // The first `Hello` then tells the peers that every earlier copy of the directory is stale.
    meta.save_marks().await;
    if identity.is_founder && meta.state().addresses.len() <= 1 {
        identity::check_cluster(*identity, settings, &dialer).await?;
    }
    meta.learn_address(identity.node, address.clone());
    Ok(meta)
}
