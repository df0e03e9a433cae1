//! The released methods that step a node or a shard.

// The names in 0.1.0.
pub use self::{EngineFactory as MakeEngine, create_engine as make_engine};

use super::engine::{Action, Engine};
use super::request::{OrderedRequest, OrderedResponse, QuorumMode, Request};
use super::store::{ColumnFamily, StoreError, StoreResponse, from_released};
use crate::base::ids::{KeyspaceId, NodeId};
use crate::cluster::{Cluster, RAFT};
use crate::local::Local;
use crate::node::{AdapterState, Input, Node, Routes, Shard};
use crate::protocol::{Now, Output, RequestId, Ticket};
use crate::quorum::{Quorum, SLOPPY_QUORUM};
use crate::raft::Raft;
use crate::storage::Span;
use bytes::Bytes;
use std::collections::BTreeMap;

/// The ids of ordered requests could equal those of other requests. So the node receives ids that
/// count up from this arbitrary number instead.
const ORDERED_ID_BASE: u64 = 0xd1b5_4a32_d192_ed03;

#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    Request { id: RequestId, keyspace: KeyspaceId, request: Request },
    Message { from: NodeId, message: Bytes },
    Stored { ticket: Ticket, reply: Result<StoreResponse, StoreError> },
    Cluster(Cluster),
    Time,
}

impl Event {
    fn in_mode(self, mode: QuorumMode) -> Input {
        match self {
            Event::Request { id, keyspace, request } => {
                Input::Request { id, keyspace, request: request.in_mode(mode) }
            }
            Event::Message { from, message } => Input::Message { from, message },
            Event::Stored { ticket, reply } => {
                Input::Stored { ticket, result: from_released(reply) }
            }
            Event::Cluster(cluster) => Input::Cluster(cluster),
            Event::Time => Input::Time,
        }
    }
}

impl From<Event> for Input {
    fn from(event: Event) -> Input {
        event.in_mode(QuorumMode::Default)
    }
}

pub type EngineFactory = fn(&str) -> Option<Box<dyn Engine + Send>>;

/// Creates a built-in engine without the options that were added after 0.1.0.
pub fn create_engine(name: &str) -> Option<Box<dyn Engine + Send>> {
    match name {
        "quorum" | SLOPPY_QUORUM => Some(Box::new(Quorum::new())),
        RAFT => Some(Box::new(Raft::new())),
        "local" => Some(Box::new(Local::new())),
        _ => None,
    }
}

/// The outputs that an [`Action`] cannot express, until the driver takes them.
#[derive(Default)]
struct Pending {
    ordered_count: u64,
    /// The driver's id of each ordered request in flight.
    ordered_ids: BTreeMap<RequestId, RequestId>,
    ordered_responses: Vec<(RequestId, OrderedResponse)>,
    /// The responses of the latest step that counted substitutes, and how many.
    substitute_counts: Vec<(RequestId, u8)>,
    transfers: Vec<(usize, Event)>,
}

impl Pending {
    fn of(state: &mut AdapterState) -> &mut Pending {
        let state = state.get_or_insert_with(|| Box::new(Pending::default()));
        state.downcast_mut().expect("there is no other adapter")
    }

    fn substitute_count(state: &AdapterState, request: RequestId) -> u8 {
        let pending = state.as_ref().and_then(|state| state.downcast_ref::<Pending>());
        let mut counts = pending.into_iter().flat_map(|pending| &pending.substitute_counts);
        counts.find(|(id, _)| *id == request).map_or(0, |(_, count)| *count)
    }

    fn begin_ordered(
        &mut self,
        (id, keyspace): (RequestId, KeyspaceId),
        request: OrderedRequest,
    ) -> Input {
        self.ordered_count += 1;
        let own_id = RequestId(ORDERED_ID_BASE + self.ordered_count);
        self.ordered_ids.insert(own_id, id);
        Input::Request { id: own_id, keyspace, request: request.into() }
    }

    fn convert(&mut self, outputs: Vec<Output>, actions: &mut Vec<Action>) {
        for output in outputs {
            match output {
                Output::Send { to, message } => actions.push(Action::Send { to, message }),
                Output::Store { ticket, request } => {
                    actions.push(Action::Store { ticket, call: request.into() })
                }
                Output::Respond { id, response } => match self.ordered_ids.remove(&id) {
                    Some(id) => self.ordered_responses.push((id, response.into())),
                    None => {
                        if let count @ 1.. = response.substitute_count() {
                            self.substitute_counts.push((id, count));
                        }
                        actions.push(Action::Answer { request: id, answer: response.into() });
                    }
                },
                Output::Propose(command) => actions.push(Action::Propose(command)),
                Output::Redirect { shard, from, message } => {
                    self.transfers.push((shard, Event::Message { from, message }))
                }
                Output::Wake(shard) => self.transfers.push((shard, Event::Time)),
            }
        }
    }
}

/// Defines the methods that [`Node`] and [`Shard`] have in common.
macro_rules! released_methods {
    () => {
        fn pending(&mut self) -> &mut Pending {
            Pending::of(self.adapter_state_mut())
        }

        fn process_one(&mut self, now: Now, input: Input, actions: &mut Vec<Action>) {
            let outputs = self.process(now, [input]).drain().collect();
            self.pending().convert(outputs, actions);
        }

        pub fn step_ordered(
            &mut self,
            now: Now,
            ids: (RequestId, KeyspaceId),
            request: OrderedRequest,
            actions: &mut Vec<Action>,
        ) {
            let input = self.pending().begin_ordered(ids, request);
            self.process_one(now, input, actions);
        }

        pub fn take_ordered_responses(
            &mut self,
        ) -> impl Iterator<Item = (RequestId, OrderedResponse)> + '_ {
            self.pending().ordered_responses.drain(..)
        }

        pub fn substitute_count(&self, request: RequestId) -> u8 {
            Pending::substitute_count(self.adapter_state(), request)
        }

        pub fn report_corruption(
            &mut self,
            now: Now,
            family: ColumnFamily,
            span: &Span,
            actions: &mut Vec<Action>,
        ) {
            let input = Input::Corruption { family: family.into(), span: span.clone() };
            self.process_one(now, input, actions);
        }
    };
}

#[doc(hidden)]
impl Node {
    released_methods!();

    pub fn new(id: NodeId, seed: u64, engine_factory: EngineFactory) -> Node {
        Node::with_engines(id, seed, move |name| engine_factory(name).map(Into::into))
    }

    pub fn step(&mut self, now: Now, event: Event) -> Vec<Action> {
        let mut actions = Vec::new();
        self.step_into(now, event, &mut actions);
        actions
    }

    pub fn step_into(&mut self, now: Now, event: Event, actions: &mut Vec<Action>) {
        self.step_in_mode(now, event, QuorumMode::Default, actions);
    }

    pub fn step_in_mode(
        &mut self,
        now: Now,
        event: Event,
        mode: QuorumMode,
        actions: &mut Vec<Action>,
    ) {
        self.pending().substitute_counts.clear();
        self.process_one(now, event.in_mode(mode), actions);
    }
}

#[doc(hidden)]
impl Shard {
    released_methods!();

    pub fn step(&mut self, now: Now, event: Event, mode: QuorumMode, actions: &mut Vec<Action>) {
        self.pending().substitute_counts.clear();
        self.process_one(now, event.in_mode(mode), actions);
    }

    pub fn take_transfers(&mut self, transfers: &mut Vec<(usize, Event)>) {
        transfers.append(&mut self.pending().transfers);
    }
}

#[doc(hidden)]
impl Routes {
    pub fn shard_of_request(&self, keyspace: KeyspaceId, request: &Request) -> usize {
        self.shard_for(keyspace, &request.clone().into())
    }

    pub fn shard_of_ordered(&self, keyspace: KeyspaceId, request: &OrderedRequest) -> usize {
        self.shard_for(keyspace, &request.clone().into())
    }
}
