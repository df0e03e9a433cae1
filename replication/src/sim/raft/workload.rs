//! Generates the requests of a Raft run.
//!
//! Each of the [`PARTITIONS`] has these sort keys:
//!
//! | sort key | contents |
//! | --- | --- |
//! | `a0` to `a3` | bank accounts, between which transactions transfer money |
//! | `c0`, `c1` | counters |
//! | `m` and an operation id | a marker, which proves that the operation took effect |
//! | `r0` to `r2` | registers with unique values |
//!
//! A write that only puts `r0` or `r1` has no marker, so that single-key writes occur too. Its
//! value serves as the proof, because every response that depends on such a value contains it.

use super::history::{Call, KeyState, Partition, number_of, unique_value};
use crate::request::{
    Condition, Expectation, Level, PAGE_BYTES_MAX, Read, ReadTarget, Request, Response, Step,
    Transaction, Version, VersionedValue,
};
use crate::sim::clients::partition as partition_key;
use crate::sim::{SimRandom, WorkloadKind};
use crate::storage::{Key, PageLimits, Span};
use crate::version::OperationId;
use std::collections::BTreeMap;

/// The partitions whose histories must be linearizable.
pub(super) const PARTITIONS: [Partition; 3] =
    [(WorkloadKind::Register, 0), (WorkloadKind::Register, 1), (WorkloadKind::Register, 2)];
/// The partition whose keys are written once, with a short TTL.
pub(super) const EXPIRING: Partition = (WorkloadKind::Brief, 0);
/// The timeout that clients set in their requests.
pub(super) const TIMEOUT_MS: u32 = 700;

pub(super) fn key((kind, number): Partition, sort: &str) -> Key {
    Key::new(&partition_key(kind, number), sort.as_bytes()).expect("a short key is valid")
}

/// Returns the keys of `partition` whose sort keys start with `prefix`.
pub(super) fn span(partition: Partition, prefix: &str) -> Span {
    Span::prefix(key(partition, prefix).stored())
}

pub(super) fn accounts(partition: Partition) -> [Key; 4] {
    ["a0", "a1", "a2", "a3"].map(|sort| key(partition, sort))
}

/// Returns whether the response of `call` has the balances of all accounts.
pub(super) fn reads_all_accounts(call: &Call) -> bool {
    let mut accounts = accounts(call.partition).into_iter();
    match (&call.request, call.response()) {
        (Request::Transaction(it), Some(_)) => {
            accounts.all(|key| it.steps.contains(&Step::Get(key)))
        }
        (Request::Read(read), Some(Response::Read(page))) => {
            matches!(&read.target, ReadTarget::Span { span, .. }
                if page.next.is_none() && accounts.all(|key| span.contains(key.stored())))
        }
        _ => false,
    }
}

fn transaction(id: u64, conditions: Vec<Condition>, steps: Vec<Step>) -> Request {
    let mut transaction = Transaction::new(conditions, steps);
    (transaction.operation, transaction.timeout_ms) = (OperationId(id), TIMEOUT_MS);
    Request::Transaction(transaction)
}

fn read(target: ReadTarget) -> Request {
    let read = Read { timeout_ms: TIMEOUT_MS, ..Read::new(target, Level::Linearizable) };
    read.in_session(Version(0)).into()
}

fn put(key: Key, id: u64) -> Step {
    Step::Put { key, value: unique_value(id), expires: None }
}

fn increment(key: Key, delta: i64) -> Step {
    Step::Increment { key, delta, expires: None }
}

/// Returns a write of the first register. Later reads of [`get_register`] must see it.
pub(super) fn put_register(partition: Partition, id: u64) -> Request {
    transaction(id, Vec::new(), vec![put(key(partition, "r0"), id)])
}

pub(super) fn get_register(partition: Partition) -> Request {
    read(ReadTarget::key(key(partition, "r0")))
}

/// Returns a scan of the keys of `span` in one page.
pub(super) fn scan(span: Span) -> Request {
    read(ReadTarget::Span { span, limits: PageLimits::bytes(PAGE_BYTES_MAX as usize) })
}

pub(super) fn at_level_one(mut request: Request) -> Request {
    match &mut request {
        Request::Read(read) => read.level = Level::ONE,
        Request::Transaction(transaction) => transaction.level = Level::ONE,
        _ => {}
    }
    request
}

/// The generator, and the values on which it bases conditions.
#[derive(Debug)]
pub(super) struct Workload {
    random: SimRandom,
    /// The state of each key in the latest response to any client.
    known: BTreeMap<Key, Option<VersionedValue>>,
    /// The keys of [`EXPIRING`], oldest first.
    expiring_keys: Vec<Key>,
}

impl Workload {
    pub(super) fn new(seed: u64) -> Workload {
        Workload { random: SimRandom::new(seed), known: BTreeMap::new(), expiring_keys: Vec::new() }
    }

    pub(super) fn observe(&mut self, states: Vec<KeyState>) {
        self.known.extend(states);
    }

    /// Returns a random request for the operation `id`, without a session token.
    pub(super) fn next(&mut self, id: u64, wall_ms: u64) -> (Partition, Request) {
        let partition = PARTITIONS[self.random.below(PARTITIONS.len() as u64) as usize];
        let (partition, request) = match self.random.below(20) {
            0..9 => (partition, self.write(partition, id)),
            9..18 => (partition, self.read(partition, id)),
            _ => (EXPIRING, self.expiring(id, wall_ms)),
        };
        let is_session_read = !request.has_writes() && self.random.per_mille(450);
        (partition, if is_session_read { at_level_one(request) } else { request })
    }

    fn pick(&mut self, partition: Partition, prefix: char, count: u64) -> Key {
        key(partition, &format!("{prefix}{}", self.random.below(count)))
    }

    /// Returns a condition that holds unless `key` has changed since it was last seen.
    fn unchanged(&mut self, key: &Key) -> Condition {
        let expectation = match self.known.get(key).cloned().flatten() {
            None => Expectation::Absent,
            Some(known) if self.random.per_mille(500) => Expectation::Version(known.version),
            Some(known) => Expectation::Value(known.value),
        };
        Condition { key: key.clone(), expectation }
    }

    fn write(&mut self, partition: Partition, id: u64) -> Request {
        let (register, counter) = (self.pick(partition, 'r', 2), self.pick(partition, 'c', 2));
        let other = key(partition, "r2");
        let amount = 1 + self.random.below(100) as i64;
        let mut accounts = accounts(partition);
        accounts.rotate_left(self.random.below(4) as usize);
        let [from, to, ..] = accounts;
        let (conditions, mut steps) = match self.random.below(12) {
            0 | 1 => return transaction(id, Vec::new(), vec![put(register, id)]),
            2 | 3 => {
                return transaction(id, vec![self.unchanged(&register)], vec![put(register, id)]);
            }
            4 => (Vec::new(), vec![Step::Delete(register), put(other, id)]),
            5 => {
                let is_present =
                    Condition { key: other.clone(), expectation: Expectation::Present };
                let conditions = vec![is_present, self.unchanged(&register)];
                let get = Step::Get(register.clone());
                let steps = [put(register, id), get, Step::Get(other.clone()), Step::Delete(other)];
                (conditions, steps.to_vec())
            }
            6 | 7 => (Vec::new(), vec![increment(counter, amount)]),
            // Fails with `NotACounter`, unless the register is absent.
            8 => (Vec::new(), vec![increment(counter, amount), increment(other, 1)]),
            9 => (Vec::new(), vec![increment(from, -amount), increment(to, amount)]),
            _ => {
                let set = |key: &Key, delta: i64| {
                    let known = self.known.get(key).and_then(Option::as_ref);
                    let value = (number_of(known).unwrap_or(0) + delta).to_string().into();
                    Step::Put { key: key.clone(), value, expires: None }
                };
                let steps = vec![set(&from, -amount), set(&to, amount)];
                (vec![self.unchanged(&from), self.unchanged(&to)], steps)
            }
        };
        steps.push(put(key(partition, &format!("m{id}")), id));
        transaction(id, conditions, steps)
    }

    fn read(&mut self, partition: Partition, id: u64) -> Request {
        let (register, counter) = (self.pick(partition, 'r', 3), self.pick(partition, 'c', 2));
        match self.random.below(10) {
            0..4 => read(ReadTarget::key(register)),
            4 => read(ReadTarget::Keys(vec![register, counter].into())),
            5 => transaction(id, vec![self.unchanged(&register)], vec![Step::Get(counter)]),
            6 | 7 => transaction(id, Vec::new(), accounts(partition).map(Step::Get).to_vec()),
            8 => scan(span(partition, "a")),
            _ => {
                let mut limits = PageLimits::bytes(64 << self.random.below(3));
                limits.is_reverse = self.random.per_mille(500);
                read(ReadTarget::Span { span: span(partition, ""), limits })
            }
        }
    }

    fn expiring(&mut self, id: u64, wall_ms: u64) -> Request {
        if !self.expiring_keys.is_empty() && self.random.per_mille(600) {
            return read(ReadTarget::Keys(
                self.expiring_keys.iter().rev().take(4).cloned().collect(),
            ));
        }
        let key = key(EXPIRING, &format!("e{id}"));
        self.expiring_keys.push(key.clone());
        let expires = Some(wall_ms + 100 + self.random.below(2000));
        transaction(id, Vec::new(), vec![Step::Put { key, value: unique_value(id), expires }])
    }
}
