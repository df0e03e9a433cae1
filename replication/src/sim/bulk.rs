//! Simulated clients that run scans, range deletes and batches, in a quarter of the seeds.
//!
//! They drive the state machines of [`crate::bulk`] as the server does, with pages of a few
//! entries. After a failure, and often without one, they continue from their cursor through another
//! node. Batches add siblings, or in seeds of their own overwrite the values, as imports do. Range
//! deletes replace the values that they have read. All requests are at `QUORUM`.
//!
//! Where scans skip short runs of tombstones, some clients each use a partition as a queue. They
//! reuse its keys, so they write into runs, and scan before a lagging replica can catch up.

use super::check;
use super::coverage::{self, Coverage, KEY_COUNT, PARTITION_COUNT, SORT_KEYS};
use super::heads::has_short_runs;
use super::history::{Operation, Outcome, WorkloadKind, WriteId};
use super::run::{SimEvent, Simulation};
use crate::base::ids::NodeId;
use crate::base::time::Timestamp;
use crate::base::token::Tablets;
use crate::bulk::{
    Attempts, PageId, RangeDelete, Scan, ScanOptions, ScanPage, Segment, Selection, batch_operation,
};
use crate::node::Input;
use crate::protocol::RequestId;
use crate::request::{
    Entry, Level, QuorumMode, Read, ReadEntry, ReadTarget, Request, RequestError, Response, Write,
};
use crate::version::{CausalContext, OperationId};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

const CLIENT_COUNT: usize = 4;
/// The number of those clients that may use a queue.
const QUEUE_COUNT: usize = 2;
/// In failure messages, the keys of the bulk clients start at this number.
const FIRST_KEY: u64 = 1000;
const TIMEOUT_MS: u32 = 700;
/// A client that has no response after this time assumes that the node is dead.
const CLIENT_TIMEOUT_US: u64 = 900_000;
/// A scan or a range delete is abandoned after this many failures.
const FAILURE_COUNT_MAX: u32 = 4;

/// The state of all bulk clients.
#[derive(Debug, Default)]
pub(super) struct BulkClients {
    tasks: Vec<Task>,
    /// The next step of each client that uses a queue.
    queues: Vec<QueueStep>,
    calls: BTreeMap<RequestId, Call>,
    history: Vec<Operation>,
    deletions: BTreeSet<WriteId>,
    /// For each client, the latest timestamp of its acknowledged batch writes.
    latest_times: [Timestamp; CLIENT_COUNT],
    /// How often each kind of step has succeeded, for the report.
    pub(super) counts: BTreeMap<&'static str, u64>,
}

#[derive(Debug)]
struct Call {
    client: usize,
    deadline_us: u64,
    response: Option<Response>,
}

#[derive(Debug)]
enum Task {
    Idle { until_us: u64 },
    Scan(Box<(Progress, Scan, BTreeMap<PageId, RequestId>)>),
    Delete(Box<(Progress, RangeDelete, DeleteStep)>),
    Batch(Vec<BatchWrite>),
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum QueueStep {
    /// Puts 1 item.
    Push,
    /// Reads and deletes all items, without a pause after the put.
    Drain,
    /// Scans the empty queue, which turns its tombstones into a run.
    Poll,
}

/// What the client of a scan or a range delete knows, apart from the node that serves it.
#[derive(Debug)]
struct Progress {
    selection: Selection,
    /// Holds the latest cursor, and the rest of the current call's limit.
    options: ScanOptions,
    coverage: Coverage,
    begin_us: u64,
    node: NodeId,
    failure_count: u32,
}

#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "a run has few range deletes")]
enum DeleteStep {
    Read(RequestId),
    /// The write of a page, with the coverage after it and its operations in the history.
    Write(RequestId, ScanPage, Coverage, Vec<usize>),
}

#[derive(Debug)]
struct BatchWrite {
    /// The index of its operation in the history.
    index: usize,
    key: u64,
    attempts: Attempts,
    attempt_count: u32,
    request: RequestId,
}

/// The next state of a task, `None` once it has ended, or a violation.
type Step = Result<Option<Task>, String>;

impl Simulation<'_> {
    pub(super) fn start_bulk_clients(&mut self) {
        if self.plan.seed % 4 == 2 || self.bulk_workload() == WorkloadKind::Over {
            if has_short_runs(self.plan.seed) {
                self.bulk.queues = vec![QueueStep::Push; QUEUE_COUNT];
            }
            for client in 0..CLIENT_COUNT {
                self.bulk.tasks.push(Task::Idle { until_us: 0 });
                self.schedule(1_000_000, SimEvent::PollBulk(client));
            }
        }
    }

    pub(super) fn on_bulk_response(&mut self, request: RequestId, response: Response) {
        if let Some(call) = self.bulk.calls.get_mut(&request) {
            call.response = Some(response);
            let client = call.client;
            self.schedule(0, SimEvent::PollBulk(client));
        }
    }

    pub(super) fn poll_bulk_client(&mut self, client: usize) {
        let step = match std::mem::replace(&mut self.bulk.tasks[client], Task::Idle { until_us: 0 })
        {
            task @ Task::Idle { until_us } if until_us > self.now_us || !self.is_fault_phase => {
                Ok(Some(task))
            }
            Task::Idle { .. } if client < self.bulk.queues.len() => self.start_queue_task(client),
            Task::Idle { .. } => self.start_task(client),
            Task::Scan(task) => self.poll_scan(client, task.0, task.1, task.2),
            Task::Delete(task) => self.poll_delete(client, task.0, task.1, task.2),
            Task::Batch(writes) => Ok(self.poll_batch(client, writes)),
        };
        let task = step.unwrap_or_else(|violation| {
            self.violation.get_or_insert(violation);
            None
        });
        self.bulk.tasks[client] = task.unwrap_or_else(|| {
            let pause_us = match self.bulk.queues.get(client) {
                Some(QueueStep::Drain) => 1,
                _ => 1000 + self.random.below(self.plan.pause_us),
            };
            self.schedule(pause_us, SimEvent::PollBulk(client));
            Task::Idle { until_us: self.now_us + pause_us }
        });
    }

    /// Scans the keyspace of the converged cluster, and checks the history of the bulk clients.
    pub(super) fn check_bulk_clients(&mut self) -> Result<(), String> {
        if self.bulk.tasks.is_empty() {
            return Ok(());
        }
        self.await_bulk_clients();
        let scan_count = self.bulk.counts.get("scans").copied();
        let progress = self.new_progress(Selection::default(), ScanOptions::default());
        self.bulk.tasks[0] = self.open_scan(0, progress)?.unwrap_or(Task::Idle { until_us: 0 });
        self.await_bulk_clients();
        if let Some(violation) = self.violation.take() {
            return Err(violation);
        }
        if self.bulk.counts.get("scans").copied() == scan_count {
            return Err("after convergence, a scan of the keyspace failed".to_owned());
        }
        check::check(&self.bulk.history)
    }

    fn await_bulk_clients(&mut self) {
        while self.bulk.tasks.iter().any(|task| !matches!(task, Task::Idle { .. })) {
            self.process_next_event();
        }
    }

    fn start_task(&mut self, client: usize) -> Step {
        let mut options =
            ScanOptions { page_bytes: 64 << self.random.below(5), ..Default::default() };
        match self.random.below(10) {
            0..4 => {
                let (count, node) = (1 + self.random.below(8), self.random_node());
                let keys = (0..count).map(|_| self.random.below(KEY_COUNT)).collect();
                Ok(Some(self.start_batch(client, node, keys)))
            }
            4..6 => {
                let selection = self.random_range();
                options.page_count = Some(1 + self.random.below(6) as u32);
                let progress = self.new_progress(selection, options);
                self.open_delete(client, progress)
            }
            kind => {
                let mut selection =
                    if kind < 8 { self.random_range() } else { Selection::default() };
                if kind == 9 {
                    let count = 1 + self.random.below(5) as u32;
                    let index = self.random.below(count.into()) as u32;
                    selection.segment = Some(Segment { index, count });
                }
                options.is_reverse = self.random.per_mille(400);
                options.is_keys_only = self.random.per_mille(300);
                let progress = self.new_progress(selection, options);
                self.open_scan(client, progress)
            }
        }
    }

    fn start_queue_task(&mut self, client: usize) -> Step {
        let partition = coverage::partition(client as u64).into();
        let selection = Selection { partition, ..Selection::default() };
        match self.bulk.queues[client] {
            QueueStep::Push => {
                self.bulk.queues[client] = QueueStep::Drain;
                let (slot, node) = (self.random.below(SORT_KEYS.len() as u64), self.random_node());
                let key = slot * PARTITION_COUNT + client as u64;
                Ok(Some(self.start_batch(client, node, vec![key])))
            }
            QueueStep::Drain => {
                self.bulk.queues[client] = QueueStep::Poll;
                let progress = self.new_progress(selection, ScanOptions::default());
                self.open_delete(client, progress)
            }
            QueueStep::Poll => {
                self.bulk.queues[client] = QueueStep::Push;
                let is_reverse = self.random.per_mille(500);
                let options = ScanOptions { is_reverse, ..Default::default() };
                let progress = self.new_progress(selection, options);
                self.open_scan(client, progress)
            }
        }
    }

    fn random_range(&mut self) -> Selection {
        let partition = coverage::partition(self.random.below(PARTITION_COUNT)).into();
        let [sort_from, sort_to, sort_prefix] = [(); 3].map(|()| {
            let sort = self.random.pick(&SORT_KEYS).filter(|_| self.random.per_mille(250));
            Bytes::from_static(sort.copied().unwrap_or_default())
        });
        Selection { partition, sort_from, sort_to, sort_prefix, ..Selection::default() }
    }

    fn new_progress(&mut self, selection: Selection, options: ScanOptions) -> Progress {
        let (coverage, node) = (Coverage::new(&selection, options.is_reverse), self.random_node());
        Progress { selection, options, coverage, begin_us: self.now_us, node, failure_count: 0 }
    }

    fn bulk_tablets(&self) -> Tablets {
        let keyspace = self.cluster.keyspace(self.siblings_keyspace);
        keyspace.expect("the keyspace is never dropped").settings().tablets
    }

    /// Returns the tablets of a client that may have missed the splits so far.
    fn late_tablets(&mut self) -> Tablets {
        let current = self.bulk_tablets();
        let first =
            self.cluster.keyspace(self.siblings_keyspace).map_or(current, |it| it.first_tablets());
        if first != current && self.random.per_mille(300) { first } else { current }
    }

    fn bulk_workload(&self) -> WorkloadKind {
        // The lower seeds stay unchanged, because the quick search for planted bugs relies on them.
        let is_blind = self.plan.seed >= 1000 && self.plan.seed % 16 == 4;
        if is_blind { WorkloadKind::Over } else { WorkloadKind::Values }
    }

    /// Returns a new operation on a key. Only the writes of a batch keep their client's session
    /// order, so the reads and the deletions each count as one further client.
    fn begin_bulk_operation(&self, client: usize, key: u64, begin_us: u64) -> Operation {
        let workload = self.bulk_workload();
        Operation { client, ..Operation::begin(workload, FIRST_KEY + key, Level::Quorum, begin_us) }
    }

    fn count(&mut self, step: &'static str) {
        *self.bulk.counts.entry(step).or_default() += 1;
    }

    fn call(&mut self, client: usize, node: NodeId, request: Request) -> RequestId {
        let request = request.with_mode(QuorumMode::Strict);
        self.last_request += 1;
        let (id, keyspace) = (RequestId(self.last_request), self.siblings_keyspace);
        let deadline_us = self.now_us + CLIENT_TIMEOUT_US;
        self.bulk.calls.insert(id, Call { client, deadline_us, response: None });
        self.schedule(CLIENT_TIMEOUT_US, SimEvent::PollBulk(client));
        self.step(node, Input::Request { id, keyspace, request });
        id
    }

    fn call_read(&mut self, client: usize, node: NodeId, target: ReadTarget) -> RequestId {
        self.call(
            client,
            node,
            Read { timeout_ms: TIMEOUT_MS, ..Read::new(target, Level::Quorum) }.into(),
        )
    }

    /// Returns the response to a call, or an unknown outcome once the client has timed out.
    fn take_response(&mut self, id: RequestId) -> Option<Response> {
        let call = self.bulk.calls.get(&id)?;
        if call.response.is_none() && self.now_us < call.deadline_us {
            return None;
        }
        let unknown = RequestError::Unknown { operation: OperationId::NONE, acknowledged: 0 };
        Some(self.bulk.calls.remove(&id)?.response.unwrap_or(Response::Error(unknown)))
    }

    /// Starts a call that continues the scan from its cursor, through a random node.
    fn open_scan(&mut self, client: usize, mut progress: Progress) -> Step {
        self.bulk.calls.retain(|_, call| call.client != client);
        if !progress.options.cursor.is_empty() {
            self.count("scans resumed");
        }
        progress.node = self.random_node();
        progress.options.limit = self.random.per_mille(400).then(|| 1 + self.random.below(6));
        let tablets = self.late_tablets();
        let scan = Scan::new(0, tablets, &progress.selection, progress.options.clone());
        let scan = scan.map_err(|error| format!("{progress:?} was rejected: {error}"))?;
        if scan.is_done() {
            self.record_page(progress.begin_us, &mut progress.coverage, &scan.empty_page(), true)?;
            return Ok(None);
        }
        self.poll_scan(client, progress, scan, BTreeMap::new())
    }

    fn poll_scan(
        &mut self,
        client: usize,
        mut progress: Progress,
        mut scan: Scan,
        mut reads: BTreeMap<PageId, RequestId>,
    ) -> Step {
        loop {
            while let Some((id, target)) = scan.next_target(3) {
                if scan.awaited() != Some(id) {
                    self.count("pages read ahead");
                }
                reads.insert(id, self.call_read(client, progress.node, target));
            }
            let awaited = scan.awaited().ok_or("a scan that is not done awaits no read")?;
            let page = match self.take_response(reads[&awaited]) {
                None => return Ok(Some(Task::Scan(Box::new((progress, scan, reads))))),
                Some(Response::Read(page)) => scan.consume(page),
                Some(Response::Error(RequestError::Split)) => {
                    if scan.tablets() == self.bulk_tablets() {
                        return Err(format!("a read within one tablet was too wide: {progress:?}"));
                    }
                    self.count("scans split");
                    scan.set_tablets(self.bulk_tablets());
                    continue;
                }
                Some(_) if progress.failure_count >= FAILURE_COUNT_MAX => return Ok(None),
                Some(_) => {
                    progress.failure_count += 1;
                    if self.random.per_mille(700) {
                        return self.open_scan(client, progress);
                    }
                    scan.rewind();
                    continue;
                }
            };
            let Progress { begin_us, coverage, options, .. } = &mut progress;
            self.record_page(*begin_us, coverage, &page, options.is_keys_only)?;
            if let Some(limit) = &mut options.limit {
                *limit = (limit.checked_sub(page.entries.len() as u64))
                    .ok_or("a scan returned more entries than its limit")?;
            }
            if scan.is_done() != (page.is_last || options.limit == Some(0)) {
                return Err(format!("a scan did not end at its limit or its end: {progress:?}"));
            }
            options.cursor = page.cursor;
            if page.is_last {
                self.count("scans");
                return Ok(None);
            }
            if scan.is_done() || self.random.per_mille(100) {
                return self.open_scan(client, progress);
            }
        }
    }

    /// Adds a read to the history for each key that `page` has passed. Returns those that found
    /// values.
    fn record_page(
        &mut self,
        begin_us: u64,
        coverage: &mut Coverage,
        page: &ScanPage,
        is_keys_only: bool,
    ) -> Result<Vec<Operation>, String> {
        let mut found = Vec::new();
        for (number, entry) in coverage.pass(&page.entries, page.is_last)? {
            let values = entry.map(|entry| self.values_of(entry, is_keys_only)).transpose()?;
            let read = Operation {
                end_us: self.now_us,
                outcome: Outcome::Read(values.unwrap_or_default()),
                ..self.begin_bulk_operation(CLIENT_COUNT, number, begin_us)
            };
            found.extend(entry.map(|_| read.clone()));
            self.bulk.history.push(read);
        }
        Ok(found)
    }

    /// Returns the values of an entry. Without them, its causal context names their writes.
    fn values_of(
        &self,
        entry: &ReadEntry,
        is_keys_only: bool,
    ) -> Result<BTreeSet<WriteId>, String> {
        if is_keys_only && entry.values.is_empty() {
            let writes = entry.seen.operations.iter().map(|operation| operation.0);
            return Ok(writes.filter(|write| !self.bulk.deletions.contains(write)).collect());
        }
        let values = entry.values.iter().filter_map(|it| it.value[..].try_into().ok());
        let values: BTreeSet<WriteId> = values.map(u64::from_le_bytes).collect();
        if is_keys_only || values.is_empty() || values.len() != entry.values.len() {
            return Err(format!("a scan returned missing, repeated or unwanted values: {entry:?}"));
        }
        Ok(values)
    }

    /// Starts a call that continues the range delete from its cursor, through a random node.
    fn open_delete(&mut self, client: usize, mut progress: Progress) -> Step {
        progress.node = self.random_node();
        let (tablets, options) = (self.bulk_tablets(), progress.options.clone());
        let delete = RangeDelete::new(0, tablets, &progress.selection, options);
        let delete = delete.map_err(|error| format!("{progress:?} was rejected: {error}"))?;
        self.read_for_delete(client, progress, delete)
    }

    fn read_for_delete(
        &mut self,
        client: usize,
        mut progress: Progress,
        mut delete: RangeDelete,
    ) -> Step {
        let Some(target) = delete.next_target() else {
            self.record_page(
                progress.begin_us,
                &mut progress.coverage,
                &delete.empty_page(),
                true,
            )?;
            self.count("range deletes");
            return Ok(None);
        };
        let step = DeleteStep::Read(self.call_read(client, progress.node, target));
        Ok(Some(Task::Delete(Box::new((progress, delete, step)))))
    }

    fn poll_delete(
        &mut self,
        client: usize,
        mut progress: Progress,
        mut delete: RangeDelete,
        step: DeleteStep,
    ) -> Step {
        let (DeleteStep::Read(request) | DeleteStep::Write(request, ..)) = step;
        let Some(response) = self.take_response(request) else {
            return Ok(Some(Task::Delete(Box::new((progress, delete, step)))));
        };
        let (page, coverage) = match (step, response) {
            (DeleteStep::Read(_), Response::Read(page)) => {
                let (mut write, mut coverage) = (self.new_write(), progress.coverage.clone());
                let page = delete.consume(page, &mut write);
                let reads = self.record_page(progress.begin_us, &mut coverage, &page, true)?;
                if !reads.is_empty() {
                    let indexes = self.record_deletions(&mut write, reads);
                    let request = self.call(client, progress.node, write.into());
                    let step = DeleteStep::Write(request, page, coverage, indexes);
                    return Ok(Some(Task::Delete(Box::new((progress, delete, step)))));
                }
                (page, coverage)
            }
            (DeleteStep::Write(_, page, coverage, indexes), Response::Written(_)) => {
                let written = Outcome::Written { is_deferred: false };
                indexes.into_iter().for_each(|index| self.end_write(index, written.clone()));
                self.count("pages deleted");
                (page, coverage)
            }
            _ if progress.failure_count >= FAILURE_COUNT_MAX => return Ok(None),
            _ => {
                progress.failure_count += 1;
                return self.open_delete(client, progress);
            }
        };
        (progress.options.cursor, progress.coverage) = (page.cursor, coverage);
        match self.random.per_mille(200) {
            true => self.open_delete(client, progress),
            false => self.read_for_delete(client, progress, delete),
        }
    }

    /// Gives `write` an id, and adds the deletions of what `reads` found to the history. Returns
    /// their indexes.
    fn record_deletions(&mut self, write: &mut Write, reads: Vec<Operation>) -> Vec<usize> {
        self.last_write += 1;
        write.operation = OperationId(self.last_write);
        self.bulk.deletions.insert(self.last_write);
        let first_index = self.bulk.history.len();
        for read in reads {
            self.bulk.history.push(Operation {
                write: Some(self.last_write),
                is_deletion: true,
                saw: read.found().cloned().unwrap_or_default(),
                ..self.begin_bulk_operation(CLIENT_COUNT + 1, read.key - FIRST_KEY, self.now_us)
            });
        }
        (first_index..self.bulk.history.len()).collect()
    }

    fn new_write(&self) -> Write {
        Write { is_synced: true, timeout_ms: TIMEOUT_MS, ..Write::new(Vec::new(), Level::Quorum) }
    }

    fn end_write(&mut self, index: usize, outcome: Outcome) {
        let operation = &mut self.bulk.history[index];
        (operation.outcome, operation.end_us) = (outcome, self.now_us);
    }

    fn start_batch(&mut self, client: usize, node: NodeId, mut keys: Vec<u64>) -> Task {
        let (first, mut writes) = (OperationId(self.last_write + 1), Vec::new());
        self.last_write += keys.len() as u64;
        let tablets = self.late_tablets();
        let tablet_of = |key: u64| tablets.of(coverage::key(key).token());
        keys.sort_by_key(|key| tablet_of(*key));
        for (position, key) in keys.into_iter().enumerate() {
            let operation = batch_operation(first, position);
            self.bulk.history.push(Operation {
                write: Some(operation.0),
                ..self.begin_bulk_operation(client, key, self.now_us)
            });
            let (index, attempts) = (self.bulk.history.len() - 1, Attempts::new(operation));
            writes.push(BatchWrite {
                index,
                key,
                attempts,
                attempt_count: 0,
                request: RequestId(0),
            });
        }
        let is_grouped = self.random.per_mille(500);
        for group in writes.chunk_by_mut(|a, b| is_grouped && tablet_of(a.key) == tablet_of(b.key))
        {
            self.send_batch_writes(client, node, group);
        }
        Task::Batch(writes)
    }

    /// Sends one write, or the first attempts of several as a group.
    fn send_batch_writes(&mut self, client: usize, node: NodeId, writes: &mut [BatchWrite]) {
        let mut request = self.new_write();
        let is_blind = self.bulk_workload() == WorkloadKind::Over;
        if is_blind {
            request.after = self.bulk.latest_times[client];
        }
        for write in writes.iter_mut() {
            let attempt = write.attempts.begin(self.now_us / 1000);
            if request.entries.is_empty() {
                (request.operation, request.age_ms) = (attempt.operation, attempt.age_ms);
            }
            let value = self.bulk.history[write.index].write.unwrap_or_default();
            let entry = Entry::put(&coverage::key(write.key), value.to_le_bytes().to_vec());
            request
                .entries
                .push(Entry { seen: (!is_blind).then_some(CausalContext::EMPTY), ..entry });
            write.attempt_count += 1;
        }
        if is_blind && writes.len() > 1 {
            self.count("blind groups");
        }
        let request = if writes.len() > 1 { Request::Group(request) } else { request.into() };
        let id = self.call(client, node, request);
        writes.iter_mut().for_each(|write| write.request = id);
    }

    /// Records the outcomes that have arrived, and retries each failed write once.
    fn poll_batch(&mut self, client: usize, mut writes: Vec<BatchWrite>) -> Option<Task> {
        let take = |write: &BatchWrite| Some((write.request, self.take_response(write.request)?));
        let responses: BTreeMap<_, _> = writes.iter().filter_map(take).collect();
        writes.retain_mut(|write| match responses.get(&write.request) {
            None => true,
            Some(Response::Error(error)) => {
                if !error.is_unknown_outcome() {
                    write.attempts.on_rejected();
                }
                if write.attempt_count < 2 {
                    self.count("batch writes retried");
                    let node = self.random_node();
                    self.send_batch_writes(client, node, std::slice::from_mut(write));
                    return true;
                }
                if !write.attempts.is_uncertain() {
                    self.end_write(write.index, Outcome::Refused(error.to_string()));
                }
                false
            }
            Some(response) => {
                if let Response::Written(receipt) = response {
                    let latest = &mut self.bulk.latest_times[client];
                    *latest = receipt.time.max(*latest);
                }
                self.count("batch writes");
                self.end_write(write.index, Outcome::Written { is_deferred: false });
                false
            }
        });
        (!writes.is_empty()).then_some(Task::Batch(writes))
    }
}
