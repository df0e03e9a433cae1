//! The record of the operations on the Raft keyspace.

use std::fmt;
use std::time::Duration;

/// Identifies an operation within the history of its key set.
pub(super) type Id = usize;
pub(super) type Version = u64;

/// The number of partitions in a key set of [`Workload::CROSS`].
const PARTITION_COUNT: u64 = 4;

/// The kind of operations that a key set receives.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Workload {
    /// Gets, puts and deletes of one key, most of them conditional.
    CompareAndSet,
    /// Increments of two counters, alone or together.
    Counter,
    /// Transactions with random conditions and steps.
    Transaction,
    /// Transfers between accounts whose balances add up to 0.
    Bank,
    /// As `Transaction`, across partitions, and mixed with operations on single keys.
    CrossTransaction,
    /// As `Bank`, with each account in a partition of its own.
    CrossBank,
}

impl Workload {
    pub(super) const LOCAL: [Workload; 4] =
        [Workload::CompareAndSet, Workload::Counter, Workload::Transaction, Workload::Bank];
    pub(super) const CROSS: [Workload; 2] = [Workload::CrossTransaction, Workload::CrossBank];

    pub(super) fn is_cross(self) -> bool {
        Workload::CROSS.contains(&self)
    }

    pub(super) fn is_bank(self) -> bool {
        matches!(self, Workload::Bank | Workload::CrossBank)
    }

    /// Returns the keys of a key set, without its markers.
    pub(super) fn keys(self) -> impl Iterator<Item = Key> {
        let count = match self {
            Workload::CompareAndSet => 1,
            Workload::Counter => 2,
            Workload::Transaction | Workload::Bank => 4,
            Workload::CrossTransaction | Workload::CrossBank => PARTITION_COUNT,
        };
        (0..count).map(Key::Data)
    }
}

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct KeySet {
    pub(super) workload: Workload,
    pub(super) number: u64,
}

impl fmt::Display for KeySet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}-{}", self.workload, self.number)
    }
}

/// A sort key.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub(super) enum Key {
    Data(u64),
    /// A key that only this operation writes. The final read thus shows whether it took effect.
    Marker(Id),
}

impl Key {
    /// Returns the index of the key's partition, if its key set has several.
    pub(super) fn partition(self) -> u64 {
        match self {
            Key::Data(number) => number,
            Key::Marker(id) => id as u64 % PARTITION_COUNT,
        }
    }
}

#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub(super) enum Value {
    Number(i64),
    /// The bytes that only this operation writes.
    Of(Id),
    /// Bytes that no operation writes.
    Garbage,
}

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Entry {
    pub(super) value: Value,
    pub(super) version: Version,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Expectation {
    Absent,
    Present,
    Version(Version),
    Value(Value),
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Step {
    Get(Key),
    Put(Key, Value),
    Delete(Key),
    Increment(Key, i64),
}

impl Step {
    pub(super) fn key(self) -> Key {
        let (Step::Get(key) | Step::Put(key, _) | Step::Delete(key) | Step::Increment(key, _)) =
            self;
        key
    }
}

/// The state that a read may return.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) enum Consistency {
    #[default]
    Linearizable,
    /// A read at `ONE`, with this session token.
    Session(Version),
    /// A linearizable scan of the key set, after all other operations.
    Final,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Request {
    pub(super) conditions: Vec<(Key, Expectation)>,
    pub(super) steps: Vec<Step>,
    pub(super) consistency: Consistency,
}

impl Request {
    pub(super) fn of(steps: impl IntoIterator<Item = Step>) -> Request {
        Request { steps: steps.into_iter().collect(), ..Request::default() }
    }

    pub(super) fn is_write(&self) -> bool {
        self.steps.iter().any(|step| !matches!(step, Step::Get(_)))
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = Key> {
        self.conditions.iter().map(|it| it.0).chain(self.steps.iter().map(|it| it.key()))
    }

    pub(super) fn writes(&self, key: Key) -> bool {
        self.steps.iter().any(|step| step.key() == key && !matches!(step, Step::Get(_)))
    }

    pub(super) fn spans_partitions(&self, workload: Workload) -> bool {
        let partitions = || self.keys().map(Key::partition);
        workload.is_cross() && partitions().min() != partitions().max()
    }

    /// Returns true for a write that stores no value by which a read could identify it.
    pub(super) fn is_anonymous(&self) -> bool {
        self.is_write() && !self.steps.iter().any(|step| matches!(step, Step::Put(_, Value::Of(_))))
    }

    /// Returns the markers that the request writes.
    pub(super) fn markers(&self) -> impl Iterator<Item = Key> {
        self.steps.iter().filter_map(|step| match *step {
            Step::Put(key @ Key::Marker(_), _) => Some(key),
            _ => None,
        })
    }
}

/// The result of an operation. `version` is that of its writes, or else its session token. A
/// transaction across partitions that wrote nothing has no token.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Outcome {
    /// The operation is in flight, or it is a write that may have been applied.
    Unknown,
    /// The operation had no effect.
    Rejected,
    /// `results` has one element per step: the entry that a get found or an increment produced.
    Committed { results: Vec<Option<Entry>>, version: Version },
    /// `current` has one element per condition, and `index` is the first that does not hold.
    ConditionFailed { index: usize, current: Vec<Option<Entry>>, version: Version },
}

/// An operation, including all of its attempts. Times count from the start of the run.
#[derive(Clone, Debug)]
pub(super) struct Operation {
    pub(super) request: Request,
    pub(super) outcome: Outcome,
    pub(super) start: Duration,
    /// When the last attempt ended, or `Duration::MAX` if it may still be in transit.
    pub(super) end: Duration,
    /// True if the write was retried after an unknown outcome.
    pub(super) is_retried: bool,
    /// The route and the result of each attempt, for the report.
    pub(super) attempts: Vec<String>,
}

impl Operation {
    /// Returns an operation that is in flight.
    pub(super) fn new(request: Request, start: Duration) -> Operation {
        let (outcome, end, attempts) = (Outcome::Unknown, Duration::MAX, Vec::new());
        Operation { request, outcome, start, end, is_retried: false, attempts }
    }

    pub(super) fn is_committed(&self) -> bool {
        matches!(self.outcome, Outcome::Committed { .. })
    }

    /// Returns the version in the response, if there was one.
    pub(super) fn version(&self) -> Option<Version> {
        match self.outcome {
            Outcome::Committed { version, .. } | Outcome::ConditionFailed { version, .. } => {
                Some(version)
            }
            Outcome::Unknown | Outcome::Rejected => None,
        }
    }

    /// Returns the entries that the operation is known to have read or written, in order.
    pub(super) fn entries(&self) -> Vec<(Key, Option<Entry>)> {
        match &self.outcome {
            Outcome::Committed { results, version } => {
                let entry = |(step, result): (&Step, &Option<Entry>)| match *step {
                    Step::Get(key) | Step::Increment(key, _) => (key, *result),
                    Step::Put(key, value) => (key, Some(Entry { value, version: *version })),
                    Step::Delete(key) => (key, None),
                };
                self.request.steps.iter().zip(results).map(entry).collect()
            }
            Outcome::ConditionFailed { current, .. } => {
                self.request.conditions.iter().map(|it| it.0).zip(current.clone()).collect()
            }
            Outcome::Unknown | Outcome::Rejected => Vec::new(),
        }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Operation { request, outcome, start, end, attempts, .. } = self;
        let Request { conditions, steps, consistency } = request;
        let end = if *end == Duration::MAX { f64::INFINITY } else { end.as_secs_f64() };
        write!(f, "{:8.4} to {end:8.4}  {consistency:?} ", start.as_secs_f64())?;
        if !conditions.is_empty() {
            write!(f, "if {conditions:?} ")?;
        }
        write!(f, "{steps:?} -> {outcome:?}  ({})", attempts.join(", "))
    }
}
