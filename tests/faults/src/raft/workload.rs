//! Draws the next operation on a key set, from the responses that its clients have received.

use super::history::{
    Consistency, Entry, Expectation, Id, Key, Operation, Outcome, Request, Step, Value, Workload,
};
use treering_random::Random;

/// A key set has at most this many anonymous writes without a known outcome, because each one
/// doubles the search of the checker.
const ANONYMOUS_COUNT_MAX: usize = 5;
/// The counter of the workload `Transaction`. Its other keys hold the values of puts.
const COUNTER: Key = Key::Data(3);

/// Returns a request that continues `history`.
pub(super) fn draw(workload: Workload, history: &[Operation], random: &mut Random) -> Request {
    let mut source = Source { history, id: history.len(), random };
    if source.random.one_in(2) {
        return source.read(workload);
    }
    let mut request = match workload {
        Workload::CompareAndSet => return source.compare_and_set(Key::Data(0)),
        Workload::Counter if source.may_be_anonymous() && !source.random.one_in(3) => {
            return Request::of([Step::Increment(source.key(2), source.amount())]);
        }
        Workload::Counter => {
            Request::of(workload.keys().map(|key| Step::Increment(key, -source.amount())))
        }
        Workload::Transaction => source.transaction(workload),
        Workload::CrossTransaction if source.random.one_in(3) => return source.single_write(),
        Workload::CrossTransaction => source.transaction(workload),
        Workload::Bank | Workload::CrossBank => source.transfer(),
    };
    request.steps.push(Step::Put(Key::Marker(source.id), Value::Of(source.id)));
    request
}

struct Source<'a> {
    history: &'a [Operation],
    /// The ID of the new operation.
    id: Id,
    random: &'a mut Random,
}

impl Source<'_> {
    fn key(&mut self, count: u64) -> Key {
        Key::Data(self.random.below(count))
    }

    /// Returns one of many amounts, so that other increments cannot explain a repeated one.
    fn amount(&mut self) -> i64 {
        1 + self.random.below(1_000_000) as i64
    }

    fn may_be_anonymous(&self) -> bool {
        let unknown = self.history.iter().filter(|it| it.outcome == Outcome::Unknown);
        unknown.filter(|it| it.request.is_anonymous()).count() < ANONYMOUS_COUNT_MAX
    }

    /// Returns the entry that the latest operation on `key` has reported.
    fn latest(&self, key: Key) -> Option<Entry> {
        let mut entries = self.history.iter().rev().flat_map(|it| it.entries().into_iter().rev());
        entries.find(|it| it.0 == key)?.1
    }

    /// Returns a condition that holds unless another write comes first.
    fn unchanged(&mut self, key: Key) -> (Key, Expectation) {
        let expectation = match self.latest(key) {
            None => Expectation::Absent,
            Some(entry) if self.random.one_in(2) => Expectation::Value(entry.value),
            Some(entry) => Expectation::Version(entry.version),
        };
        (key, expectation)
    }

    fn read(&mut self, workload: Workload) -> Request {
        if workload.is_cross() {
            return self.cross_read(workload);
        }
        let keys: Vec<Key> = workload.keys().collect();
        let request = match workload != Workload::Bank && self.random.one_in(2) {
            true => Request::of([Step::Get(*self.random.pick(&keys))]),
            false => Request::of(keys.into_iter().map(Step::Get)),
        };
        if self.random.one_in(2) {
            return request;
        }
        // All clients share one session, so its reads follow the latest writes closely.
        let token = self.history.iter().filter_map(Operation::version).max().unwrap_or(0);
        Request { consistency: Consistency::Session(token), ..request }
    }

    /// Reads one key or several. The first key varies, because it determines the coordinator.
    fn cross_read(&mut self, workload: Workload) -> Request {
        let first = self.random.below(4);
        if self.random.one_in(2) {
            let count = if workload.is_bank() { 4 } else { 2 + self.random.below(3) };
            return Request::of((first..first + count).map(|it| Step::Get(Key::Data(it % 4))));
        }
        let key = Key::Data(first);
        let mut request = Request::of([Step::Get(key)]);
        if self.random.one_in(3) {
            let writes =
                self.history.iter().filter(|it| it.is_committed() && it.request.writes(key));
            let token = writes.filter_map(Operation::version).max().unwrap_or(0);
            request.consistency = Consistency::Session(token);
        }
        request
    }

    /// Writes one key of `CrossTransaction`, mostly without a condition.
    fn single_write(&mut self) -> Request {
        if self.may_be_anonymous() && self.random.one_in(4) {
            return Request::of([Step::Increment(COUNTER, self.amount())]);
        }
        let key = self.key(3);
        let request = self.compare_and_set(key);
        if self.random.one_in(2) { Request::of(request.steps) } else { request }
    }

    /// Never tests for presence, which could depend on a put that no response identifies.
    fn compare_and_set(&mut self, key: Key) -> Request {
        let step = match self.may_be_anonymous() && self.random.one_in(6) {
            true => Step::Delete(key),
            false => Step::Put(key, Value::Of(self.id)),
        };
        let conditions = if self.random.one_in(4) { vec![] } else { vec![self.unchanged(key)] };
        Request { conditions, ..Request::of([step]) }
    }

    fn transaction(&mut self, workload: Workload) -> Request {
        let mut request = Request::default();
        for _ in 0..self.random.below(3) {
            let key = self.key(4);
            // See `compare_and_set`, whose puts share these keys.
            let may_test_presence = key == COUNTER || !workload.is_cross();
            request.conditions.push(match may_test_presence && self.random.one_in(4) {
                true => (key, Expectation::Present),
                false => self.unchanged(key),
            });
        }
        for _ in 0..2 + self.random.below(3) {
            request.steps.push(match self.random.below(6) {
                0 | 1 => Step::Get(self.key(4)),
                2 | 3 => Step::Put(self.key(3), Value::Of(self.id)),
                4 => Step::Delete(self.key(4)),
                _ => Step::Increment(COUNTER, self.amount()),
            });
        }
        request
    }

    /// Moves money with two increments, or with two puts if neither balance has changed.
    fn transfer(&mut self) -> Request {
        let (from, amount) = (self.random.below(4), self.amount());
        let to = (from + 1 + self.random.below(3)) % 4;
        let changes = [(Key::Data(from), -amount), (Key::Data(to), amount)];
        if self.random.one_in(2) {
            return Request::of(changes.map(|(key, delta)| Step::Increment(key, delta)));
        }
        let steps = changes.map(|(key, delta)| {
            let balance = match self.latest(key) {
                Some(Entry { value: Value::Number(balance), .. }) => balance,
                _ => 0,
            };
            Step::Put(key, Value::Number(balance.saturating_add(delta)))
        });
        let conditions = changes.map(|(key, _)| self.unchanged(key)).into();
        Request { conditions, ..Request::of(steps) }
    }
}
