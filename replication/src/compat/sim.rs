//! The released simulator and scripted cluster.

// The names in 0.1.0.
pub use crate::sim::{
    NetworkConditions as Weather, SimRandom as Chance, WorkloadKind as Discipline,
};

use super::node::EngineFactory;
use super::request::{OrderedRequest, OrderedResponse, QuorumMode, Request, Response};
use super::store::{
    ReleasedStore, Store, StoreError, StoreRequest, StoreResponse, from_released, to_released,
};
use crate::base::ids::{KeyspaceId, NodeId};
use crate::protocol::RequestId;
use crate::sim::{self, MemoryStores, NodeStores, Plan, Report, ScriptedCluster, StoreInterface};
use crate::storage::{self, StoreResult};
use std::sync::Arc;

pub trait Stores {
    fn open(&mut self, node: NodeId) -> Box<dyn Store>;

    fn crash(&mut self, node: NodeId, loses_power: bool, seed: u64);
}

/// A current store behind the released interface.
struct CurrentStore(Box<dyn storage::Store>);

impl Store for CurrentStore {
    fn carry_out(&self, request: &StoreRequest) -> Result<StoreResponse, StoreError> {
        to_released(self.0.execute(&request.clone().into()))
    }
}

impl Stores for MemoryStores {
    fn open(&mut self, node: NodeId) -> Box<dyn Store> {
        Box::new(CurrentStore(self.open_store(node)))
    }

    fn crash(&mut self, node: NodeId, loses_power: bool, seed: u64) {
        self.crash_node(node, loses_power, seed);
    }
}

struct ReleasedStores<'a>(&'a mut dyn Stores);

impl NodeStores for ReleasedStores<'_> {
    fn open_store(&mut self, node: NodeId) -> Box<dyn storage::Store> {
        Box::new(ReleasedStore(self.0.open(node)))
    }

    fn crash_node(&mut self, node: NodeId, loses_power: bool, seed: u64) {
        self.0.crash(node, loses_power, seed);
    }
}

pub fn run(plan: &Plan, stores: &mut dyn Stores) -> Result<Report, String> {
    sim::simulate(plan, &mut ReleasedStores(stores))
}

pub fn run_sloppy(plan: &Plan, stores: &mut dyn Stores) -> Result<Report, String> {
    sim::simulate_sloppy(plan, &mut ReleasedStores(stores))
}

pub fn run_raft(plan: &Plan, stores: &mut dyn Stores) -> Result<Report, String> {
    sim::simulate_raft(plan, &mut ReleasedStores(stores))
}

pub fn run_raft_recovery(plan: &Plan, stores: &mut dyn Stores) -> Result<Report, String> {
    sim::simulate_raft_recovery(plan, &mut ReleasedStores(stores))
}

impl StoreInterface for dyn Store {
    type Request = StoreRequest;
    type Error = StoreError;

    fn wrap(store: Box<dyn storage::Store>) -> Box<Self> {
        Box::new(CurrentStore(store))
    }

    fn convert(request: storage::StoreRequest) -> StoreRequest {
        request.into()
    }

    fn run(&self, request: &StoreRequest) -> StoreResult {
        from_released(self.carry_out(request))
    }
}

pub type MiniCluster = ScriptedCluster<dyn Store>;

#[doc(hidden)]
impl MiniCluster {
    pub fn new(engine_factory: EngineFactory, node_count: u64) -> MiniCluster {
        MiniCluster::in_datacenters(engine_factory, &vec!["east"; node_count as usize])
    }

    pub fn in_datacenters(engine_factory: EngineFactory, datacenters: &[&str]) -> MiniCluster {
        let create_engine = move |name: &str| engine_factory(name).map(Into::into);
        MiniCluster::start_nodes(Arc::new(create_engine), datacenters)
    }

    pub fn execute(
        &mut self,
        node: impl Into<NodeId>,
        keyspace: KeyspaceId,
        request: impl Into<Request>,
    ) -> Response {
        let id = self.submit(node, keyspace, request);
        self.wait(id)
    }

    pub fn submit(
        &mut self,
        node: impl Into<NodeId>,
        keyspace: KeyspaceId,
        request: impl Into<Request>,
    ) -> RequestId {
        self.send_request(node.into(), keyspace, request.into().into())
    }

    pub fn take_response(&mut self, id: RequestId) -> Option<Response> {
        self.remove_response(id).map(Into::into)
    }

    pub fn wait(&mut self, id: RequestId) -> Response {
        self.await_response(id).into()
    }

    pub fn execute_in_mode(
        &mut self,
        node: impl Into<NodeId>,
        keyspace: KeyspaceId,
        request: impl Into<Request>,
        mode: QuorumMode,
    ) -> (Response, u8) {
        let id = self.send_request(node.into(), keyspace, request.into().in_mode(mode));
        let response = self.await_response(id);
        let substitute_count = response.substitute_count();
        (response.into(), substitute_count)
    }

    pub fn execute_ordered(
        &mut self,
        node: impl Into<NodeId>,
        keyspace: KeyspaceId,
        request: OrderedRequest,
    ) -> OrderedResponse {
        let id = self.submit_ordered(node, keyspace, request);
        self.wait_ordered(id)
    }

    pub fn submit_ordered(
        &mut self,
        node: impl Into<NodeId>,
        keyspace: KeyspaceId,
        request: OrderedRequest,
    ) -> RequestId {
        self.send_request(node.into(), keyspace, request.into())
    }

    pub fn take_ordered_response(&mut self, id: RequestId) -> Option<OrderedResponse> {
        self.remove_response(id).map(Into::into)
    }

    pub fn wait_ordered(&mut self, id: RequestId) -> OrderedResponse {
        self.await_response(id).into()
    }
}

// The names in 0.1.0.
#[doc(hidden)]
impl MiniCluster {
    pub fn release(&mut self) {
        self.resume_metadata_log()
    }

    pub fn tell_all(&mut self) {
        self.broadcast_state()
    }

    pub fn divide(&mut self, one: &[u64], other: &[u64]) {
        self.partition(one, other)
    }

    pub fn ask(
        &mut self,
        node: impl Into<NodeId>,
        keyspace: KeyspaceId,
        request: impl Into<Request>,
    ) -> Response {
        self.execute(node, keyspace, request)
    }

    pub fn begin(
        &mut self,
        node: impl Into<NodeId>,
        keyspace: KeyspaceId,
        request: impl Into<Request>,
    ) -> RequestId {
        self.submit(node, keyspace, request)
    }

    pub fn answer(&mut self, id: RequestId) -> Option<Response> {
        self.take_response(id)
    }

    pub fn pass_time(&mut self, span_us: u64) {
        self.advance_time(span_us)
    }
}
