//! Simulated clients, which generate the workload and record its history.
//!
//! Each client sends one request at a time to a random node and times out if no response arrives.
//! It sometimes retries a write whose outcome is unknown, usually through another node.
//! [`WorkloadKind`] (the `discipline` of an operation) describes the access patterns.

use super::history::{Operation, Outcome, WorkloadKind, WriteId};
use super::run::{SimEvent, Simulation};
use super::sloppy::is_sloppy_key;
use super::targeted_faults::CompletedOperation;
use crate::base::ids::{KeyspaceId, NodeId};
use crate::base::time::Timestamp;
use crate::node::Input;
use crate::protocol::RequestId;
use crate::request::{
    Entry, Level, PAGE_BYTES_MAX, Read, ReadTarget, Request, RequestError, Response,
    VALUE_BYTES_MAX, Write,
};
use crate::storage::{Key, PageLimits, Span};
use crate::version::{CausalContext, OperationId};
use bytes::Bytes;
use std::collections::BTreeSet;

/// The timeout that clients set in their requests.
const TIMEOUT_MS: u32 = 700;
/// A client that has no response after this time assumes that the node is dead.
const CLIENT_TIMEOUT_US: u64 = 900_000;

/// A client's in-flight request.
#[derive(Clone, Debug)]
pub(super) struct PendingRequest {
    pub(super) request: RequestId,
    /// The node that received the request.
    node: NodeId,
    operation: Operation,
    /// The write, kept for a retry. `None` for a read.
    write: Option<Write>,
    /// Whether this is the read of a read-modify-write.
    then_writes: bool,
    attempts: u32,
}

const _: () = assert!(VALUE_BYTES_MAX > 8);

pub(super) fn key(workload: WorkloadKind, key: u64) -> Key {
    Key::new(&partition(workload, key), b"").expect("a short partition key is valid")
}

/// Returns the consistency level for writes of this workload.
fn write_level(workload: WorkloadKind) -> Level {
    match workload {
        WorkloadKind::Register => Level::Linearizable,
        WorkloadKind::Local => Level::LocalQuorum,
        WorkloadKind::Each => Level::EachQuorum,
        _ => Level::Quorum,
    }
}

pub(super) fn partition(workload: WorkloadKind, key: u64) -> Vec<u8> {
    format!("{workload:?}-{key}").into_bytes()
}

impl Simulation<'_> {
    fn keyspace_of(&self, workload: WorkloadKind) -> KeyspaceId {
        match workload {
            WorkloadKind::Last => self.lww_keyspace,
            _ => self.siblings_keyspace,
        }
    }

    /// Starts a random operation, if the client is idle and the fault phase has not ended.
    pub(super) fn start_operation(&mut self, client: usize) {
        if !self.is_fault_phase || self.clients[client].is_some() {
            return;
        }
        let (workload, key_count) = match self.random.below(10) {
            0..4 if self.plan.datacenters > 1 => match self.random.below(2) {
                0 => (WorkloadKind::Local, 4),
                _ => (WorkloadKind::Each, 2),
            },
            0..4 => (WorkloadKind::Values, 3),
            4..7 => (WorkloadKind::Register, 2),
            7..9 => (WorkloadKind::Bag, 30),
            9 if self.random.per_mille(300) => (WorkloadKind::Brief, 5),
            9 if self.random.per_mille(600) => (WorkloadKind::Over, 2),
            _ => (WorkloadKind::Last, 2),
        };
        let key = self.random.below(key_count);
        let key = self.choose_key(workload, key);
        let now_us = self.now_us;
        let begin = |level| Operation::begin(workload, key, level, now_us);
        match workload {
            WorkloadKind::Values | WorkloadKind::Local | WorkloadKind::Each => {
                if self.random.per_mille(800) {
                    let then_writes = self.random.per_mille(600);
                    let operation = begin(self.read_level(workload));
                    self.read(client, operation, then_writes);
                } else {
                    self.write(client, begin(write_level(workload)), Some(CausalContext::EMPTY));
                }
            }
            WorkloadKind::Register if self.random.per_mille(500) => {
                self.read(client, begin(Level::Linearizable), false);
            }
            WorkloadKind::Register => {
                let operation = begin(Level::Linearizable);
                self.write(client, operation, None);
            }
            WorkloadKind::Bag => {
                // A write at `ONE` may be lost if the plan destroys a node or corrupts its data.
                let weak_level = if self.plan.loses_nodes() { Level::TWO } else { Level::ONE };
                let level = if weak_level == Level::ONE && self.random.per_mille(300) {
                    Level::Any
                } else {
                    weak_level
                };
                let operation = begin(level);
                self.write(client, operation, Some(CausalContext::EMPTY));
            }
            WorkloadKind::Brief => {
                let operation = begin(Level::Quorum);
                self.write(client, operation, None);
            }
            WorkloadKind::Last | WorkloadKind::Over => {
                let operation = begin(Level::Quorum);
                match self.random.per_mille(500) {
                    true => self.read(client, operation, false),
                    false => self.write(client, operation, None),
                }
            }
        }
    }

    /// Chooses the consistency level for a read of this workload.
    pub(super) fn read_level(&mut self, workload: WorkloadKind) -> Level {
        match workload {
            WorkloadKind::Each if self.random.per_mille(700) => Level::LocalQuorum,
            _ => write_level(workload),
        }
    }

    pub(super) fn read(&mut self, client: usize, mut operation: Operation, then_writes: bool) {
        let (workload, number) = (operation.discipline, operation.key);
        let target = match workload {
            WorkloadKind::Bag => {
                let span = Span::partition(&partition(workload, number));
                ReadTarget::Span { span, limits: PageLimits::bytes(PAGE_BYTES_MAX as usize) }
            }
            _ => ReadTarget::key(key(workload, number)),
        };
        let read = Read { timeout_ms: TIMEOUT_MS, ..Read::new(target, operation.level) };
        let (request, node) = self.send_request(client, &mut operation, Request::Read(read));
        let pending =
            PendingRequest { request, node, operation, write: None, then_writes, attempts: 1 };
        self.clients[client] = Some(pending);
    }

    /// Writes without reading first. The write adds a sibling, or overwrites the key if it is a
    /// register.
    pub(super) fn blind_write(&mut self, client: usize, key: (WorkloadKind, u64)) {
        let operation = Operation::begin(key.0, key.1, write_level(key.0), self.now_us);
        let causal_context = (key.0 != WorkloadKind::Register).then_some(CausalContext::EMPTY);
        self.write(client, operation, causal_context);
    }

    fn write(
        &mut self,
        client: usize,
        mut operation: Operation,
        causal_context: Option<CausalContext>,
    ) {
        self.last_write += 1;
        let id: WriteId = self.last_write;
        operation.write = Some(id);
        let may_delete = !operation.saw.is_empty() || operation.discipline == WorkloadKind::Over;
        let is_deletion = may_delete && self.random.per_mille(300);
        operation.is_deletion = is_deletion;
        let value = (!is_deletion).then(|| Bytes::copy_from_slice(&id.to_le_bytes()));
        let expires = (operation.discipline == WorkloadKind::Brief)
            .then(|| self.wall_ms() + 100 + self.random.below(2000));
        let key = key(operation.discipline, operation.key);
        let mut entries = vec![Entry { key, value, seen: causal_context, expires }];
        if operation.discipline == WorkloadKind::Bag {
            let partition = partition(operation.discipline, operation.key);
            let key = Key::new(&partition, b"twin").expect("a short partition key is valid");
            entries.push(Entry { key, ..entries[0].clone() });
        }
        let keyspace = self.keyspace_of(operation.discipline);
        let mut after =
            self.latest_timestamps.get(&(client, keyspace)).copied().unwrap_or_default();
        if operation.discipline == WorkloadKind::Register && id.is_multiple_of(4) {
            // A register must not depend on timestamps, so make some of them far too late.
            after = Timestamp::from_millis(self.wall_ms() + 5000);
        }
        let write = Write {
            operation: OperationId(id),
            is_synced: true,
            timeout_ms: TIMEOUT_MS,
            after,
            ..Write::new(entries, operation.level)
        };
        let (request, node) =
            self.send_request(client, &mut operation, Request::Write(write.clone()));
        let (write, then_writes) = (Some(write), false);
        let pending = PendingRequest { request, node, operation, write, then_writes, attempts: 1 };
        self.clients[client] = Some(pending);
    }

    /// Sends a request to a random node, which may be down, and starts the client's timeout.
    fn send_request(
        &mut self,
        client: usize,
        operation: &mut Operation,
        request: Request,
    ) -> (RequestId, NodeId) {
        self.last_request += 1;
        let id = RequestId(self.last_request);
        self.requests.insert(id, client);
        // Each key of the `Local` workload is accessed through only one datacenter.
        let required_datacenter =
            (operation.discipline == WorkloadKind::Local).then_some(operation.key % 2);
        let is_eligible = |node: &NodeId| {
            required_datacenter.is_none_or(|candidate| candidate == self.datacenter(*node) as u64)
        };
        let nodes: Vec<NodeId> = self.machines.keys().copied().filter(is_eligible).collect();
        self.prefer_running_nodes();
        let preferred = std::mem::take(&mut self.next_targets);
        let preferred: Vec<NodeId> =
            preferred.into_iter().filter(|candidate| nodes.contains(candidate)).collect();
        let nodes = if preferred.is_empty() { nodes } else { preferred };
        let node = *self.random.pick(&nodes).expect("the cluster has an eligible node");
        (operation.datacenter, operation.client) = (self.datacenter(node), client);
        let keyspace = self.keyspace_of(operation.discipline);
        self.log_request(node, operation, &request);
        let request = request.with_mode(self.quorum_mode(operation));
        self.step(node, Input::Request { id, keyspace, request });
        self.schedule(CLIENT_TIMEOUT_US, SimEvent::ClientTimeout(client, id));
        (id, node)
    }

    /// Records all in-flight operations with an unknown outcome, and ignores later responses to
    /// them.
    pub(super) fn abandon_requests(&mut self) {
        let pending = self.clients.iter_mut().filter_map(Option::take);
        self.history.extend(pending.map(|pending| pending.operation));
        self.requests.clear();
    }

    pub(super) fn on_client_timeout(&mut self, client: usize, request: RequestId) {
        if self.clients[client].as_ref().is_some_and(|pending| pending.request == request) {
            let operation = OperationId::NONE;
            let error = RequestError::Unknown { operation, acknowledged: 0 };
            self.on_response(request, Response::Error(error));
        }
    }

    /// Delivers a response to its client, which records the outcome and continues.
    pub(super) fn on_response(&mut self, request: RequestId, response: Response) {
        let Some(client) = self.requests.remove(&request) else {
            return self.on_bulk_response(request, response);
        };
        let Some(mut pending) = self.clients[client].take_if(|it| it.request == request) else {
            self.immediate_response = Some(response);
            return;
        };
        self.log_response(&pending.operation, pending.node, &response);
        let time = match &response {
            Response::Written(receipt) => receipt.time,
            Response::Read(page) => {
                page.entries.iter().map(|entry| entry.time).max().unwrap_or_default()
            }
            _ => Timestamp(0),
        };
        let keyspace = self.keyspace_of(pending.operation.discipline);
        let latest = self.latest_timestamps.entry((client, keyspace)).or_default();
        if pending.operation.discipline != WorkloadKind::Register {
            *latest = time.max(*latest);
        }
        let is_inspected = match pending.operation.discipline {
            WorkloadKind::Values | WorkloadKind::Register => true,
            WorkloadKind::Local | WorkloadKind::Each => true,
            WorkloadKind::Bag => pending.write.is_some(),
            WorkloadKind::Brief | WorkloadKind::Last | WorkloadKind::Over => false,
        };
        let is_inspected = is_inspected && !is_sloppy_key(&pending.operation);
        // The causal context of the value that was written or read, to check against the replicas.
        // Deletions are not checked, because tombstones may be purged at any time.
        let causal_context = match &response {
            Response::Written(receipt)
                if !pending.operation.is_deletion && !receipt.is_deferred =>
            {
                receipt.seen.first()
            }
            Response::Read(page) => {
                let entry = page.entries.first().filter(|entry| !entry.values.is_empty());
                entry.map(|entry| &entry.seen)
            }
            _ => None,
        };
        let causal_context =
            causal_context.filter(|_| is_inspected && self.plan.ambushes > 0).cloned();
        let mut outcome = match response {
            Response::Transaction(_)
            | Response::Changes(_)
            | Response::Gap { .. }
            | Response::Feed(_)
            | Response::Bounds(_) => {
                unreachable!("these clients only read and write")
            }
            Response::Written(receipt) => Outcome::Written { is_deferred: receipt.is_deferred },
            Response::Read(page) => {
                let id = |value: &crate::request::Value| {
                    u64::from_le_bytes(
                        value.value[..].try_into().expect("every written value has 8 bytes"),
                    )
                };
                // A bag value counts as present only if both keys have it, which checks that the
                // write was atomic.
                let value_sets =
                    page.entries.iter().map(|entry| entry.values.iter().map(id).collect());
                let has_only_one_key =
                    pending.operation.discipline == WorkloadKind::Bag && value_sets.len() == 1;
                let values: Option<BTreeSet<WriteId>> =
                    value_sets.reduce(|one: BTreeSet<WriteId>, other| &one & &other);
                let values = values.filter(|_| !has_only_one_key).unwrap_or_default();
                if pending.then_writes {
                    let causal_context = page.entries[0].seen.clone();
                    self.replace(client, &pending.operation, &values, causal_context);
                }
                Outcome::Read(values)
            }
            Response::Error(error) => {
                let is_unknown = error.is_unknown_outcome();
                if is_unknown && pending.attempts < 2 && self.random.per_mille(700) {
                    return self.retry(client, pending);
                }
                let name = format!("{error:?}");
                let name = name.split([' ', '{']).next().unwrap_or("").to_owned();
                *self.error_counts.entry(name.clone()).or_default() += 1;
                match is_unknown {
                    true => Outcome::Unknown,
                    false => {
                        if pending.write.is_some() && pending.attempts == 1 {
                            self.replay_rejected_write(pending.node);
                        }
                        Outcome::Refused(name)
                    }
                }
            }
        };
        if pending.attempts > 1 && matches!(outcome, Outcome::Refused(_)) {
            // The last attempt had no effect, but an earlier one may have.
            outcome = Outcome::Unknown;
        }
        let is_outcome_known = !matches!(outcome, Outcome::Unknown);
        pending.operation.outcome = outcome;
        pending.operation.end_us = if is_outcome_known { self.now_us } else { u64::MAX };
        if let Some(causal_context) = causal_context {
            let (node, operation) = (pending.node, pending.operation.clone());
            let completed = CompletedOperation {
                node,
                operation,
                up_to_date_replicas: Vec::new(),
                stale_replicas: Vec::new(),
                injects_fault: false,
            };
            self.inspect_response(client, completed, &causal_context);
        }
        let key = (pending.operation.discipline, pending.operation.key);
        let is_written = pending.operation.is_acknowledged();
        self.history.push(pending.operation);
        if key.0 == WorkloadKind::Over && is_written && self.random.per_mille(700) {
            // Follow up immediately, probably through a node that the previous write has not
            // reached yet.
            let operation = Operation::begin(key.0, key.1, Level::Quorum, self.now_us);
            match self.random.per_mille(500) {
                true => self.write(client, operation, None),
                false => self.read(client, operation, false),
            }
        }
        self.schedule_next_operation(client);
    }

    /// Schedules the client's next operation after a random pause. Witnesses, the extra clients
    /// that verify targeted faults, have no operations of their own.
    fn schedule_next_operation(&mut self, client: usize) {
        if client < self.plan.clients {
            let pause_us = 1000 + self.random.below(self.plan.pause_us);
            self.schedule(pause_us, SimEvent::StartOperation(client));
        }
    }

    /// Starts a write that replaces the values returned by `read`.
    fn replace(
        &mut self,
        client: usize,
        read: &Operation,
        values_read: &BTreeSet<WriteId>,
        causal_context: CausalContext,
    ) {
        let operation = Operation {
            saw: values_read.clone(),
            begin_us: self.now_us,
            level: write_level(read.discipline),
            outcome: Outcome::Unknown,
            ..read.clone()
        };
        self.write(client, operation, Some(causal_context));
    }

    fn retry(&mut self, client: usize, mut pending: PendingRequest) {
        let Some(write) = &mut pending.write else {
            // A failed read is left out of the history.
            return self.schedule_next_operation(client);
        };
        let age_us = self.now_us - pending.operation.begin_us;
        write.age_ms = Some((age_us / 1000) as u32);
        let request = Request::Write(write.clone());
        (pending.request, pending.node) =
            self.send_request(client, &mut pending.operation, request);
        pending.attempts += 1;
        self.clients[client] = Some(pending);
    }
}
