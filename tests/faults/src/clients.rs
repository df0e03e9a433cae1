//! The clients: they send random operations to random nodes, and record them in the history.
//!
//! Operations start at a fixed rate, whether or not earlier ones have completed, so a stopped node
//! does not stop the load. They come in bursts on one key, which makes them race.

use crate::cluster::KEYSPACE;
use crate::connection::Connection;
use crate::history::{Action, Context, History, Id, Key, Outcome, Workload};
use crate::network::MACHINE_COUNT;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;
use tokio::task::JoinSet;
use treering_client::proto::pipe_request::Operation as Request;
use treering_client::proto::pipe_response::Outcome as Response;
use treering_client::proto::{
    DeleteRequest, ErrorReason, GetRequest, Level, PutRequest, ReadOptions, WriteOptions,
};
use treering_random::Random;

/// The first bytes of every value, by which data blocks are found in table and blob files.
pub(crate) const VALUE_MARKER: &str = "#value#";
/// Each workload uses this many keys at a time. They change every [`GENERATION`], so that histories
/// stay short and most keys have to keep their state through many faults.
const ACTIVE_KEY_COUNT: u64 = 3;
const GENERATION: Duration = Duration::from_secs(4);
const BURST_COUNT_MAX: u64 = 3;
const IN_FLIGHT_COUNT_MAX: usize = 256;
const ATTEMPT_COUNT_MAX: u64 = 5;
/// A client abandons an operation if an attempt has no response for this long.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Clients {
    pub(crate) history: History,
    connections: Vec<Connection>,
    /// The machines that receive requests.
    pub(crate) targets: Mutex<Vec<usize>>,
    /// The causal contexts that have been received for each key, oldest first.
    contexts: Mutex<BTreeMap<Key, Vec<(Id, Bytes)>>>,
    /// The largest `time` of any response.
    time: AtomicU64,
    is_stopped: AtomicBool,
    /// Counts responses in which substitutes took part.
    pub(crate) substitute_count: AtomicU64,
}

impl Clients {
    /// Call this inside a Tokio runtime.
    pub(crate) fn new() -> Arc<Clients> {
        Arc::new(Clients {
            history: History::new(),
            connections: (0..MACHINE_COUNT).map(Connection::new).collect(),
            targets: Mutex::default(),
            contexts: Mutex::default(),
            time: AtomicU64::new(0),
            is_stopped: AtomicBool::new(false),
            substitute_count: AtomicU64::new(0),
        })
    }

    /// Starts about `rate` operations per second until [`Clients::stop`], then waits for them.
    pub(crate) async fn generate(self: Arc<Self>, rate: u32, mut random: Random) {
        let mut tasks = JoinSet::new();
        while !self.is_stopped.load(SeqCst) {
            let count = 1 + random.below(BURST_COUNT_MAX);
            tokio::time::sleep(Duration::from_secs(count) / rate).await;
            while let Some(result) = tasks.try_join_next() {
                result.expect("a client does not panic");
            }
            let newest = self.history.now().as_secs() / GENERATION.as_secs();
            let generation = if random.one_in(5) { random.below(newest + 1) } else { newest };
            let number = generation * ACTIVE_KEY_COUNT + random.below(ACTIVE_KEY_COUNT);
            let key = Key { workload: *random.pick(&Workload::ALL), number };
            for _ in 0..count.min((IN_FLIGHT_COUNT_MAX - tasks.len()) as u64) {
                let (action, context) = self.choose_action(key, &mut random);
                let (clients, mut random) =
                    (Arc::clone(&self), Random::scrambled(random.next_u64()));
                tasks
                    .spawn(async move { clients.execute(key, action, context, &mut random).await });
            }
        }
        tasks.join_all().await;
    }

    pub(crate) fn stop(&self) {
        self.is_stopped.store(true, SeqCst);
    }

    pub(crate) fn stray_response_count(&self) -> u64 {
        self.connections.iter().map(Connection::stray_response_count).sum()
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

    /// Executes and records one operation, with retries as in `docs/clients.md`. Returns true if it
    /// succeeded.
    pub(crate) async fn execute(
        &self,
        key: Key,
        action: Action,
        context: Option<Bytes>,
        random: &mut Random,
    ) -> bool {
        let (history, is_write) =
            (&self.history, matches!(action, Action::Put(_) | Action::Delete(_)));
        let (id, start) = (history.begin(key, action), history.now());
        let mut options = WriteOptions {
            level: match (action, key.workload) {
                (Action::FinalRead, _) => Level::All,
                (_, Workload::Register) => Level::Linearizable,
                _ => Level::Quorum,
            } as i32,
            sloppy: key.workload == Workload::Sloppy && action != Action::FinalRead,
            operation: random.next_u64().max(1),
            // A register must be ordered without the help of its clients.
            after: if key.workload == Workload::Register { 0 } else { self.time.load(SeqCst) },
            ..WriteOptions::default()
        };
        let (mut outcome, mut is_unknown) = (Outcome::Rejected, false);
        for attempt in 0..=random.below(ATTEMPT_COUNT_MAX) {
            if attempt > 0 {
                tokio::time::sleep(Duration::from_millis(random.below(200))).await;
            }
            let targets = self.targets.lock().clone();
            if targets.is_empty() {
                continue;
            }
            if is_unknown {
                let now = history.now();
                options.age_ms = (now - start).as_millis() as u32 + 1;
                history.update(key, id, |it| it.retried_at = it.retried_at.or(Some(now)));
            }
            // Short timeouts cause unknown outcomes and retries.
            options.timeout_ms = random.weighted(&[(2, 1), (50, 2), (1000, 7)]);
            let request = build_request(key, id, action, context.clone(), options);
            let (machine, is_piped) = (*random.pick(&targets), random.one_in(2));
            let route = format!("{} {machine}", if is_piped { "pipe" } else { "unary" });
            let sending = async {
                match is_piped {
                    true => self.connections[machine].send(request).await,
                    false => self.connections[machine].call(request).await,
                }
            };
            let Ok(response) = tokio::time::timeout(RESPONSE_TIMEOUT, sending).await else {
                history.update(key, id, |it| it.attempts.push(format!("{route}: abandoned")));
                return false;
            };
            let result = self.accept(key, id, response);
            let description = result.as_ref().map_or_else(|it| format!("{it:?}"), |_| "ok".into());
            history.update(key, id, |it| it.attempts.push(format!("{route}: {description}")));
            match result {
                Ok(success) => {
                    outcome = success;
                    break;
                }
                Err(
                    ErrorReason::UnknownOutcome | ErrorReason::Forgotten | ErrorReason::Unspecified,
                ) if is_write => (outcome, is_unknown) = (Outcome::Unknown, true),
                Err(_) => {}
            }
        }
        let is_success = !matches!(outcome, Outcome::Rejected | Outcome::Unknown);
        history.update(key, id, |it| (it.outcome, it.end) = (outcome, history.now()));
        is_success
    }

    /// Converts a response to an outcome, and keeps its context and time for later writes.
    fn accept(&self, key: Key, id: Id, response: Response) -> Result<Outcome, ErrorReason> {
        let (outcome, context, time, substitutes) = match response {
            Response::Error(error) => return Err(error.reason()),
            Response::Found(found) => {
                let values = found.values.iter().map(|it| decode_value(key, &it.value)).collect();
                (Outcome::Values(values), Some(found.context), found.time, found.substitutes)
            }
            Response::Written(mut it) => {
                (Outcome::Acknowledged, it.contexts.pop(), it.time, it.substitutes)
            }
            Response::Scanned(_) => unreachable!("the workloads do not scan"),
        };
        self.time.fetch_max(time, SeqCst);
        self.substitute_count.fetch_add((substitutes > 0).into(), SeqCst);
        self.contexts.lock().entry(key).or_default().extend(context.map(|bytes| (id, bytes)));
        Ok(outcome)
    }
}

fn build_request(
    key: Key,
    id: Id,
    action: Action,
    context: Option<Bytes>,
    options: WriteOptions,
) -> Request {
    let (keyspace, name, sort) = (KEYSPACE.to_owned(), key.to_string().into(), Bytes::new());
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

/// Returns the value of a put: its key and ID, and up to 512 bytes that depend on them. One in 8
/// has 2.5 KiB more, and so is stored in a blob file.
fn encode_value(key: Key, id: Id) -> String {
    let mut random = Random::scrambled(key.number << 32 | id as u64);
    let word_count = random.below(32) + if random.below(8) == 0 { 160 } else { 0 };
    let padding: String = (0..word_count).map(|_| format!("{:x}", random.next_u64())).collect();
    // A node cannot rebuild what it holds as a substitute, so those values must not be corrupted.
    let marker = if key.workload == Workload::Sloppy { "-" } else { VALUE_MARKER };
    format!("{marker} {key} {id} {padding}")
}

/// Returns the ID of the put that wrote `value`, or `Id::MAX` if no put writes these bytes.
fn decode_value(key: Key, value: &[u8]) -> Id {
    let id = String::from_utf8_lossy(value).split(' ').nth(2).and_then(|id| id.parse().ok());
    id.filter(|id| encode_value(key, *id).as_bytes() == value).unwrap_or(Id::MAX)
}
