//! The operations of a Raft run, as their clients observed them.

use super::keys::partition_of;
use crate::request::{
    FeedChange, KeyChange, Level, ReadEntry, Request, Response, Step, Verdict, Version,
    VersionedValue,
};
use crate::sim::WorkloadKind;
use crate::storage::Key;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::fmt;

/// A partition, by the name that [`Plan::watch`](crate::sim::Plan::watch) uses for it.
pub(super) type Partition = (WorkloadKind, u64);

/// The state of a key: its value, or `None` if it is absent.
pub(super) type KeyState = (Key, Option<VersionedValue>);

/// How an operation ended, after all of its attempts.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Outcome {
    /// It may take effect at any time after it began.
    Unknown,
    /// It must never take effect.
    Refused,
    Done(Response),
}

/// One operation, from the start of its first attempt to the end of its last.
#[derive(Clone, Debug)]
pub(super) struct Call {
    /// A unique number, which is the operation id of a write.
    pub(super) id: u64,
    pub(super) client: usize,
    /// The partition of its first key.
    pub(super) partition: Partition,
    pub(super) request: Request,
    pub(super) begin_us: u64,
    /// The time of the response, or `u64::MAX` if there was none.
    pub(super) end_us: u64,
    pub(super) outcome: Outcome,
}

/// Returns the value that only the operation `id` writes.
pub(super) fn unique_value(id: u64) -> Bytes {
    format!("w{id}").into()
}

/// Returns the value of an entry, with its version.
pub(super) fn value_of(entry: &ReadEntry) -> Option<VersionedValue> {
    entry.values.first().map(|it| VersionedValue {
        value: it.value.clone(),
        version: Version::from_timestamp(it.time),
        expires: it.expires,
    })
}

/// Returns the state of a key after a change.
pub(super) fn state_of(change: &KeyChange) -> KeyState {
    let KeyChange { key, version, value, expires } = change.clone();
    (key, value.map(|value| VersionedValue { value, version, expires }))
}

/// Returns the number that a counter holds, or `None` if it holds other text. An absent one is 0.
pub(super) fn number_of(value: Option<&VersionedValue>) -> Option<i64> {
    value.map_or(Some(0), |it| str::from_utf8(&it.value).ok()?.parse().ok())
}

impl Call {
    pub(super) fn response(&self) -> Option<&Response> {
        if let Outcome::Done(response) = &self.outcome { Some(response) } else { None }
    }

    pub(super) fn verdict(&self) -> Option<&Verdict> {
        if let Response::Transaction(result) = self.response()? {
            Some(&result.verdict)
        } else {
            None
        }
    }

    pub(super) fn is_distributed(&self) -> bool {
        matches!(self.request, Request::Distributed(_))
    }

    pub(super) fn partitions(&self) -> BTreeSet<Partition> {
        let keys = self.request.transaction().into_iter().flat_map(|it| it.keys());
        keys.map(partition_of).chain([self.partition]).collect()
    }

    /// Returns the session token in the response, which is valid for all of its partitions.
    pub(super) fn reported_version(&self) -> Option<Version> {
        match self.response()? {
            _ if self.is_distributed() => self.committed_version(),
            Response::Transaction(result) => Some(result.version),
            Response::Read(page) => page.version,
            _ => None,
        }
    }

    /// Describes a violation that involves this operation.
    pub(super) fn failure(&self, reason: impl fmt::Display) -> String {
        format!("{:?} {}: {reason}\n  {self}", self.partition.0, self.partition.1)
    }

    /// Returns whether this is a read that any replica may serve.
    pub(super) fn is_session_read(&self) -> bool {
        match &self.request {
            Request::Read(read) => read.level == Level::ONE,
            Request::Transaction(it) => it.level == Level::ONE && !it.has_writes(),
            _ => false,
        }
    }

    /// Returns the version of the operation's writes, if the client learned that they committed.
    pub(super) fn committed_version(&self) -> Option<Version> {
        let Some(Response::Transaction(result)) = self.response() else { return None };
        let is_committed = matches!(result.verdict, Verdict::Committed(_));
        (is_committed && self.request.has_writes()).then_some(result.version)
    }

    /// Returns the states of keys that the response reveals.
    pub(super) fn observations(&self) -> Vec<KeyState> {
        match (self.request.transaction(), self.response()) {
            (_, Some(Response::Read(page))) => {
                page.entries.iter().map(|entry| (entry.key.clone(), value_of(entry))).collect()
            }
            (_, Some(Response::Feed(page))) => {
                let state = |it: &FeedChange| {
                    state_of(&KeyChange { version: it.position, ..it.change.clone() })
                };
                page.changes.iter().map(state).collect()
            }
            (Some(request), Some(Response::Transaction(result))) => {
                let state_after = |(step, found): (&Step, &Option<VersionedValue>)| match step {
                    Step::Put { key, value, expires } => {
                        let (value, version, expires) = (value.clone(), result.version, *expires);
                        (key.clone(), Some(VersionedValue { value, version, expires }))
                    }
                    _ => (step.key().clone(), found.clone()),
                };
                match &result.verdict {
                    Verdict::Committed(found) => {
                        let is_partial =
                            |it: &Step| matches!(it, Step::Touch { .. } | Step::Replace { .. });
                        let steps = request.steps.iter().zip(found);
                        steps.filter(|it| !is_partial(it.0)).map(state_after).collect()
                    }
                    Verdict::ConditionFailed { current, .. } => {
                        let keys = request.conditions.iter().map(|it| it.key.clone());
                        keys.zip(current.iter().cloned()).collect()
                    }
                    _ => Vec::new(),
                }
            }
            _ => Vec::new(),
        }
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Call { id, client, request, outcome, .. } = self;
        write!(f, "operation {id} of client {client}, from {} ms", self.begin_us / 1000)?;
        if self.end_us < u64::MAX {
            write!(f, " to {} ms", self.end_us / 1000)?;
        }
        write!(f, ": {request:?} -> {outcome:?}")
    }
}
