//! A shard that runs engines for some of the node's tablets, and follows the control shard.

use super::board::{Board, View};
use super::host::{EngineHost, NodeState};
use super::input::Input;
use super::requests;
use super::reshard::{BARRIER_TOKEN_BASE, Pause, Progress};
use super::routes::parse_envelope;
use crate::base::ids::{Epoch, KeyspaceId, NodeId};
use crate::cluster::Keyspace;
use crate::protocol::{Engine, EngineContext, Now, Output, Outputs, Ticket};
use crate::storage::{ColumnFamily, Keys, StoreRequest};
use bytes::Buf;
use std::sync::Arc;

#[derive(Debug)]
pub(super) struct TabletShard {
    pub(super) host: EngineHost,
    node: NodeId,
    board: Arc<Board>,
    pub(super) view: Arc<View>,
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
    wakes_control: bool,
    /// Set while a keyspace is being resharded.
    pause: Option<Pause>,
}

fn state_of(id: NodeId, view: &View) -> NodeState<'_> {
    NodeState {
        id,
        cluster: &view.cluster,
        peers: &view.peers,
        saved_epoch: view.saved_epoch,
        synced_epoch: view.synced_epoch,
    }
}

/// Returns the keyspace whose engine handles `input`.
#[inline(always)]
fn keyspace_of(input: &Input) -> Option<KeyspaceId> {
    match input {
        Input::Request { keyspace, .. } => Some(*keyspace),
        Input::Message { message, .. } => parse_envelope(message).map(|envelope| envelope.1),
        Input::Stored { ticket, .. } => ticket.keyspace,
        Input::Cluster(_) | Input::Corruption { .. } | Input::Time => None,
    }
}

/// Passes a request, a message or the result of a store request to `engine`. Returns the input if
/// it is not for that engine.
#[inline(always)]
fn deliver(engine: &mut dyn Engine, cx: &mut EngineContext<'_>, input: Input) -> Option<Input> {
    match input {
        Input::Request { id, keyspace, request } if keyspace == cx.id => {
            requests::submit(engine, cx, id, request)
        }
        Input::Message { from, mut message } => match parse_envelope(&message) {
            // The message was routed in this shard's epoch or an earlier one.
            Some((epoch, keyspace, length)) if keyspace == cx.id => {
                message.advance(length);
                engine.receive(cx, from, epoch, message);
            }
            _ => return Some(Input::Message { from, message }),
        },
        Input::Stored { ticket, result } if ticket.keyspace == Some(cx.id) => {
            engine.stored(cx, ticket.token, result)
        }
        other => return Some(other),
    }
    None
}

impl TabletShard {
    pub(super) fn new(node: NodeId, host: EngineHost, board: Arc<Board>) -> TabletShard {
        TabletShard {
            host,
            node,
            board,
            view: Arc::default(),
            view_version: 0,
            begun_incarnation: 0,
            ended_incarnation: 0,
            starting: Vec::new(),
            ready_epoch: Epoch(0),
            contacted_count: 0,
            wakes_control: false,
            pause: None,
        }
    }

    /// See [`Shard::process`](super::Shard::process). A burst reads and writes the state that it
    /// shares with the other shards only once.
    pub(super) fn process(
        &mut self,
        now: Now,
        inputs: impl IntoIterator<Item = Input>,
    ) -> &mut Outputs {
        self.host.io.now = now;
        if let Some(view) = self.board.newer_view(&mut self.view_version) {
            self.adopt(view);
        }
        let counter = self.board.load_counter(&mut self.host.identity);
        let mut inputs = inputs.into_iter();
        let mut next = inputs.next();
        while let Some(input) = next {
            next = match self.pause {
                None => self.handle_run(input, &mut inputs),
                Some(_) => {
                    self.handle_paused(input);
                    inputs.next()
                }
            };
            let (host, node) = (&mut self.host, state_of(self.node, &self.view));
            while let Some(Ticket { keyspace: Some(id), token }) = host.io.take_due_timer() {
                host.with_engine(node, id, |engine, cx| engine.wake(cx, token));
            }
        }
        if self.pause.is_some() {
            self.advance_pause();
        }
        self.board.store_counter(&self.host.identity, counter);
        self.report_status();
        &mut self.host.io.outputs
    }

    /// Handles `first`, and the inputs after it that are for the same engine. Returns the next one.
    fn handle_run(
        &mut self,
        first: Input,
        rest: &mut impl Iterator<Item = Input>,
    ) -> Option<Input> {
        let (keyspace, node) = (keyspace_of(&first), state_of(self.node, &self.view));
        let entered = keyspace.filter(|_| self.host.has_started());
        let Some((engine, mut cx)) = entered.and_then(|id| self.host.enter(node, id)) else {
            self.handle_alone(first);
            return rest.next();
        };
        let other = deliver(engine, &mut cx, first);
        debug_assert!(other.is_none(), "the first input has selected the engine");
        for input in rest {
            if let Some(other) = deliver(engine, &mut cx, input) {
                return Some(other);
            }
        }
        None
    }

    #[cold]
    fn handle_paused(&mut self, input: Input) {
        let (host, routes) = (&mut self.host, &self.view.routes);
        if let Some(input) = self.pause.as_mut().and_then(|pause| pause.screen(host, routes, input))
        {
            self.handle_alone(input);
        }
    }

    #[cold]
    fn advance_pause(&mut self) {
        let Some(pause) = &mut self.pause else { return };
        let progress = pause.advance(&mut self.host, state_of(self.node, &self.view));
        if let Some(parked) = pause.finish() {
            self.pause = None;
            parked.into_iter().for_each(|input| self.handle_alone(input));
        }
        self.report_resharding(progress);
    }

    fn report_resharding(&mut self, progress: Option<Progress>) {
        if let Some(progress) = progress {
            self.board.status(self.host.position.index).resharding = progress;
            self.wakes_control = true;
        }
    }

    fn handle_alone(&mut self, input: Input) {
        let (host, node) = (&mut self.host, state_of(self.node, &self.view));
        match input {
            Input::Request { id, keyspace, request } => host.request(node, id, keyspace, request),
            Input::Stored { ticket: Ticket { keyspace: None, token }, .. }
                if token >= BARRIER_TOKEN_BASE =>
            {
                self.report_resharding(self.pause.as_ref().and_then(|it| it.on_barrier(token)));
            }
            Input::Stored { ticket: Ticket { keyspace: None, token }, .. } => {
                let mut status = self.board.status(host.position.index);
                status.adopted_epoch = status.adopted_epoch.max(Epoch(token));
                self.board.announce_status();
                self.wakes_control = true;
            }
            Input::Corruption { family, span } => host.report_corruption(node, family, &span),
            input => {
                if let Some(id) = keyspace_of(&input) {
                    host.with_engine(node, id, |engine, cx| {
                        let other = deliver(engine, cx, input);
                        debug_assert!(other.is_none(), "the input has selected the engine");
                    });
                }
            }
        }
    }

    /// Adopts the control shard's latest view.
    fn adopt(&mut self, view: Arc<View>) {
        let (now, host) = (self.host.io.now, &mut self.host);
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
        let attempt = self.view.resharding.as_ref();
        if self.pause.is_none() {
            self.pause = attempt.and_then(Pause::new);
        }
        let follow = |pause: &mut Pause| pause.follow(host, state_of(self.node, &old), attempt);
        if self.pause.as_mut().is_some_and(follow)
            || old.cluster.epoch() != self.view.cluster.epoch()
        {
            self.update_engines(&old);
        }
    }

    /// Stops, creates and notifies engines for a new epoch or new routes.
    fn update_engines(&mut self, old: &View) {
        let (host, view) = (&mut self.host, &*self.view);
        host.stop_dropped(state_of(self.node, old), &view.cluster);
        let is_new_here = |(id, _): &(KeyspaceId, &Keyspace)| {
            let route = view.routes.keyspaces.get(id).filter(|_| !host.engines.contains_key(id));
            route.is_some_and(|it| it.shard_tablets.all().any(|it| host.position.owns(*id, it)))
        };
        let create = |(id, keyspace): (KeyspaceId, &Keyspace)| {
            let mut engine = host.create_engine(keyspace)?;
            self.pause.iter().for_each(|it| it.prepare(host.position.index, id, &mut *engine));
            Some((id, engine))
        };
        let engines: Vec<_> =
            view.cluster.keyspaces().filter(is_new_here).filter_map(create).collect();
        self.starting.extend(engines.iter().map(|(id, _)| *id));
        let has_same_tablets = engines.is_empty()
            && old.routes.keyspaces.keys().eq(view.routes.keyspaces.keys())
            && (old.routes.keyspaces.values().zip(view.routes.keyspaces.values()))
                .all(|(old, new)| old.tablet_count() == new.tablet_count());
        host.announce(state_of(self.node, view), &view.routes, &old.cluster, engines);
        if !has_same_tablets {
            self.board.status(host.position.index).direct_reads = host.direct_reads();
        }
        // Store requests run in order, so the response proves that all earlier ones have run.
        let read = StoreRequest::read(ColumnFamily::System, Keys::new());
        host.io.request_store(view.cluster.epoch().0, read);
    }

    /// Publishes the changes of this shard's status.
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
            while self.starting.pop_if(|id| host.has_loaded(*id)).is_some() {}
            if self.starting.is_empty() {
                self.ready_epoch = self.view.cluster.epoch();
                self.board.status(index).ready_epoch = self.ready_epoch;
            }
        }
        if std::mem::take(&mut self.wakes_control) {
            self.host.io.outputs.push_other(Output::Wake(0));
        }
    }
}
