//! The clients of the quorum keyspace, which record their operations in a history.

use crate::check::check;
use crate::cluster::Engine;
use crate::connection::{Request, Response};
use crate::dispatch::{Dispatcher, Event, Failure};
use crate::findings::{Findings, Frequency};
use crate::history::{Action, Context, History, Id, Key, Operation, Outcome, Workload};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use treering_client::proto::{
    DeleteRequest, GetRequest, Level, PutRequest, ReadOptions, WriteOptions,
};
use treering_random::Random;

/// The first bytes of every value, by which data blocks are found in table and blob files.
pub(crate) const VALUE_MARKER: &str = "#value#";

pub(crate) struct Clients {
    dispatcher: Arc<Dispatcher>,
    pub(crate) history: History,
    /// The causal contexts that have been received for each key, oldest first.
    contexts: Mutex<BTreeMap<Key, Vec<(Id, Bytes)>>>,
    /// The largest `time` of any response.
    time: AtomicU64,
    /// Counts responses in which substitutes took part.
    substitute_count: AtomicU64,
}

impl Clients {
    pub(crate) fn new(dispatcher: Arc<Dispatcher>) -> Arc<Clients> {
        Arc::new(Clients {
            dispatcher,
            history: History::default(),
            contexts: Mutex::default(),
            time: AtomicU64::new(0),
            substitute_count: AtomicU64::new(0),
        })
    }

    /// Runs the workloads until the dispatcher stops.
    pub(crate) async fn generate(self: Arc<Self>, rate: u32, random: Random) {
        let operation = |workload, number, mut random| {
            let (clients, key) = (Arc::clone(&self), Key { workload, number });
            let (action, context) = self.choose_action(key, &mut random);
            async move { clients.execute(key, action, context, &mut random).await }
        };
        self.dispatcher.generate(rate, &Workload::ALL, random, operation).await;
    }

    fn choose_action(&self, key: Key, random: &mut Random) -> (Action, Option<Bytes>) {
        if random.one_in(2) {
            return (Action::Read, None);
        }
        let contexts = self.contexts.lock();
        let known = contexts.get(&key).map_or(&[][..], Vec::as_slice);
        let (context, bytes) = match key.workload {
            Workload::Register => (Context::Blind, None),
            Workload::Mixed if random.one_in(2) => (Context::Blind, None),
            _ if known.is_empty() || random.one_in(8) => (Context::Empty, Some(Bytes::new())),
            _ => {
                let recent_count = if random.one_in(8) { known.len() } else { known.len().min(2) };
                let (source, bytes) = random.pick(&known[known.len() - recent_count..]);
                (Context::Of(*source), Some(bytes.clone()))
            }
        };
        (if random.one_in(6) { Action::Delete(context) } else { Action::Put(context) }, bytes)
    }

    /// Executes and records one operation. Returns true if it succeeded.
    pub(crate) async fn execute(
        &self,
        key: Key,
        action: Action,
        context: Option<Bytes>,
        random: &mut Random,
    ) -> bool {
        let (history, is_write) =
            (&self.history, matches!(action, Action::Put(_) | Action::Delete(_)));
        let id = history.begin(key, action, self.dispatcher.now());
        let level = match (action, key.workload) {
            (Action::FinalRead, _) => Level::All,
            (_, Workload::Register) => Level::Linearizable,
            _ => Level::Quorum,
        } as i32;
        let sloppy = key.workload == Workload::Sloppy && action != Action::FinalRead;
        // A register must be ordered without the help of its clients.
        let after = if key.workload == Workload::Register { 0 } else { self.time.load(SeqCst) };
        let request = |options| {
            let options = WriteOptions { level, sloppy, after, ..options };
            build_request(key, id, action, context.clone(), options)
        };
        let record = |event| {
            history.update(key, id, |it| match event {
                Event::Retry(now) => it.retried_at = it.retried_at.or(Some(now)),
                Event::Attempt(description) => it.attempts.push(description),
            });
        };
        let outcome = match self.dispatcher.send(is_write, request, record, random).await {
            Ok(response) => self.accept(key, id, response),
            Err(Failure::Rejected) => Outcome::Rejected,
            Err(Failure::Unknown) => Outcome::Unknown,
            Err(Failure::Abandoned) => return false,
        };
        let is_success = !matches!(outcome, Outcome::Rejected | Outcome::Unknown);
        history.update(key, id, |it| (it.outcome, it.end) = (outcome, self.dispatcher.now()));
        is_success
    }

    /// Converts a response to an outcome, and keeps its context and time for later writes.
    fn accept(&self, key: Key, id: Id, response: Response) -> Outcome {
        let (outcome, context, time, substitutes) = match response {
            Response::Found(found) => {
                let values = found.values.iter().map(|it| decode_value(key, &it.value)).collect();
                (Outcome::Values(values), Some(found.context), found.time, found.substitutes)
            }
            Response::Written(mut it) => {
                (Outcome::Acknowledged, it.contexts.pop(), it.time, it.substitutes)
            }
            Response::Transacted(_) => unreachable!("these workloads send no transactions"),
        };
        self.time.fetch_max(time, SeqCst);
        self.substitute_count.fetch_add((substitutes > 0).into(), SeqCst);
        self.contexts.lock().entry(key).or_default().extend(context.map(|bytes| (id, bytes)));
        outcome
    }

    /// Checks the history so far.
    pub(crate) fn check(&self, findings: &mut Findings) {
        for (key, operations) in &self.history.snapshot() {
            findings.add(key, operations, check(key.workload, operations));
        }
    }

    /// Counts the operations so far, and requires that enough have succeeded.
    pub(crate) fn count(&self, findings: &mut Findings) {
        let history = self.history.snapshot();
        for workload in Workload::ALL {
            let count = |is_counted: fn(&Operation) -> bool| {
                let keys = history.iter().filter(|(key, _)| key.workload == workload);
                keys.flat_map(|(_, operations)| operations).filter(|it| is_counted(it)).count()
            };
            let reads = count(|it| it.action == Action::Read && it.values().is_some());
            let writes = count(|it| it.outcome == Outcome::Acknowledged);
            findings.statistics.push(format!(
                "{workload:?}: {reads} reads and {writes} writes succeeded, {} rejected, {} \
                 unknown, {} retried",
                count(|it| it.outcome == Outcome::Rejected),
                count(|it| it.outcome == Outcome::Unknown),
                count(|it| it.retried_at.is_some()),
            ));
            findings.require_successes(
                format!("{workload:?} operations"),
                Frequency::High,
                reads.min(writes),
            );
        }
        let substitute_count = self.substitute_count.load(SeqCst);
        findings.statistics.push(format!("{substitute_count} responses with substitutes"));
    }
}

fn build_request(
    key: Key,
    id: Id,
    action: Action,
    context: Option<Bytes>,
    options: WriteOptions,
) -> Request {
    let keyspace = Engine::Quorum.name().to_owned();
    let (name, sort) = (key.to_string().into(), Bytes::new());
    let WriteOptions { level, timeout_ms, sloppy, .. } = options;
    let options = Some(options);
    match action {
        Action::Read | Action::FinalRead => {
            let options = Some(ReadOptions { level, timeout_ms, sloppy, ..ReadOptions::default() });
            Request::Get(GetRequest { keyspace, key: name, sort, options })
        }
        Action::Put(_) => {
            let value = encode_value(key, id).into();
            Request::Put(PutRequest {
                keyspace,
                key: name,
                sort,
                value,
                context,
                ttl_ms: 0,
                options,
            })
        }
        Action::Delete(_) => {
            Request::Delete(DeleteRequest { keyspace, key: name, sort, context, options })
        }
    }
}

/// Returns up to 512 bytes that depend on the arguments. One result in 8 has 2.5 KiB more, so that
/// its value is stored in a blob file.
pub(crate) fn padding(key_number: u64, id: Id) -> String {
    let mut random = Random::scrambled(key_number << 32 | id as u64);
    let word_count = random.below(32) + if random.below(8) == 0 { 160 } else { 0 };
    (0..word_count).map(|_| format!("{:x}", random.next_u64())).collect()
}

/// Returns the value of a put, which names its key and its ID.
fn encode_value(key: Key, id: Id) -> String {
    format!("{VALUE_MARKER} {key} {id} {}", padding(key.number, id))
}

/// Returns the ID of the put that wrote `value`, or `Id::MAX` if no put writes these bytes.
fn decode_value(key: Key, value: &[u8]) -> Id {
    let id = String::from_utf8_lossy(value).split(' ').nth(2).and_then(|id| id.parse().ok());
    id.filter(|id| encode_value(key, *id).as_bytes() == value).unwrap_or(Id::MAX)
}
