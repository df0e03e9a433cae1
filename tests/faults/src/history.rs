//! The record of the clients' operations, which the checkers judge.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// Identifies an operation within the history of its key. A put stores its own ID as its value.
pub(crate) type Id = usize;

/// The guarantees that a key is held to. All operations on a key use the same ones.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Workload {
    /// Reads and blind writes at `LINEARIZABLE`.
    Register,
    /// Reads, blind writes and writes with a context, at `QUORUM`.
    Mixed,
    /// As `Mixed`, without blind writes. A blind write may replace any earlier value, so it can
    /// mask a loss.
    Causal,
    /// As `Causal`, with sloppy quorums.
    Sloppy,
}

impl Workload {
    pub(crate) const ALL: [Workload; 4] =
        [Workload::Register, Workload::Mixed, Workload::Causal, Workload::Sloppy];
}

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Key {
    pub(crate) workload: Workload,
    pub(crate) number: u64,
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}-{}", self.workload, self.number)
    }
}

/// The causal context that a write carries.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Context {
    Blind,
    Empty,
    /// The context from the response to this read or write.
    Of(Id),
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Action {
    Read,
    /// A read at `ALL`, after the cluster has converged.
    FinalRead,
    Put(Context),
    Delete(Context),
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum Outcome {
    /// The operation is in flight, or it is a write that may have been applied.
    Unknown,
    /// The operation had no effect.
    Rejected,
    Acknowledged,
    /// A read returned the values of these puts.
    Values(Vec<Id>),
}

/// An operation, including all of its attempts. Times count from the start of the run.
#[derive(Clone, Debug)]
pub(crate) struct Operation {
    pub(crate) action: Action,
    pub(crate) outcome: Outcome,
    pub(crate) start: Duration,
    /// When the last attempt ended, or `Duration::MAX` if it may still be in transit.
    pub(crate) end: Duration,
    /// When the write was first retried after an unknown outcome.
    pub(crate) retried_at: Option<Duration>,
    /// The route and the result of each attempt, for the report.
    pub(crate) attempts: Vec<String>,
}

impl Operation {
    /// Returns the context of a write that may have been applied.
    pub(crate) fn write_context(&self) -> Option<Context> {
        match self.action {
            Action::Put(context) | Action::Delete(context) if self.outcome != Outcome::Rejected => {
                Some(context)
            }
            _ => None,
        }
    }

    /// Returns the values of a successful read.
    pub(crate) fn values(&self) -> Option<&[Id]> {
        match &self.outcome {
            Outcome::Values(values) => Some(values),
            _ => None,
        }
    }

    pub(crate) fn is_acknowledged_before(&self, time: Duration) -> bool {
        self.outcome == Outcome::Acknowledged && self.end < time
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Operation { action, outcome, start, end, attempts, .. } = self;
        let end = if *end == Duration::MAX { f64::INFINITY } else { end.as_secs_f64() };
        let (start, attempts) = (start.as_secs_f64(), attempts.join(", "));
        write!(f, "{start:8.4} to {end:8.4}  {action:?} -> {outcome:?}  ({attempts})")
    }
}

/// The operations on each key, in the order of their start.
pub(crate) type Operations = BTreeMap<Key, Vec<Operation>>;

/// The operations of a run. An operation is recorded before it is sent, so the history can be
/// checked at any time.
#[derive(Default)]
pub(crate) struct History {
    operations: Mutex<Operations>,
}

impl History {
    pub(crate) fn begin(&self, key: Key, action: Action, start: Duration) -> Id {
        let mut operations = self.operations.lock();
        let operations = operations.entry(key).or_default();
        operations.push(Operation {
            action,
            outcome: Outcome::Unknown,
            start,
            end: Duration::MAX,
            retried_at: None,
            attempts: Vec::new(),
        });
        operations.len() - 1
    }

    pub(crate) fn update(&self, key: Key, id: Id, change: impl FnOnce(&mut Operation)) {
        change(&mut self.operations.lock().get_mut(&key).expect("the operation has begun")[id]);
    }

    pub(crate) fn snapshot(&self) -> Operations {
        self.operations.lock().clone()
    }
}
