//! A shard that runs engines for some of the node's tablets, and follows the control shard.

use super::board::{Board, View};
use super::host::{EngineHost, NodeState};
use super::routes::split_envelope;
use super::{EngineFactory, Event};
use crate::base::ids::{Epoch, KeyspaceId, NodeId};
use crate::cluster::Keyspace;
use crate::engine::{Action, Now, OrderedRequest, QuorumMode, RequestId, Ticket};
use crate::store::{ColumnFamily, Keys, Span, StoreRequest};
use std::sync::Arc;

#[derive(Debug)]
pub(super) struct TabletShard {
    pub(super) host: EngineHost,
    node: NodeId,
    engine_factory: EngineFactory,
    board: Arc<Board>,
    view: Arc<View>,
    view_version: u64,
    /// The number of the latest incarnation that this shard has begun, and of the latest that it
    /// has reported as ended.
    begun_incarnation: u64,
    ended_incarnation: u64,
    /// The keyspaces whose engines may still be loading their state.
    starting: Vec<KeyspaceId>,
    ready_epoch: Epoch,
    /// The size of `host.contacted` when it was last reported.
    contacted_count: usize,
    /// The control shard must take a step, to see this shard's status.
    pub(super) wakes_control: bool,
}

fn state_of(now: Now, id: NodeId, view: &View) -> NodeState<'_> {
    NodeState {
        now,
        id,
        cluster: &view.cluster,
        peers: &view.peers,
        saved_epoch: view.saved_epoch,
        synced_epoch: view.synced_epoch,
        allows_sloppy_quorums: view.allows_sloppy_quorums,
    }
}

impl TabletShard {
    pub(super) fn new(
        node: NodeId,
        engine_factory: EngineFactory,
        host: EngineHost,
        board: Arc<Board>,
    ) -> TabletShard {
        TabletShard {
            host,
            node,
            engine_factory,
            board,
            view: Arc::default(),
            view_version: 0,
            begun_incarnation: 0,
            ended_incarnation: 0,
            starting: Vec::new(),
            ready_epoch: Epoch(0),
            contacted_count: 0,
            wakes_control: false,
        }
    }

    pub(super) fn step(
        &mut self,
        now: Now,
        event: Event,
        mode: QuorumMode,
        actions: &mut Vec<Action>,
    ) {
        self.host.substitute_counts.clear();
        self.follow_view(now, actions);
        let counter = self.board.load_counter(&mut self.host.identity);
        let (host, node) = (&mut self.host, state_of(now, self.node, &self.view));
        match event {
            Event::Request { id, keyspace, request } => {
                host.request(node, (id, keyspace), request, mode, actions);
            }
            // The message was routed in this shard's epoch or an earlier one.
            Event::Message { from, message } => {
                if let Some((epoch, id, body)) = split_envelope(&message) {
                    host.with_engine(node, id, actions, |engine, cx| {
                        engine.receive(cx, from, epoch, body);
                    });
                }
            }
            Event::Stored { ticket: Ticket { keyspace: Some(id), token }, reply } => {
                host.with_engine(node, id, actions, |engine, cx| engine.stored(cx, token, reply));
            }
            Event::Stored { ticket: Ticket { keyspace: None, token }, .. } => {
                let mut status = self.board.status(host.position.index);
                status.adopted_epoch = status.adopted_epoch.max(Epoch(token));
                self.board.announce_status();
                self.wakes_control = true;
            }
            Event::Cluster(_) | Event::Time => {}
        }
        while let Some(Ticket { keyspace: Some(id), token }) = host.timers.take_due(now.steady_us) {
            host.with_engine(node, id, actions, |engine, cx| engine.wake(cx, token));
        }
        self.board.store_counter(&self.host.identity, counter);
        self.report_status();
    }

    pub(super) fn step_ordered(
        &mut self,
        now: Now,
        ids: (RequestId, KeyspaceId),
        request: OrderedRequest,
        actions: &mut Vec<Action>,
    ) {
        self.follow_view(now, actions);
        self.host.ordered_request(state_of(now, self.node, &self.view), ids, request, actions);
        self.report_status();
    }

    pub(super) fn report_corruption(
        &mut self,
        now: Now,
        family: ColumnFamily,
        span: &Span,
        actions: &mut Vec<Action>,
    ) {
        self.host.report_corruption(state_of(now, self.node, &self.view), family, span, actions);
    }

    /// Adopts the control shard's latest view.
    #[inline]
    fn follow_view(&mut self, now: Now, actions: &mut Vec<Action>) {
        if let Some(view) = self.board.newer_view(&mut self.view_version) {
            self.adopt(now, view, actions);
        }
    }

    fn adopt(&mut self, now: Now, view: Arc<View>, actions: &mut Vec<Action>) {
        let host = &mut self.host;
        if let Some((first, latest)) = view.incarnations
            && latest.birth > self.begun_incarnation
        {
            // The first incarnation identifies the process.
            host.identity.begin(first);
            host.identity.begin(latest);
            self.begun_incarnation = latest.birth;
        }
        // Views arrive at every tick, so a gap is a pause of this shard or of the whole node.
        host.counter_history.tick(now.steady_us);
        view.last_dots.iter().for_each(|dot| host.counter_history.record(now.steady_us, *dot));
        host.contacted.clear();
        self.contacted_count = 0;
        let old = std::mem::replace(&mut self.view, view);
        if old.cluster.epoch() != self.view.cluster.epoch() {
            self.adopt_epoch(now, &old, actions);
        }
    }

    fn adopt_epoch(&mut self, now: Now, old: &View, actions: &mut Vec<Action>) {
        let (host, view) = (&mut self.host, &*self.view);
        host.stop_dropped(state_of(now, self.node, old), &view.cluster, actions);
        let is_new_here = |(id, keyspace): &(KeyspaceId, &Keyspace)| {
            old.cluster.keyspace(*id).is_err()
                && view.routes.keyspaces.contains_key(id)
                && keyspace.settings().tablets.all().any(|it| host.position.owns(*id, it))
        };
        let create = |(id, keyspace): (KeyspaceId, &Keyspace)| {
            Some((id, (self.engine_factory)(&keyspace.settings().engine)?))
        };
        let engines: Vec<_> =
            view.cluster.keyspaces().filter(is_new_here).filter_map(create).collect();
        self.starting.extend(engines.iter().map(|(id, _)| *id));
        let has_same_keyspaces =
            engines.is_empty() && old.routes.keyspaces.len() == view.routes.keyspaces.len();
        host.announce(state_of(now, self.node, view), &old.cluster, engines, actions);
        if !has_same_keyspaces {
            self.board.status(host.position.index).direct_reads = host.direct_reads();
        }
        // Store requests run in order, so the response proves that all earlier ones have run.
        let ticket = Ticket { keyspace: None, token: view.cluster.epoch().0 };
        let call = StoreRequest::Read(ColumnFamily::System, Keys::new());
        actions.push(Action::Store { ticket, call });
    }

    /// Publishes the changes of this shard's status.
    #[inline]
    fn report_status(&mut self) {
        let (host, index) = (&self.host, self.host.position.index);
        if host.contacted.len() > self.contacted_count {
            self.contacted_count = host.contacted.len();
            self.board.status(index).contacted.extend(&host.contacted);
        }
        if host.identity.incarnation().is_none() && self.ended_incarnation < self.begun_incarnation
        {
            self.ended_incarnation = self.begun_incarnation;
            self.board.status(index).ended_incarnation = self.ended_incarnation;
            self.board.announce_status();
            self.wakes_control = true;
        }
        if self.ready_epoch < self.view.cluster.epoch() {
            let has_started = |id: &mut KeyspaceId| {
                host.engines.get(id).is_none_or(|engine| engine.has_started())
            };
            while self.starting.pop_if(has_started).is_some() {}
            if self.starting.is_empty() {
                self.ready_epoch = self.view.cluster.epoch();
                self.board.status(index).ready_epoch = self.ready_epoch;
            }
        }
    }
}
