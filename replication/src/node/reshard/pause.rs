//! A tablet shard's side of resharding: stops the engine, and holds back its inputs.

use super::attempt::{Attempt, Progress};
use crate::base::ids::KeyspaceId;
use crate::node::host::{EngineHost, NodeState};
use crate::node::input::Input;
use crate::node::routes::{Routes, split_envelope};
use crate::protocol::{Engine, Handover, MessageSubject, Ticket};
use crate::request::RequestError;
use crate::storage::{ColumnFamily, Keys, StoreRequest};

/// Added to the number of an attempt, for the store request that follows those of the old engine.
pub(in crate::node) const BARRIER_TOKEN_BASE: u64 = 1 << 63;
/// Messages beyond this size are dropped, and their senders retransmit them.
const PARKED_BYTES_MAX: usize = 4 << 20;

#[derive(Debug)]
enum Stage {
    /// The engine receives only responses, so that its requests finish.
    Draining,
    /// The engine receives nothing.
    Stopped(Option<Handover>),
    /// The new engine loads its state.
    Loading(Vec<Option<Handover>>),
    /// An engine serves the keyspace again.
    Over,
}

/// The part of a tablet shard in one attempt.
#[derive(Debug)]
pub(in crate::node) struct Pause {
    number: u64,
    keyspace: KeyspaceId,
    stage: Stage,
    parked: Vec<Input>,
    parked_bytes: usize,
    /// The deadlines and the ids of the old engine's timers.
    timers: Vec<(u64, Ticket)>,
}

impl Pause {
    /// Returns `None` if the attempt is already committed.
    pub(in crate::node) fn new(attempt: &Attempt) -> Option<Pause> {
        attempt.handovers.is_none().then(|| Pause {
            number: attempt.number,
            keyspace: attempt.keyspace,
            stage: Stage::Draining,
            parked: Vec::new(),
            parked_bytes: 0,
            timers: Vec::new(),
        })
    }

    /// Follows the control shard's `attempt`, before the engines see the view that has it. Returns
    /// true if it has removed the old engine, so that a new one must be created.
    pub(in crate::node) fn follow(
        &mut self,
        host: &mut EngineHost,
        old: NodeState<'_>,
        attempt: Option<&Attempt>,
    ) -> bool {
        match (attempt.filter(|it| it.number == self.number), &self.stage) {
            (Some(Attempt { handovers: Some(handovers), .. }), Stage::Stopped(_)) => {
                host.stop(old, self.keyspace);
                self.stage = Stage::Loading(handovers.clone());
                return true;
            }
            (None, Stage::Draining | Stage::Stopped(_)) => {
                self.timers.drain(..).for_each(|(due_us, id)| host.io.timers.set(due_us, id));
                host.with_engine(old, self.keyspace, |engine, cx| engine.cluster_changed(cx));
                self.stage = Stage::Over;
            }
            _ => {}
        }
        false
    }

    /// Passes the handovers to a new engine of shard `index`, if they are for its keyspace.
    pub(in crate::node) fn prepare(&self, index: usize, id: KeyspaceId, engine: &mut dyn Engine) {
        if let Stage::Loading(handovers) = &self.stage
            && id == self.keyspace
        {
            for (shard, handover) in (1..).zip(handovers) {
                handover.iter().for_each(|handover| engine.take_over(handover, shard == index));
            }
        }
    }

    /// Returns the input if the shard may handle it now. Otherwise it is parked or rejected.
    pub(in crate::node) fn screen(
        &mut self,
        host: &mut EngineHost,
        routes: &Routes,
        input: Input,
    ) -> Option<Input> {
        let own = Some(self.keyspace);
        match (&input, &self.stage) {
            (_, Stage::Over) => return Some(input),
            (Input::Request { id, keyspace, .. }, _) if *keyspace == self.keyspace => {
                // Its response must come from this shard, which may lose the tablet.
                host.reject(*id, RequestError::PAUSED);
            }
            (Input::Message { message, .. }, stage) => {
                let (_, keyspace, body) = split_envelope(message.clone())?;
                let subject = || routes.keyspaces.get(&keyspace).map(|it| (it.classify)(&body));
                if keyspace != self.keyspace
                    || matches!(
                        (stage, subject()),
                        (Stage::Draining, Some(MessageSubject::Response(_)))
                    )
                {
                    return Some(input);
                }
                if self.parked_bytes < PARKED_BYTES_MAX {
                    self.parked_bytes += message.len() + size_of::<Input>();
                    self.parked.push(input);
                }
            }
            (Input::Stored { ticket, .. }, Stage::Stopped(_)) if ticket.keyspace == own => {
                self.parked.push(input)
            }
            (Input::Corruption { family, .. }, _) if family.keyspace() == own => {
                self.parked.push(input)
            }
            _ => return Some(input),
        }
        None
    }

    /// Enters the next stage if the engine is ready for it. Returns the progress to report.
    pub(in crate::node) fn advance(
        &mut self,
        host: &mut EngineHost,
        node: NodeState<'_>,
    ) -> Option<Progress> {
        match self.stage {
            Stage::Draining => {
                self.timers.extend(host.io.timers.take_all_of(self.keyspace));
                self.stage = Stage::Stopped(match host.enter(node, self.keyspace) {
                    Some((engine, mut cx)) => Some(engine.suspend(&mut cx)?),
                    None => None,
                });
                let read = StoreRequest::read(ColumnFamily::System, Keys::new());
                host.io.request_store(BARRIER_TOKEN_BASE + self.number, read);
                None
            }
            Stage::Loading(_) if host.has_loaded(self.keyspace) => {
                self.stage = Stage::Over;
                Some(Progress::Done(self.number))
            }
            _ => None,
        }
    }

    /// Handles the response to the barrier of any attempt. Returns the progress to report.
    pub(in crate::node) fn on_barrier(&self, token: u64) -> Option<Progress> {
        let Stage::Stopped(handover) = &self.stage else { return None };
        (token == BARRIER_TOKEN_BASE + self.number)
            .then(|| Progress::Stopped(self.number, handover.clone()))
    }

    /// Returns the parked inputs if the pause is over.
    pub(in crate::node) fn finish(&mut self) -> Option<Vec<Input>> {
        matches!(self.stage, Stage::Over).then(|| std::mem::take(&mut self.parked))
    }
}
