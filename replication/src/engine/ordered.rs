//! Requests that need a total order of a tablet's writes: transactions with conditions and
//! counters, session reads, and the changes that a watch follows.
//!
//! They enter a node through [`Node::step_ordered`](crate::node::Node::step_ordered). Only engines
//! that implement [`Engine::ordered_request`](super::Engine::ordered_request) serve them.

use super::VALUE_BYTES_MAX;
use super::{ENTRY_COUNT_MAX, Level, Page, Read, ReadTarget, RequestError};
use crate::base::time::Timestamp;
use crate::base::token::Token;
use crate::store::{Key, Span};
use crate::version::OperationId;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Maximum total size of the values that a transaction returns.
pub const RESULT_BYTES_MAX: usize = 20 << 20;
/// Maximum total size of the keys and values of a transaction. A log entry holds its writes and its
/// result, and must fit in one value of the store.
pub const TRANSACTION_BYTES_MAX: usize = 40 << 20;
/// The longest time that a [`ChangesRequest`] waits for a change.
pub const CHANGES_WAIT_MS_MAX: u32 = 5000;

/// The position of a write in the history of its tablet. All keys that a transaction writes get
/// the same version, and each later write of the tablet gets a larger one.
///
/// A version is close to the time of its write in microseconds since the Unix epoch, so versions
/// keep growing after a restore. Their order does not depend on any clock. 0 precedes all writes.
#[derive(
    Clone, Copy, Debug, Default, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize,
)]
pub struct Version(pub u64);

impl Version {
    /// Returns the timestamp that carries this version in a [`Value`](super::Value) or a
    /// [`WriteReceipt`](super::WriteReceipt).
    pub fn to_timestamp(self) -> Timestamp {
        Timestamp::from_micros(self.0)
    }

    /// The inverse of [`Version::to_timestamp`].
    pub fn from_timestamp(time: Timestamp) -> Version {
        Version(time.micros())
    }
}

/// The value of a key, with the version of the write that stored it.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct VersionedValue {
    /// The value's bytes.
    pub value: Bytes,
    /// The version of the write.
    pub version: Version,
    /// The expiry time, in milliseconds since the Unix epoch.
    pub expires: Option<u64>,
}

/// The state that a [`Condition`] requires. An expired value counts as absent.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum Expectation {
    /// The key has no value.
    Absent,
    /// The key has any value.
    Present,
    /// The key has a value with this version.
    Version(Version),
    /// The key has this value.
    Value(Bytes),
}

/// A precondition of a [`Transaction`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Condition {
    /// The key to test.
    pub key: Key,
    /// The state that the key must have.
    pub expectation: Expectation,
}

/// A read or write within a [`Transaction`]. It sees the effects of the steps before it.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum Step {
    /// Returns the value of a key.
    Get(Key),
    /// Sets the value of a key.
    Put {
        /// The key to write.
        key: Key,
        /// The new value.
        value: Bytes,
        /// The expiry time, in milliseconds since the Unix epoch.
        expires: Option<u64>,
    },
    /// Deletes a key.
    Delete(Key),
    /// Adds to a counter and returns its new value. A counter is a signed 64-bit integer that is
    /// stored as decimal text. An absent one counts as 0.
    Increment {
        /// The key of the counter.
        key: Key,
        /// The number to add.
        delta: i64,
        /// The expiry time of the counter if this step creates it. An existing one keeps its own.
        expires: Option<u64>,
    },
}

impl Step {
    /// Returns the key that the step reads or writes.
    pub fn key(&self) -> &Key {
        let (Step::Get(key)
        | Step::Put { key, .. }
        | Step::Delete(key)
        | Step::Increment { key, .. }) = self;
        key
    }
}

/// Conditions, reads and writes in one partition, which take effect atomically or not at all.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Transaction {
    /// Up to [`ENTRY_COUNT_MAX`] conditions. The steps run only if all of them hold.
    pub conditions: Vec<Condition>,
    /// Up to [`ENTRY_COUNT_MAX`] steps, which run in order.
    pub steps: Vec<Step>,
    /// A random id that the client chooses. All attempts with one id take effect once, and return
    /// the same result.
    pub operation: OperationId,
    /// The time since the first attempt, or `None` if this is the first attempt.
    pub age_ms: Option<u32>,
    /// The consistency level. At [`Level::ONE`], any replica serves a transaction without writes.
    pub level: Level,
    /// The session token for [`Level::ONE`]; see [`OrderedRequest::Read`].
    pub min_version: Version,
    /// The timeout, capped at the keyspace's [`retry_ms`](crate::cluster::Settings::retry_ms).
    pub timeout_ms: u32,
}

impl Transaction {
    /// Creates a linearizable transaction with a timeout of 5 s and no operation id.
    pub fn new(conditions: Vec<Condition>, steps: Vec<Step>) -> Transaction {
        Transaction {
            conditions,
            steps,
            operation: OperationId::NONE,
            age_ms: None,
            level: Level::Linearizable,
            min_version: Version(0),
            timeout_ms: 5000,
        }
    }

    /// Returns whether any step writes.
    pub fn has_writes(&self) -> bool {
        self.steps.iter().any(|step| !matches!(step, Step::Get(_)))
    }

    /// Returns the keys of the conditions and then those of the steps, with repetitions.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.conditions.iter().map(|it| &it.key).chain(self.steps.iter().map(Step::key))
    }

    /// Returns the values that the conditions compare and the steps write.
    fn values(&self) -> impl Iterator<Item = &Bytes> {
        let compared = self.conditions.iter().filter_map(|it| match &it.expectation {
            Expectation::Value(value) => Some(value),
            _ => None,
        });
        compared.chain(self.steps.iter().filter_map(|step| match step {
            Step::Put { value, .. } => Some(value),
            _ => None,
        }))
    }

    /// Returns the total size of the keys and values.
    pub fn byte_count(&self) -> usize {
        self.keys().map(Key::stored).chain(self.values()).map(Bytes::len).sum()
    }

    fn check(&self) -> Result<(), String> {
        let Some(first) = self.keys().next() else {
            return Err("a transaction needs at least one condition or step".to_owned());
        };
        for (count, noun) in [(self.conditions.len(), "conditions"), (self.steps.len(), "steps")] {
            if count > ENTRY_COUNT_MAX {
                let limit = ENTRY_COUNT_MAX;
                return Err(format!("the transaction has {count} {noun}; the limit is {limit}"));
            }
        }
        let partition = first.parts().map(|parts| parts.0);
        if self.keys().any(|key| key.parts().map(|parts| parts.0) != partition) {
            return Err("all keys of a transaction must be in one partition".to_owned());
        }
        if let Some(length) = self.values().map(Bytes::len).find(|it| *it > VALUE_BYTES_MAX) {
            return Err(format!("a value has {length} bytes; the limit is {VALUE_BYTES_MAX}"));
        }
        match self.byte_count() {
            bytes if bytes > TRANSACTION_BYTES_MAX => Err(format!(
                "the keys and values of the transaction total {bytes} bytes; the limit is \
                 {TRANSACTION_BYTES_MAX}"
            )),
            _ => Ok(()),
        }
    }
}

/// How a [`Transaction`] ended. Only [`Verdict::Committed`] has written anything.
///
/// The encoding of this type is stored, so variants may only be appended.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum Verdict {
    /// All steps ran. Holds one element per step: the value that a get found or an increment
    /// produced, and `None` for the other steps.
    Committed(Vec<Option<VersionedValue>>),
    /// A condition does not hold.
    ConditionFailed {
        /// The index of the first such condition.
        index: u32,
        /// The current value of each condition's key.
        current: Vec<Option<VersionedValue>>,
    },
    /// The increment with this index found a value that is not a 64-bit decimal integer.
    NotACounter(u32),
    /// The increment with this index would leave the range of a signed 64-bit integer.
    Overflow(u32),
    /// The values to return exceed [`RESULT_BYTES_MAX`], or those to load exceed 48 MiB.
    ResultTooLarge,
}

/// The result of a [`Transaction`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct TransactionResult {
    /// How the transaction ended.
    pub verdict: Verdict,
    /// The version of its writes, or else the latest version of the tablet that it may have seen.
    /// It is the session token for later reads of the tablet.
    pub version: Version,
}

/// Where the changes after a version start in a tablet's log. It only makes the search cheaper.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct LogHint {
    pub(crate) index: u64,
    pub(crate) term: u64,
}

/// A request for the next changes of a key range. A watch repeats it.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct ChangesRequest {
    /// The key range, within one tablet.
    pub span: Span,
    /// Returns the changes with later versions. For `None`, the response has no changes and comes
    /// at once, with the version at which to start.
    pub after: Option<Version>,
    /// The hint from the response that returned `after`, or the default.
    pub hint: LogHint,
    /// How long to wait if there is no change yet, at most [`CHANGES_WAIT_MS_MAX`].
    pub wait_ms: u32,
    /// How much longer than `wait_ms` the request may take.
    pub timeout_ms: u32,
}

impl ChangesRequest {
    /// Creates a request that waits for 1 s, with a further timeout of 5 s.
    pub fn new(span: Span, after: Option<Version>) -> ChangesRequest {
        ChangesRequest { span, after, hint: LogHint::default(), wait_ms: 1000, timeout_ms: 5000 }
    }

    /// Advances the request past `page`.
    pub fn continue_after(&mut self, page: &ChangePage) {
        (self.after, self.hint) = (Some(page.version), page.hint);
    }
}

/// A committed put, deletion or expiry of one key.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct KeyChange {
    /// The key that changed.
    pub key: Key,
    /// The version of the write.
    pub version: Version,
    /// The new value, or `None` if the key was deleted or has expired.
    pub value: Option<Bytes>,
    /// The expiry time of the new value, in milliseconds since the Unix epoch.
    pub expires: Option<u64>,
}

/// The response to a [`ChangesRequest`]. It never divides the changes of one transaction.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct ChangePage {
    /// The changes, oldest first. There may be none.
    pub changes: Vec<KeyChange>,
    /// The page is complete up to this version.
    pub version: Version,
    /// The hint for the next request.
    pub hint: LogHint,
}

/// A request that needs a total order of a tablet's writes.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum OrderedRequest {
    /// A point read or the page of a scan. Returns [`OrderedResponse::Read`].
    Read {
        /// The read. At [`Level::ONE`] any replica serves it, and otherwise it is linearizable.
        read: Read,
        /// The *session token*: the largest version that the client has received from this
        /// tablet. Only a replica that has applied it serves the read.
        min_version: Version,
    },
    /// Returns [`OrderedResponse::Transaction`].
    Transaction(Transaction),
    /// Returns [`OrderedResponse::Changes`] or [`OrderedResponse::Gap`].
    Changes(ChangesRequest),
}

impl OrderedRequest {
    /// Returns a token of the request's tablet, or `None` if the request has no keys.
    pub fn token(&self) -> Option<Token> {
        match self {
            OrderedRequest::Read { read, .. } => match &read.what {
                ReadTarget::Keys(keys) => keys.first().map(Key::token),
                ReadTarget::Span { span, .. } => Some(span.first_token()),
            },
            OrderedRequest::Transaction(transaction) => transaction.keys().next().map(Key::token),
            OrderedRequest::Changes(request) => Some(request.span.first_token()),
        }
    }

    /// Returns whether the request is a transaction that writes.
    pub fn has_writes(&self) -> bool {
        matches!(self, OrderedRequest::Transaction(transaction) if transaction.has_writes())
    }

    /// Checks that the request is well-formed and within the size limits.
    ///
    /// # Errors
    /// [`RequestError::Invalid`], which names the violated limit.
    pub fn check(&self) -> Result<(), RequestError> {
        match self {
            OrderedRequest::Read { read, .. } => read.check(),
            OrderedRequest::Transaction(it) => it.check().map_err(RequestError::invalid),
            OrderedRequest::Changes(_) => Ok(()),
        }
    }
}

/// The result of an [`OrderedRequest`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum OrderedResponse {
    /// The result of a read.
    Read {
        /// The entries. The `time` of each value [carries its version](Version::from_timestamp).
        page: Page,
        /// The session token for later reads of the tablet.
        version: Version,
    },
    /// The result of a transaction.
    Transaction(TransactionResult),
    /// The next changes.
    Changes(ChangePage),
    /// Some of the requested changes are no longer retained.
    Gap {
        /// The earliest version after which all changes are available.
        oldest: Version,
    },
    /// The request failed, or its outcome is unknown.
    Refused(RequestError),
}
