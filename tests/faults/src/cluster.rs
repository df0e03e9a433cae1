//! The cluster under test, as its operator sees it: starts it, inspects it and waits for it.

use crate::connection::{Channel, channel};
use crate::dispatch::Dispatcher;
use crate::machine::{Admission, Machine, Program};
use crate::network::MACHINE_COUNT;
use crate::provisioner::Provisioner;
use crate::system::{PATIENCE, Result, poll};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tonic::Status;
use treering_client::proto::admin_client::AdminClient;
use treering_client::proto::change_admin_client::ChangeAdminClient;
use treering_client::proto::kv_client::KvClient;
use treering_client::proto::scan_response::Entry;
use treering_client::proto::{
    ChangeNodeRequest, ChangeRetention, CreateKeyspaceRequest, CreateKeyspaceWithChangesRequest,
    DropKeyspaceRequest, Level, NodeStatus, ReadOptions, RemoveNodeRequest, ScanRequest, Segment,
    StatusRequest, StatusResponse,
};

pub(crate) const REPLICATION_FACTOR: usize = 3;
/// The number of tablets of the workloads until the first split, which follows the trials.
pub(crate) const TABLET_COUNT: u32 = 8;
pub(crate) const REBUILD_GAUGE: &str = "tablets begun anew after damage";
pub(crate) const UNUSABLE_GAUGE: &str = "raft unusable";
const SUBSTITUTE_GAUGE: &str = "records held as substitute";
/// The gauges that are 0 while every Raft replica of a node is complete and knows its leader.
const RAFT_TROUBLE_GAUGES: [&str; 3] = ["raft leaderless", "raft copying", UNUSABLE_GAUGE];
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The equivalent of `--keep-changes 24h --old-values`.
const RETENTION: ChangeRetention =
    ChangeRetention { keep_ms: 24 * 3_600_000, bytes_max: 0, old_values: true };

/// A replication engine. The cluster has the keyspaces of each engine under test.
#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
pub(crate) enum Engine {
    Quorum,
    Raft,
}

impl Engine {
    /// Returns the name of the engine, which is also the name of its first keyspace.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Engine::Quorum => "quorum",
            Engine::Raft => "raft",
        }
    }

    fn keyspaces(self) -> &'static [&'static str] {
        match self {
            Engine::Quorum => &["quorum"],
            Engine::Raft => &["raft", "dynamodb"],
        }
    }
}

/// A condition that holds, or the reason why it does not hold yet.
pub(crate) type Progress = std::result::Result<(), String>;

pub(crate) fn require(condition: bool, reason: impl Into<String>) -> Progress {
    if condition { Ok(()) } else { Err(reason.into()) }
}

/// Returns the sum of a node's gauges with this name.
pub(crate) fn gauge(node: &NodeStatus, name: &str) -> u64 {
    node.gauges.iter().filter(|gauge| gauge.name == name).map(|gauge| gauge.value).sum()
}

fn are_equal_replicas<T: PartialEq>(replicas: &[T]) -> bool {
    replicas.len() == REPLICATION_FACTOR && replicas.iter().all(|it| *it == replicas[0])
}

/// Returns the digest of one tablet on each of `nodes`.
fn merkle_roots<'a>(
    status: &'a StatusResponse,
    keyspace: &str,
    nodes: &[u64],
    tablet: usize,
) -> Vec<&'a impl PartialEq> {
    let replicas = status.nodes.iter().filter(|it| nodes.contains(&it.id));
    let roots = replicas.filter_map(|node| node.roots.iter().find(|it| it.keyspace == keyspace));
    roots.filter_map(|it| it.by_tablet.get(tablet)).collect()
}

pub(crate) struct Cluster {
    pub(crate) machines: Vec<Machine>,
    pub(crate) provisioner: Provisioner,
    /// The time limit of [`Cluster::wait`].
    patience: Duration,
    pub(crate) engines: Vec<Engine>,
    /// The number of tablets of the workloads after the last completed split.
    pub(crate) tablet_count: u32,
    pub(crate) dispatcher: Arc<Dispatcher>,
    pub(crate) runtime: Handle,
    /// The binary of the servers and the commands, and its settings.
    pub(crate) program: Program,
    /// What happened to the cluster, for the report of a failure.
    pub(crate) timeline: Vec<String>,
    /// True if each event is also printed at once.
    pub(crate) is_verbose: bool,
}

impl Cluster {
    /// Creates the machines, without any nodes. Call this inside a Tokio runtime.
    pub(crate) fn new(
        datacenter_count: usize,
        engines: Vec<Engine>,
        program: &Program,
        dispatcher: Arc<Dispatcher>,
    ) -> Result<Cluster> {
        std::fs::write(crate::archive::key_path(), "0f".repeat(32))?;
        let machine = |index| Machine::new(index, index % datacenter_count, program.clone());
        let machines = (0..MACHINE_COUNT).map(machine).collect::<Result<_>>()?;
        Ok(Cluster {
            machines,
            provisioner: Provisioner::create()?,
            patience: PATIENCE * program.size,
            engines,
            tablet_count: TABLET_COUNT,
            dispatcher,
            runtime: Handle::current(),
            program: program.clone(),
            timeline: Vec::new(),
            is_verbose: false,
        })
    }

    /// Starts `node_count` nodes and creates the keyspaces.
    pub(crate) fn start(&mut self, node_count: usize) -> Result<()> {
        self.machines[0].install(Admission::Found)?;
        self.await_serving()?;
        // No workload uses the default keyspace.
        self.drop_keyspace("default")?;
        for machine in &mut self.machines[1..node_count] {
            machine.install(Admission::Join)?;
        }
        self.await_serving()?;
        for engine in self.engines.clone() {
            for name in engine.keyspaces() {
                self.create_keyspace(name, engine, TABLET_COUNT)?;
            }
        }
        self.await_redundancy()
    }

    /// Spreads the nodes over `datacenter_count` datacenters, and adds nodes up to `node_count`.
    pub(crate) fn expand(&mut self, node_count: usize, datacenter_count: usize) -> Result<()> {
        self.note(format!("expanding to {node_count} nodes in {datacenter_count} datacenters"));
        for index in 0..MACHINE_COUNT {
            let machine = &mut self.machines[index];
            machine.datacenter = index % datacenter_count;
            let (node, datacenter) = (machine.node, Some(format!("dc{}", machine.datacenter)));
            let Some(id) = node else { continue };
            let request = ChangeNodeRequest { id, datacenter, ..ChangeNodeRequest::default() };
            self.wait("a node to change its datacenter", |cluster| {
                cluster
                    .admin(0, async |mut admin| admin.change_node(request.clone()).await)
                    .map(drop)
            })?;
        }
        let mut added = self.machines[..node_count].iter_mut().filter(|it| !it.is_installed());
        added.try_for_each(|machine| machine.install(Admission::Join))?;
        self.await_serving()?;
        self.await_redundancy()
    }

    /// Creates a keyspace. The one named `raft` keeps its changes.
    pub(crate) fn create_keyspace(
        &mut self,
        name: &str,
        engine: Engine,
        tablets: u32,
    ) -> Result<()> {
        let request = CreateKeyspaceRequest {
            name: name.to_owned(),
            engine: engine.name().to_owned(),
            replicas: REPLICATION_FACTOR as u32,
            tablets,
            ..CreateKeyspaceRequest::default()
        };
        self.wait(&format!("keyspace {name} to be created"), |cluster| {
            let machine = cluster.contact();
            let result = cluster.call(machine, async |channel| {
                if name != Engine::Raft.name() {
                    return AdminClient::new(channel).create_keyspace(request.clone()).await;
                }
                let (keyspace, retention) = (Some(request.clone()), Some(RETENTION));
                let request = CreateKeyspaceWithChangesRequest { keyspace, retention };
                ChangeAdminClient::new(channel).create_keyspace_with_changes(request).await
            });
            let keyspaces = cluster.status(machine)?.keyspaces;
            require(keyspaces.iter().any(|it| it.name == name), format!("{result:?}"))
        })
    }

    pub(crate) fn drop_keyspace(&mut self, name: &str) -> Result<()> {
        self.wait(&format!("keyspace {name} to be dropped"), |cluster| cluster.try_drop(name))
    }

    /// Makes one attempt to drop a keyspace. Succeeds if the keyspace does not exist afterwards.
    pub(crate) fn try_drop(&self, name: &str) -> Progress {
        let (machine, request) =
            (self.contact(), DropKeyspaceRequest { name: name.to_owned(), refuse_loss: false });
        let result = self.admin(machine, async |mut admin| admin.drop_keyspace(request).await);
        let keyspaces = self.status(machine)?.keyspaces;
        require(keyspaces.iter().all(|it| it.name != name), format!("{result:?}"))
    }

    /// Repeats `request` through `machine` until the node is gone from the status.
    pub(crate) fn remove_node(&mut self, machine: usize, request: RemoveNodeRequest) -> Result<()> {
        self.wait("a node to be removed", |cluster| {
            let result = cluster.admin(machine, async |mut admin| admin.remove_node(request).await);
            let nodes = cluster.status(machine)?.nodes;
            require(nodes.iter().all(|it| it.id != request.id), format!("{result:?}"))
        })
    }

    /// Returns the time since the start of the run.
    pub(crate) fn now(&self) -> Duration {
        self.dispatcher.now()
    }

    /// Adds an event to the timeline.
    pub(crate) fn note(&mut self, event: impl std::fmt::Display) {
        let line = format!("{:8.3}  {event}", self.now().as_secs_f64());
        if self.is_verbose {
            eprintln!("{line}");
        }
        self.timeline.push(line);
    }

    /// Returns the keyspaces of the workloads.
    pub(crate) fn keyspaces(&self) -> Vec<&'static str> {
        self.engines.iter().flat_map(|it| it.keyspaces()).copied().collect()
    }

    /// Returns the token ranges of the workloads' tablets. They stay valid during a split.
    pub(crate) fn tablets(&self) -> impl Iterator<Item = Segment> + use<> {
        let count = self.tablet_count;
        (0..count).map(move |index| Segment { index, count })
    }

    /// Returns the machines whose nodes have joined the cluster, and are not about to leave it.
    pub(crate) fn members(&self) -> Vec<usize> {
        let is_member = |it: &Machine| it.node.is_some() && !it.is_leaving;
        (0..MACHINE_COUNT).filter(|index| is_member(&self.machines[*index])).collect()
    }

    /// Returns the first member whose server is running.
    pub(crate) fn contact(&self) -> usize {
        self.members().into_iter().find(|it| self.machines[*it].is_running()).unwrap_or_default()
    }

    /// Returns the first machine without a node.
    pub(crate) fn spare_machine(&self) -> Option<usize> {
        self.machines.iter().position(|machine| !machine.is_installed())
    }

    /// Serves the autoscaler, directs the clients to the nodes that serve, and returns their
    /// machines.
    ///
    /// # Errors
    /// Fails if a server has exited by itself.
    pub(crate) fn supervise(&mut self) -> Result<Vec<usize>> {
        for event in self.provisioner.serve(&mut self.machines)? {
            self.note(event);
        }
        let mut serving = Vec::new();
        for (index, machine) in self.machines.iter_mut().enumerate() {
            serving.extend(machine.supervise()?.then_some(index));
        }
        self.dispatcher.targets.lock().clone_from(&serving);
        Ok(serving)
    }

    /// Supervises the servers until `condition` holds. Returns false if `limit` passes first.
    pub(crate) fn watch(
        &mut self,
        limit: Duration,
        mut condition: impl FnMut(&mut Cluster) -> bool,
    ) -> Result<bool> {
        poll(limit, || self.supervise().map(|_| condition(self)))
    }

    /// Waits for something that a healthy cluster must achieve, and fails if it does not. If a node
    /// then counts down to the end of its slowness, which can take minutes, it waits for that too.
    pub(crate) fn wait(
        &mut self,
        description: &str,
        mut condition: impl FnMut(&mut Cluster) -> Progress,
    ) -> Result<()> {
        let Err(reason) = self.wait_within(self.patience, description, &mut condition)? else {
            return Ok(());
        };
        let countdown = reason.split_once("still avoided for ").and_then(|it| it.1.split_once(' '));
        let Some((left_s, _)) = countdown else { return Err(reason.into()) };
        let limit = Duration::from_secs(left_s.parse()?) + self.patience;
        Ok(self.wait_within(limit, description, condition)??)
    }

    /// Waits for a condition, and describes why it does not hold if `limit` passes first.
    pub(crate) fn wait_within(
        &mut self,
        limit: Duration,
        description: &str,
        mut condition: impl FnMut(&mut Cluster) -> Progress,
    ) -> Result<Progress> {
        let mut progress = Ok(());
        self.watch(limit, |cluster| {
            progress = condition(cluster);
            progress.is_ok()
        })?;
        Ok(progress.map_err(|why| format!("waited {limit:?} for {description}: {why}")))
    }

    /// Waits until every node serves.
    pub(crate) fn await_serving(&mut self) -> Result<()> {
        self.wait("all nodes to serve", |cluster| {
            let serving = cluster.dispatcher.targets.lock();
            let stays = |it: &Machine| it.is_installed() && !it.is_leaving;
            let mut expected = (0..MACHINE_COUNT).filter(|it| stays(&cluster.machines[*it]));
            require(expected.all(|it| serving.contains(&it)), format!("only {serving:?} do"))
        })
    }

    /// Waits until the cluster can lose another disk: it is at rest, and every tablet serves a
    /// scan at `ALL`, which also repairs the replicas of a quorum keyspace. The clients may keep
    /// writing.
    pub(crate) fn await_redundancy(&mut self) -> Result<()> {
        self.wait("the cluster to come to rest", |cluster| cluster.status_at_rest().map(drop))?;
        self.keyspaces().into_iter().try_for_each(|it| self.read_keyspace(it).map(drop))
    }

    /// Returns all entries of a keyspace, from a scan of each tablet at `ALL`.
    pub(crate) fn read_keyspace(&mut self, keyspace: &str) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        for tablet in self.tablets() {
            self.wait(
                &format!("a scan of {keyspace} tablet {} at ALL", tablet.index),
                |cluster| {
                    let members = cluster.members();
                    let result = cluster.scan(cluster.contact(), keyspace, tablet, Level::All);
                    result.map(|found| entries.extend(found)).map_err(|reason| {
                        let count = |it| Some(gauge(&cluster.local_status(it)?.0, REBUILD_GAUGE));
                        let count: u64 = members.into_iter().filter_map(count).sum();
                        format!("{reason}; the nodes have started {count} rebuilds")
                    })
                },
            )?;
        }
        Ok(entries)
    }

    /// Waits until the cluster is at rest, and has made all replicas equal without read repair.
    pub(crate) fn await_convergence(&mut self) -> Result<()> {
        self.wait("the replicas to converge", |cluster| {
            cluster.status_at_rest()?;
            let request = StatusRequest { with_roots: true, ..StatusRequest::default() };
            let status = cluster.fetch_status(cluster.contact(), request)?;
            for keyspace in &status.keyspaces {
                for (index, tablet) in keyspace.tablets.iter().enumerate() {
                    let (name, members) = (&keyspace.name, &tablet.members);
                    let range =
                        Segment { index: index as u32, count: keyspace.tablets.len() as u32 };
                    let is_equal = match Engine::Raft.keyspaces().contains(&name.as_str()) {
                        true => are_equal_replicas(&cluster.raft_replicas(name, members, range)?),
                        false => are_equal_replicas(&merkle_roots(&status, name, members, index)),
                    };
                    require(
                        is_equal,
                        format!("nodes {members:?} differ in {name} tablet {index}"),
                    )?;
                }
            }
            Ok(())
        })
    }

    /// Returns the entries that each of `nodes` has applied to its replica of a Raft tablet.
    fn raft_replicas(
        &self,
        keyspace: &str,
        nodes: &[u64],
        tablet: Segment,
    ) -> std::result::Result<Vec<Vec<Entry>>, String> {
        let is_replica = |it: &usize| self.machines[*it].node.is_some_and(|id| nodes.contains(&id));
        let machines = (0..MACHINE_COUNT).filter(is_replica);
        machines.map(|it| self.scan(it, keyspace, tablet, Level::One)).collect()
    }

    /// Returns the status if all nodes are healthy, and no data or vote is about to move.
    pub(crate) fn status_at_rest(&self) -> std::result::Result<StatusResponse, String> {
        let members = self.members();
        let status = self.status(members[0])?;
        let listed: Vec<u64> = status.nodes.iter().map(|node| node.id).collect();
        let mut expected: Vec<u64> = self.machines.iter().filter_map(|it| it.node).collect();
        expected.sort_unstable();
        require(listed == expected, format!("the nodes are {listed:?} instead of {expected:?}"))?;
        require(status.leader != 0, "there is no metadata leader")?;
        let voter_count = status.nodes.iter().filter(|node| node.is_voter).count();
        let voter_count_min = if members.len() < 5 { 3 } else { 5 };
        require(voter_count >= voter_count_min, format!("there are {voter_count} voters"))?;
        require(status.keyspaces.iter().all(|it| it.moves_left == 0), "tablets are moving")?;
        for it in &status.keyspaces {
            let is_split = it.splits_left == 0 && it.target_tablets as usize <= it.tablets.len();
            require(is_split, format!("{} is splitting", it.name))?;
        }
        for node @ NodeStatus { id, trouble, .. } in &status.nodes {
            require(!node.is_down, format!("node {id} is down"))?;
            require(trouble.is_empty(), format!("node {id} reports: {trouble}"))?;
            for name in RAFT_TROUBLE_GAUGES.into_iter().chain([SUBSTITUTE_GAUGE]) {
                let count = gauge(node, name);
                require(count == 0, format!("node {id} has {count} {name}"))?;
            }
        }
        Ok(status)
    }

    /// Returns the status of the cluster, according to the node on `machine`.
    pub(crate) fn status(&self, machine: usize) -> std::result::Result<StatusResponse, String> {
        self.fetch_status(machine, StatusRequest::default())
    }

    fn fetch_status(
        &self,
        machine: usize,
        request: StatusRequest,
    ) -> std::result::Result<StatusResponse, String> {
        let request = StatusRequest { knows_splits: true, ..request };
        self.admin(machine, async |mut admin| Ok(admin.status(request).await?.into_inner()))
    }

    /// Returns the status of the node on `machine` alone, and the ID of the leader that it knows.
    pub(crate) fn local_status(&self, machine: usize) -> Option<(NodeStatus, u64)> {
        let request = StatusRequest { is_local: true, ..StatusRequest::default() };
        let mut status = self.fetch_status(machine, request).ok()?;
        Some((status.nodes.pop()?, status.leader))
    }

    /// Reads a whole tablet through the node on `machine`.
    pub(crate) fn scan(
        &self,
        machine: usize,
        keyspace: &str,
        tablet: Segment,
        level: Level,
    ) -> std::result::Result<Vec<Entry>, String> {
        let request = ScanRequest {
            keyspace: keyspace.to_owned(),
            segment: Some(tablet),
            options: Some(ReadOptions { level: level.into(), ..ReadOptions::default() }),
            ..ScanRequest::default()
        };
        self.call(machine, async |channel| {
            let mut pages = KvClient::new(channel).scan(request).await?.into_inner();
            let mut entries = Vec::new();
            while let Some(page) = pages.message().await? {
                entries.extend(page.entries);
            }
            Ok(entries)
        })
    }

    pub(crate) fn admin<T>(
        &self,
        machine: usize,
        call: impl AsyncFnOnce(AdminClient<Channel>) -> std::result::Result<T, Status>,
    ) -> std::result::Result<T, String> {
        self.call(machine, async |channel| call(AdminClient::new(channel)).await)
    }

    /// Makes a call on a new connection to `machine`, and describes its failure.
    pub(crate) fn call<T>(
        &self,
        machine: usize,
        call: impl AsyncFnOnce(Channel) -> std::result::Result<T, Status>,
    ) -> std::result::Result<T, String> {
        match self.runtime.block_on(tokio::time::timeout(CALL_TIMEOUT, call(channel(machine)))) {
            Ok(result) => result.map_err(|it| format!("machine {machine}: {}", it.message())),
            Err(_) => Err(format!("machine {machine} did not respond")),
        }
    }
}
