//! Generates the requests of a Raft run, on its [`keys`](super::keys).
//!
//! A write that only puts `r0` or `r1` has no marker, so that single-key writes occur too. Its
//! value serves as the proof, because every response that depends on such a value contains it.
//! A step that depends on whether `r3` has expired has a condition on that, so that the marker
//! determines its effect.

use super::history::{KeyState, Partition, number_of, unique_value};
use super::keys::{
    BANKS, EXPIRING, PARTITIONS, accounts, distributed, key, marker, partition_of, span,
};
use crate::request::{
    Condition, Expectation, Level, PAGE_BYTES_MAX, Read, ReadTarget, Request, Step, Transaction,
    Version, VersionedValue,
};
use crate::sim::SimRandom;
use crate::storage::{Key, PageLimits, Span};
use crate::version::OperationId;
use std::collections::{BTreeMap, BTreeSet};

/// The timeout that clients set in their requests.
pub(super) const TIMEOUT_MS: u32 = 700;

/// The conditions and steps of a transaction, without its markers.
type Parts = (Vec<Condition>, Vec<Step>);

fn transaction(id: u64, conditions: Vec<Condition>, steps: Vec<Step>) -> Request {
    let mut transaction = Transaction::new(conditions, steps);
    (transaction.operation, transaction.timeout_ms) = (OperationId(id), TIMEOUT_MS);
    if transaction.is_in_one_partition() { transaction.into() } else { distributed(transaction) }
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

pub(super) fn get(key: &Key) -> Request {
    read(ReadTarget::key(key.clone()))
}

pub(super) fn get_register(partition: Partition) -> Request {
    get(&key(partition, "r0"))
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
    /// It may use the features that version 0.2.0 lacks.
    pub(super) is_extended: bool,
    /// The rate of transactions across partitions, per 1000 operations.
    distributed_rate: u64,
    /// A transaction requires that its markers are absent. The loss of its receipt then cannot
    /// make it apply twice in a partition that has lost nothing.
    pub(super) is_idempotent: bool,
}

impl Workload {
    pub(super) fn new(seed: u64) -> Workload {
        Workload {
            random: SimRandom::new(seed),
            known: BTreeMap::new(),
            expiring_keys: Vec::new(),
            is_extended: false,
            distributed_rate: 100 << (seed % 3),
            is_idempotent: false,
        }
    }

    pub(super) fn observe(&mut self, states: Vec<KeyState>) {
        self.known.extend(states);
    }

    /// Returns a random request for the operation `id`, without a session token.
    pub(super) fn next(&mut self, id: u64, wall_ms: u64) -> (Partition, Request) {
        if self.is_extended && self.random.per_mille(self.distributed_rate) {
            return self.across_partitions(id, wall_ms);
        }
        // The first partitions get the most contention.
        let count = PARTITIONS.len() as u64;
        let partition = PARTITIONS[self.random.below(count).min(self.random.below(count)) as usize];
        let (partition, request) = match self.random.below(20) {
            0..9 => (partition, self.write(partition, id, wall_ms)),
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

    /// Returns a transaction with a marker in each partition that it writes.
    fn marked(&self, id: u64, (mut conditions, mut steps): Parts) -> Request {
        let writes = steps.iter().filter(|step| !matches!(step, Step::Get(_)));
        let markers: BTreeSet<Key> =
            writes.map(|step| marker(partition_of(step.key()), id)).collect();
        if self.is_idempotent {
            // The first key selects the coordinator.
            let first = steps.first().map(|step| partition_of(step.key()));
            let (own, others): (Vec<_>, Vec<_>) =
                markers.iter().cloned().partition(|key| Some(partition_of(key)) == first);
            conditions.extend(
                own.into_iter()
                    .chain(others)
                    .map(|key| Condition { key, expectation: Expectation::Absent }),
            );
        }
        steps.extend(markers.into_iter().map(|key| put(key, id)));
        transaction(id, conditions, steps)
    }

    /// Returns a transaction that `home` coordinates, and that writes to every partition.
    pub(super) fn write_everywhere(&self, home: Partition, id: u64) -> Request {
        let partitions = [home].into_iter().chain(PARTITIONS.into_iter().filter(|it| *it != home));
        self.marked(id, (Vec::new(), partitions.map(|it| increment(key(it, "c0"), 1)).collect()))
    }

    /// Returns a write of a register, a counter or an account that keeps the totals of the banks.
    pub(super) fn overwrite(&self, key: &Key, id: u64) -> Request {
        let is_register = key.parts().is_some_and(|(_, sort)| sort.starts_with(b"r"));
        let step = if is_register { put(key.clone(), id) } else { increment(key.clone(), 0) };
        self.marked(id, (Vec::new(), vec![step]))
    }

    fn shuffled<T: Clone>(&mut self, items: &[T]) -> Vec<T> {
        let mut items = items.to_vec();
        items.sort_by_cached_key(|_| self.random.next_u64());
        items
    }

    pub(super) fn across_partitions(&mut self, id: u64, wall_ms: u64) -> (Partition, Request) {
        let bank =
            self.random.pick(&BANKS[PARTITIONS.len()..]).expect("some banks span partitions");
        let parts = match self.random.below(10) {
            0..3 => self.transfer(bank),
            3..5 => (Vec::new(), self.shuffled(bank).into_iter().map(Step::Get).collect()),
            kind => {
                let (mut conditions, mut steps) = Parts::default();
                for partition in
                    self.shuffled(&PARTITIONS).into_iter().take(2 + self.random.below(2) as usize)
                {
                    let register = self.pick(partition, 'r', 4);
                    match self.random.below(if kind == 5 { 3 } else { 10 }) {
                        0 => steps.push(Step::Get(register)),
                        1 => steps.push(Step::Get(self.pick(partition, 'c', 2))),
                        2 => conditions.push(self.unchanged(&register)),
                        3 | 4 => steps.push(put(register, id)),
                        _ => {
                            let part = self.update(partition, id, wall_ms);
                            conditions.extend(part.0);
                            steps.extend(part.1);
                        }
                    }
                }
                (conditions, steps)
            }
        };
        let request = self.marked(id, parts);
        let first = request.transaction().and_then(|it| it.keys().next());
        (partition_of(first.expect("a transaction has a key")), request)
    }

    fn transfer(&mut self, bank: &[Key]) -> Parts {
        let (bank, amount) = (self.shuffled(bank), 1 + self.random.below(100) as i64);
        let (from, to) = (&bank[0], &bank[1]);
        let increments = vec![increment(from.clone(), -amount), increment(to.clone(), amount)];
        let within = |key: &Key, min, max| Condition {
            key: key.clone(),
            expectation: Expectation::Range { min, max },
        };
        match self.random.below(3) {
            0 => (Vec::new(), increments),
            1 if self.is_extended => {
                (vec![within(from, amount - 150, i64::MAX), within(to, i64::MIN, 100)], increments)
            }
            _ => {
                let set = |key: &Key, delta: i64| {
                    let known = self.known.get(key).and_then(Option::as_ref);
                    let value = (number_of(known).unwrap_or(0) + delta).to_string().into();
                    Step::Put { key: key.clone(), value, expires: None }
                };
                let steps = vec![set(from, -amount), set(to, amount)];
                (vec![self.unchanged(from), self.unchanged(to)], steps)
            }
        }
    }

    fn update_with_ttl(&mut self, partition: Partition, id: u64, wall_ms: u64) -> Parts {
        let (lasting, key, value) = (key(partition, "r2"), key(partition, "r3"), unique_value(id));
        let expires = Some(wall_ms + (20 << self.random.below(8)));
        let tested = key.clone();
        let (expectation, step) = match self.random.below(if self.is_extended { 8 } else { 1 }) {
            0 | 1 => (None, Step::Put { key, value, expires }),
            2 => (None, Step::Touch { key: lasting, expires: None }),
            3 => (Some(Expectation::Present), Step::Touch { key, expires: None }),
            4 | 5 => (Some(Expectation::Present), Step::Touch { key, expires }),
            6 => (Some(Expectation::Present), Step::Replace { key, value, expires }),
            _ => (Some(Expectation::Absent), Step::Replace { key, value, expires }),
        };
        (
            Vec::from_iter(expectation.map(|expectation| Condition { key: tested, expectation })),
            vec![step],
        )
    }

    fn write(&mut self, partition: Partition, id: u64, wall_ms: u64) -> Request {
        let register = self.pick(partition, 'r', 2);
        match self.random.below(7) {
            0 => transaction(id, Vec::new(), vec![put(register, id)]),
            1 => transaction(id, vec![self.unchanged(&register)], vec![put(register, id)]),
            _ => {
                let parts = self.update(partition, id, wall_ms);
                self.marked(id, parts)
            }
        }
    }

    fn update(&mut self, partition: Partition, id: u64, wall_ms: u64) -> Parts {
        let (register, counter) = (self.pick(partition, 'r', 2), self.pick(partition, 'c', 2));
        let other = key(partition, "r2");
        let amount = 1 + self.random.below(100) as i64;
        match self.random.below(12) {
            0..4 => self.update_with_ttl(partition, id, wall_ms),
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
            _ => self.transfer(&accounts(partition)),
        }
    }

    fn read(&mut self, partition: Partition, id: u64) -> Request {
        let (register, counter) = (self.pick(partition, 'r', 4), self.pick(partition, 'c', 2));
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
        self.marked(id, (Vec::new(), vec![Step::Put { key, value: unique_value(id), expires }]))
    }
}
