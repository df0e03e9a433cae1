//! Simulated clients, which generate the workload and record its history.
//!
//! Each client sends one request at a time to a random node and times out if no response arrives.
//! It sometimes retries a write whose outcome is unknown, usually through another node.

use super::ambush::Answered;
use super::history::{Discipline, Operation, Outcome, WriteId};
use super::run::{Happening, Simulation};
use crate::base::ids::{KeyspaceId, NodeId};
use crate::base::time::Timestamp;
use crate::engine::{
    Answer, Entry, Level, PAGE_BYTES_MAX, Read, Refusal, Request, RequestId, VALUE_BYTES_MAX, What,
    Write,
};
use crate::node::Event;
use crate::store::{Key, Span};
use crate::version::{OperationId, Seen};
use bytes::Bytes;
use std::collections::BTreeSet;

/// The timeout that clients set in their requests.
const TIMEOUT_MS: u32 = 700;
/// A client that has no response after this time assumes that the node is dead.
const GIVE_UP_US: u64 = 900_000;

/// A client's in-flight request.
#[derive(Clone, Debug)]
pub(super) struct Waiting {
    pub(super) request: RequestId,
    /// The node that received the request.
    node: NodeId,
    operation: Operation,
    /// The write, kept for a retry. `None` for a read.
    write: Option<Write>,
    /// Whether this is the read of a read-modify-write.
    then_writes: bool,
    tries: u32,
}

const _: () = assert!(VALUE_BYTES_MAX > 8);

pub(super) fn key(discipline: Discipline, key: u64) -> Key {
    Key::new(&partition(discipline, key), b"").expect("a short partition key is valid")
}

/// Returns the consistency level for writes of this workload.
fn write_level(discipline: Discipline) -> Level {
    match discipline {
        Discipline::Register => Level::Linearizable,
        Discipline::Local => Level::LocalQuorum,
        Discipline::Each => Level::EachQuorum,
        _ => Level::Quorum,
    }
}

fn partition(discipline: Discipline, key: u64) -> Vec<u8> {
    format!("{discipline:?}-{key}").into_bytes()
}

impl Simulation<'_> {
    fn keyspace_of(&self, discipline: Discipline) -> KeyspaceId {
        match discipline {
            Discipline::Last => self.last,
            _ => self.values,
        }
    }

    /// Starts a random operation, if the client is idle and the fault phase has not ended.
    pub(super) fn client_acts(&mut self, client: usize) {
        if !self.is_chaos || self.clients[client].is_some() {
            return;
        }
        let (discipline, keys) = match self.chance.below(10) {
            0..4 if self.plan.datacenters > 1 => match self.chance.below(2) {
                0 => (Discipline::Local, 4),
                _ => (Discipline::Each, 2),
            },
            0..4 => (Discipline::Values, 3),
            4..7 => (Discipline::Register, 2),
            7..9 => (Discipline::Bag, 30),
            9 if self.chance.in_thousand(300) => (Discipline::Brief, 5),
            9 if self.chance.in_thousand(600) => (Discipline::Over, 2),
            _ => (Discipline::Last, 2),
        };
        let key = self.chance.below(keys);
        let now_us = self.now_us;
        let begin = |level| Operation::begin(discipline, key, level, now_us);
        match discipline {
            Discipline::Values | Discipline::Local | Discipline::Each => {
                if self.chance.in_thousand(800) {
                    let then_writes = self.chance.in_thousand(600);
                    let operation = begin(self.read_level(discipline));
                    self.read(client, operation, then_writes);
                } else {
                    self.write(client, begin(write_level(discipline)), Some(Seen::NOTHING));
                }
            }
            Discipline::Register if self.chance.in_thousand(500) => {
                self.read(client, begin(Level::Linearizable), false);
            }
            Discipline::Register => {
                let operation = begin(Level::Linearizable);
                self.write(client, operation, None);
            }
            Discipline::Bag => {
                // A write at `ONE` may be lost if the plan destroys a node or corrupts its data.
                let weak = if self.plan.loses_nodes() { Level::TWO } else { Level::ONE };
                let level = if weak == Level::ONE && self.chance.in_thousand(300) {
                    Level::Any
                } else {
                    weak
                };
                let operation = begin(level);
                self.write(client, operation, Some(Seen::NOTHING));
            }
            Discipline::Brief => {
                let operation = begin(Level::Quorum);
                self.write(client, operation, None);
            }
            Discipline::Last | Discipline::Over => {
                let operation = begin(Level::Quorum);
                match self.chance.in_thousand(500) {
                    true => self.read(client, operation, false),
                    false => self.write(client, operation, None),
                }
            }
        }
    }

    /// Chooses the consistency level for a read of this workload.
    pub(super) fn read_level(&mut self, discipline: Discipline) -> Level {
        match discipline {
            Discipline::Each if self.chance.in_thousand(700) => Level::LocalQuorum,
            _ => write_level(discipline),
        }
    }

    pub(super) fn read(&mut self, client: usize, mut operation: Operation, then_writes: bool) {
        let (discipline, number) = (operation.discipline, operation.key);
        let what = match discipline {
            Discipline::Bag => {
                let span = Span::partition(&partition(discipline, number));
                What::Span { span, bytes_max: PAGE_BYTES_MAX }
            }
            _ => What::Keys(vec![key(discipline, number)]),
        };
        let read = Read { what, level: operation.level, timeout_ms: TIMEOUT_MS };
        let (request, node) = self.ask(client, &mut operation, Request::Read(read));
        let waiting = Waiting { request, node, operation, write: None, then_writes, tries: 1 };
        self.clients[client] = Some(waiting);
    }

    /// Writes without reading first. The write adds a sibling, or overwrites the key if it is a
    /// register.
    pub(super) fn write_blindly(&mut self, client: usize, key: (Discipline, u64)) {
        let operation = Operation::begin(key.0, key.1, write_level(key.0), self.now_us);
        let seen = (key.0 != Discipline::Register).then_some(Seen::NOTHING);
        self.write(client, operation, seen);
    }

    fn write(&mut self, client: usize, mut operation: Operation, seen: Option<Seen>) {
        self.last_write += 1;
        let id: WriteId = self.last_write;
        operation.write = Some(id);
        let may_remove = !operation.saw.is_empty() || operation.discipline == Discipline::Over;
        let is_removal = may_remove && self.chance.in_thousand(300);
        operation.is_deletion = is_removal;
        let value = (!is_removal).then(|| Bytes::copy_from_slice(&id.to_le_bytes()));
        let expires = (operation.discipline == Discipline::Brief)
            .then(|| self.wall_ms() + 100 + self.chance.below(2000));
        let key = key(operation.discipline, operation.key);
        let mut entries = vec![Entry { key, value, seen, expires }];
        if operation.discipline == Discipline::Bag {
            let partition = partition(operation.discipline, operation.key);
            let key = Key::new(&partition, b"twin").expect("a short partition key is valid");
            entries.push(Entry { key, ..entries[0].clone() });
        }
        let keyspace = self.keyspace_of(operation.discipline);
        let write = Write {
            entries,
            operation: OperationId(id),
            age_ms: None,
            level: operation.level,
            is_synced: true,
            timeout_ms: TIMEOUT_MS,
            taken: None,
            after: self.told.get(&(client, keyspace)).copied().unwrap_or_default(),
        };
        let (request, node) = self.ask(client, &mut operation, Request::Write(write.clone()));
        let (write, then_writes) = (Some(write), false);
        let waiting = Waiting { request, node, operation, write, then_writes, tries: 1 };
        self.clients[client] = Some(waiting);
    }

    /// Sends a request to a random node, which may be down, and starts the client's timeout.
    fn ask(
        &mut self,
        client: usize,
        operation: &mut Operation,
        request: Request,
    ) -> (RequestId, NodeId) {
        self.last_request += 1;
        let id = RequestId(self.last_request);
        self.requests.insert(id, client);
        // Each key of the `Local` workload is accessed through only one datacenter.
        let home = (operation.discipline == Discipline::Local).then_some(operation.key % 2);
        let is_near = |node: &NodeId| home.is_none_or(|it| it == self.datacenter(*node) as u64);
        let nodes: Vec<NodeId> = self.machines.keys().copied().filter(is_near).collect();
        let wanted = std::mem::take(&mut self.asked_next);
        let wanted: Vec<NodeId> = wanted.into_iter().filter(|it| nodes.contains(it)).collect();
        let nodes = if wanted.is_empty() { nodes } else { wanted };
        let node = *self.chance.pick(&nodes).expect("the cluster has an eligible node");
        (operation.datacenter, operation.client) = (self.datacenter(node), client);
        let keyspace = self.keyspace_of(operation.discipline);
        self.tell_asked(node, operation, &request);
        self.step(node, Event::Request { id, keyspace, request });
        self.happen(GIVE_UP_US, Happening::GivesUp(client, id));
        (id, node)
    }

    /// Records all in-flight operations with an unknown outcome, and ignores later responses to
    /// them.
    pub(super) fn abandon(&mut self) {
        let waiting = self.clients.iter_mut().filter_map(Option::take);
        self.history.extend(waiting.map(|waiting| waiting.operation));
        self.requests.clear();
    }

    pub(super) fn gives_up(&mut self, client: usize, request: RequestId) {
        if self.clients[client].as_ref().is_some_and(|waiting| waiting.request == request) {
            let operation = OperationId::NONE;
            let refusal = Refusal::Unknown { operation, acknowledged: 0 };
            self.answered(request, Answer::Refused(refusal));
        }
    }

    /// Delivers a response to its client, which records the outcome and continues.
    pub(super) fn answered(&mut self, request: RequestId, answer: Answer) {
        let Some(client) = self.requests.remove(&request) else { return };
        let Some(mut waiting) = self.clients[client].take_if(|it| it.request == request) else {
            return;
        };
        self.tell_answered(&waiting.operation, waiting.node, &answer);
        let time = match &answer {
            Answer::Written(receipt) => receipt.time,
            Answer::Read(page) => {
                page.entries.iter().map(|found| found.time).max().unwrap_or_default()
            }
            Answer::Refused(_) => Timestamp(0),
        };
        let keyspace = self.keyspace_of(waiting.operation.discipline);
        let told = self.told.entry((client, keyspace)).or_default();
        *told = time.max(*told);
        let is_watched = match waiting.operation.discipline {
            Discipline::Values | Discipline::Register => true,
            Discipline::Local | Discipline::Each => true,
            Discipline::Bag => waiting.write.is_some(),
            Discipline::Brief | Discipline::Last | Discipline::Over => false,
        };
        // The causal context of the value that was written or read, to check against the replicas.
        // Deletions are not checked, because tombstones may be purged at any time.
        let seen = match &answer {
            Answer::Written(receipt) if !waiting.operation.is_deletion && !receipt.is_deferred => {
                receipt.seen.first()
            }
            Answer::Read(page) => {
                let found = page.entries.first().filter(|found| !found.values.is_empty());
                found.map(|found| &found.seen)
            }
            _ => None,
        };
        let seen = seen.filter(|_| is_watched && self.plan.ambushes > 0).cloned();
        let mut outcome = match answer {
            Answer::Written(receipt) => Outcome::Written { is_deferred: receipt.is_deferred },
            Answer::Read(page) => {
                let id = |value: &crate::engine::Value| {
                    u64::from_le_bytes(value.value[..].try_into().expect("every written value has 8 bytes"))
                };
                // A bag value counts as present only if both keys have it, which checks that the
                // write was atomic.
                let sets = page.entries.iter().map(|found| found.values.iter().map(id).collect());
                let is_half = waiting.operation.discipline == Discipline::Bag && sets.len() == 1;
                let values: Option<BTreeSet<WriteId>> =
                    sets.reduce(|one: BTreeSet<WriteId>, other| &one & &other);
                let values = values.filter(|_| !is_half).unwrap_or_default();
                if waiting.then_writes {
                    let seen = page.entries[0].seen.clone();
                    self.replace(client, &waiting.operation, &values, seen);
                }
                Outcome::Read(values)
            }
            Answer::Refused(refusal) => {
                let is_unknown = matches!(refusal, Refusal::Unknown { .. } | Refusal::Forgotten);
                if is_unknown && waiting.tries < 2 && self.chance.in_thousand(700) {
                    return self.try_again(client, waiting);
                }
                let name = format!("{refusal:?}");
                let name = name.split([' ', '{']).next().unwrap_or("").to_owned();
                *self.refusals.entry(name.clone()).or_default() += 1;
                match is_unknown {
                    true => Outcome::Unknown,
                    false => {
                        if waiting.write.is_some() && waiting.tries == 1 {
                            self.echo_refused(waiting.node);
                        }
                        Outcome::Refused(name)
                    }
                }
            }
        };
        if waiting.tries > 1 && matches!(outcome, Outcome::Refused(_)) {
            // The last attempt had no effect, but an earlier one may have.
            outcome = Outcome::Unknown;
        }
        let is_told = !matches!(outcome, Outcome::Unknown);
        waiting.operation.outcome = outcome;
        waiting.operation.end_us = if is_told { self.now_us } else { u64::MAX };
        if let Some(seen) = seen {
            let (node, operation) = (waiting.node, waiting.operation.clone());
            let answered = Answered {
                node,
                operation,
                holding: Vec::new(),
                lacking: Vec::new(),
                is_struck: false,
            };
            self.watch_answer(client, answered, &seen);
        }
        let key = (waiting.operation.discipline, waiting.operation.key);
        let is_written = waiting.operation.is_acknowledged();
        self.history.push(waiting.operation);
        if key.0 == Discipline::Over && is_written && self.chance.in_thousand(700) {
            // Follow up immediately, probably through a node that the previous write has not
            // reached yet.
            let operation = Operation::begin(key.0, key.1, Level::Quorum, self.now_us);
            match self.chance.in_thousand(500) {
                true => self.write(client, operation, None),
                false => self.read(client, operation, false),
            }
        }
        self.pause(client);
    }

    /// Schedules the client's next operation after a random pause. Witnesses have no operations of
    /// their own.
    fn pause(&mut self, client: usize) {
        if client < self.plan.clients {
            let pause = 1000 + self.chance.below(self.plan.pause_us);
            self.happen(pause, Happening::Client(client));
        }
    }

    /// Starts a write that replaces the values returned by `read`.
    fn replace(&mut self, client: usize, read: &Operation, saw: &BTreeSet<WriteId>, seen: Seen) {
        let operation = Operation {
            saw: saw.clone(),
            begin_us: self.now_us,
            level: write_level(read.discipline),
            outcome: Outcome::Unknown,
            ..read.clone()
        };
        self.write(client, operation, Some(seen));
    }

    fn try_again(&mut self, client: usize, mut waiting: Waiting) {
        let Some(write) = &mut waiting.write else {
            // A failed read is left out of the history.
            return self.pause(client);
        };
        let age_us = self.now_us - waiting.operation.begin_us;
        write.age_ms = Some((age_us / 1000) as u32);
        let request = Request::Write(write.clone());
        (waiting.request, waiting.node) = self.ask(client, &mut waiting.operation, request);
        waiting.tries += 1;
        self.clients[client] = Some(waiting);
    }
}
