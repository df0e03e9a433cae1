//! Transactions, conditional writes and counters, which need a raft keyspace.

use super::{Error, ErrorReason, Keyspace, Value, unexpected_response};
use crate::conflicts::ConflictBackoff;
use crate::proto::step::{Action, Delete, Get, Increment, Put, Touch};
use crate::proto::{Condition, Step, TransactRequest, TransactResponse, Verdict, condition};
use crate::route::token_of;
use crate::wire::{Operation, Outcome};
use bytes::Bytes;
use std::borrow::Cow;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;
use std::time::Duration;

/// The state that a condition requires of an entry. An expired value counts as absent.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Expected {
    /// The entry has no value.
    Absent,
    /// The entry has any value.
    Present,
    /// The entry has a value with this version.
    Version(u64),
    /// The entry has this value.
    Value(Bytes),
    /// The entry is a counter with at least this value. An absent one counts as 0.
    AtLeast(i64),
    /// The entry is a counter with at most this value. An absent one counts as 0.
    AtMost(i64),
}

/// Conditions, reads and writes in one or more partitions, for [`Keyspace::transact`].
///
/// All conditions are tested first. If they hold, the steps run in the order in which they were
/// added, and each sees the effects of the earlier ones. There may be 1,024 of each.
#[derive(Clone, Debug)]
#[must_use]
pub struct Transaction {
    conditions: Vec<Condition>,
    steps: Vec<Step>,
    /// The partition of the next condition or step.
    key: Bytes,
    /// The name of its keyspace, or empty for the keyspace that runs the transaction.
    keyspace: String,
    /// The handles of the named keyspaces, for their sessions.
    handles: Vec<Keyspace>,
}

// A panic cannot leave a session, the only shared state that a transaction uses, inconsistent.
impl UnwindSafe for Transaction {}
impl RefUnwindSafe for Transaction {}

impl Transaction {
    /// Starts an empty transaction on the partition `key`. Conditions and steps take sort keys.
    pub fn new(key: impl Into<Bytes>) -> Transaction {
        let (conditions, steps, keyspace, handles) = Default::default();
        Transaction { conditions, steps, key: key.into(), keyspace, handles }
    }

    /// Applies the following conditions and steps to the partition `key` of the keyspace that runs
    /// the transaction.
    pub fn partition(self, key: impl Into<Bytes>) -> Transaction {
        Transaction { key: key.into(), keyspace: String::new(), ..self }
    }

    /// Like [`Transaction::partition`], in another raft keyspace of the same cluster. Only the name
    /// and the session of the handle are used.
    pub fn partition_in(mut self, keyspace: &Keyspace, key: impl Into<Bytes>) -> Transaction {
        let is_known = |it: &Keyspace| {
            it.name == keyspace.name
                && it.session.as_ref().map(Arc::as_ptr)
                    == keyspace.session.as_ref().map(Arc::as_ptr)
        };
        if !self.handles.iter().any(is_known) {
            self.handles.push(keyspace.clone());
        }
        Transaction { key: key.into(), keyspace: keyspace.full_name().to_owned(), ..self }
    }

    /// Adds a condition on the entry of `key`, without changing the current partition.
    pub(crate) fn require_elsewhere(
        self,
        handle: &Keyspace,
        key: Bytes,
        expected: Expected,
    ) -> Transaction {
        let (current, keyspace) = (self.key.clone(), self.keyspace.clone());
        Transaction {
            key: current,
            keyspace,
            ..self.partition_in(handle, key).require("", expected)
        }
    }

    /// Adds a condition.
    pub fn require(mut self, sort: impl Into<Bytes>, expected: Expected) -> Transaction {
        let range =
            |at_least, at_most| condition::Expected::Range(condition::Range { at_least, at_most });
        let expected = Some(match expected {
            Expected::Absent => condition::Expected::Exists(false),
            Expected::Present => condition::Expected::Exists(true),
            Expected::Version(version) => condition::Expected::Version(version),
            Expected::Value(value) => condition::Expected::Value(value),
            Expected::AtLeast(bound) => range(Some(bound), None),
            Expected::AtMost(bound) => range(None, Some(bound)),
        });
        let (key, keyspace) = (self.key.clone(), self.keyspace.clone());
        self.conditions.push(Condition { sort: sort.into(), expected, key, keyspace });
        self
    }

    /// Adds a step that reads an entry; see [`Committed::value`].
    pub fn get(self, sort: impl Into<Bytes>) -> Transaction {
        self.step(sort, Action::Get(Get {}))
    }

    /// Adds a step that writes a value, which does not expire.
    pub fn put(self, sort: impl Into<Bytes>, value: impl Into<Bytes>) -> Transaction {
        self.step(sort, Action::Put(Put { value: value.into(), ttl_ms: 0 }))
    }

    /// Adds a step that writes a value which expires after `ttl`.
    pub fn put_with_ttl(
        self,
        sort: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Transaction {
        self.step(sort, Action::Put(Put { value: value.into(), ttl_ms: to_ttl_ms(ttl) }))
    }

    /// Adds a step that writes a value which keeps the expiry time of the old one. If there is no
    /// old value, it expires after `ttl_if_new`, or never for `None`.
    pub fn put_keeping_ttl(
        self,
        sort: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl_if_new: impl Into<Option<Duration>>,
    ) -> Transaction {
        let ttl_ms = ttl_if_new.into().map_or(0, to_ttl_ms);
        self.step(sort, Action::PutKeepingTtl(Put { value: value.into(), ttl_ms }))
    }

    /// Adds a step that makes an entry expire after `ttl`, or never for `None`, and gives it a new
    /// version. [`Committed::value`] has the entry without its bytes, or `None` if it is absent.
    pub fn touch(self, sort: impl Into<Bytes>, ttl: impl Into<Option<Duration>>) -> Transaction {
        self.step(sort, Action::Touch(Touch { ttl_ms: ttl.into().map_or(0, to_ttl_ms) }))
    }

    /// Adds a step that deletes an entry.
    pub fn delete(self, sort: impl Into<Bytes>) -> Transaction {
        self.step(sort, Action::Delete(Delete {}))
    }

    /// Adds a step that adds `delta` to a counter; see [`Keyspace::increment`] and
    /// [`Committed::counter`].
    pub fn increment(self, sort: impl Into<Bytes>, delta: i64) -> Transaction {
        self.step(sort, Action::Increment(Increment { delta, ttl_ms: 0 }))
    }

    /// Like [`Transaction::increment`], but a counter that the step creates expires after `ttl`.
    /// An existing counter keeps its expiry time.
    pub fn increment_with_ttl(
        self,
        sort: impl Into<Bytes>,
        delta: i64,
        ttl: Duration,
    ) -> Transaction {
        self.step(sort, Action::Increment(Increment { delta, ttl_ms: to_ttl_ms(ttl) }))
    }

    fn step(mut self, sort: impl Into<Bytes>, action: Action) -> Transaction {
        let (key, keyspace) = (self.key.clone(), self.keyspace.clone());
        self.steps.push(Step { sort: sort.into(), action: Some(action), key, keyspace });
        self
    }

    /// Returns the request for `handle` to run, and the other handles. A request with only one
    /// partition names it once, which older nodes require.
    fn into_request(self, handle: &Keyspace) -> (TransactRequest, Vec<Keyspace>) {
        let Transaction { conditions, steps, key, handles, .. } = self;
        let (keyspace, options) = (handle.full_name().to_owned(), handle.write_options());
        let mut request =
            TransactRequest { keyspace, conditions, steps, options, ..<_>::default() };
        let first = request.partitions().next().unwrap_or((&request.keyspace, &key));
        if request.partitions().all(|partition| partition == first) {
            (request.keyspace, request.key) = (first.0.to_owned(), first.1.clone());
            request.conditions.iter_mut().for_each(|it| (it.keyspace, it.key) = <_>::default());
            request.steps.iter_mut().for_each(|it| (it.keyspace, it.key) = <_>::default());
        }
        (request, handles)
    }
}

/// Returns the keyspace, the key and the session token of each partition of a transaction.
fn session_tokens<'a>(
    request: &'a TransactRequest,
    response: &'a TransactResponse,
) -> impl Iterator<Item = (&'a str, &'a Bytes, u64)> {
    request.partitions().enumerate().map(|(index, (keyspace, key))| {
        let result = match index.checked_sub(request.conditions.len()) {
            Some(step) => response.results.get(step),
            None => response.current.get(index),
        };
        // A transaction across partitions that wrote nothing has no version of its own.
        let read = result.and_then(|it| it.value.as_ref()).map_or(0, |value| value.version);
        (keyspace, if key.is_empty() { &request.key } else { key }, response.version.max(read))
    })
}

/// Converts to at least 1 ms, because 0 means that the value does not expire.
fn to_ttl_ms(ttl: Duration) -> u64 {
    u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX).max(1)
}

/// The result of a transaction whose steps have run.
#[derive(Clone, Debug)]
pub struct Committed(TransactResponse);

impl Committed {
    /// Returns the version of the written entries. If there are none, returns that of the tablet,
    /// or 0 for a transaction across partitions.
    pub fn version(&self) -> u64 {
        self.0.version
    }

    /// Returns the value that the step with this index read or produced. Steps count from 0, and
    /// conditions do not count. Puts, deletes and reads of absent entries have no value.
    pub fn value(&self, step: usize) -> Option<&Value> {
        self.0.results.get(step)?.value.as_ref()
    }

    /// Returns [`Committed::value`] as a number, or `None` if it is absent or not a counter.
    pub fn counter(&self, step: usize) -> Option<i64> {
        std::str::from_utf8(&self.value(step)?.value).ok()?.parse().ok()
    }
}

impl Keyspace {
    /// Runs a transaction: all of its writes take effect, or none. Retries take effect once.
    /// After a conflict with other transactions, it runs again with backoff until the timeout.
    ///
    /// ```no_run
    /// # async fn run(bank: treering_client::Keyspace) -> Result<(), treering_client::Error> {
    /// use treering_client::{Expected, Transaction};
    ///
    /// let read = bank.get_sorted("ada", "checking").await?;
    /// let transfer = Transaction::new("ada")
    ///     .require("checking", read.version().map_or(Expected::Absent, Expected::Version))
    ///     .increment("checking", -30)
    ///     .increment("savings", 30);
    /// println!("savings: {:?}", bank.transact(transfer).await?.counter(1));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::ConditionFailed`], [`Error::NotACounter`], [`Error::Overflow`] and
    /// [`Error::Conflict`] mean that nothing was written. The reason is [`ErrorReason::Invalid`] if
    /// a keyspace does not use the raft engine, or the nodes are too old for the transaction. For
    /// other errors, see [`Keyspace::put`].
    pub async fn transact(&self, transaction: Transaction) -> Result<Committed, Error> {
        let inner = &self.client.0;
        let mut backoff = ConflictBackoff::new(inner.options.timeout);
        let (request, others) = transaction.into_request(self);
        // A lookup after the commit could fail, so the sessions get their tables first.
        let mut sessions = Vec::new();
        for handle in std::iter::once(self).chain(&others) {
            if let Some(session) = &handle.session {
                let lookup = Box::pin(inner.routes_within(&handle.name, backoff.remaining()));
                sessions.push((handle.full_name(), session, lookup.await?));
            }
        }
        let router = self.router(request.first_partition().0, &others);
        let mut operation = Operation::Transact(request);
        let response = loop {
            // Each call has a new operation ID.
            let response = match inner.call(&router, &mut operation, backoff.remaining()).await? {
                Outcome::Transacted(response) => response,
                other => return Err(unexpected_response(&other)),
            };
            match backoff.next_delay(response.verdict()) {
                Some(delay) => tokio::time::sleep(delay).await,
                None => break response,
            }
        };
        if let Operation::Transact(request) = &operation {
            for (name, session, routes) in sessions {
                let tokens = session_tokens(request, &response).filter(|it| it.0 == name);
                tokens.for_each(|(_, key, token)| {
                    session.observe(token_of(key), routes.tablet_count(), token)
                });
            }
        }
        let index = response.failed_index as usize;
        match response.verdict() {
            Verdict::Committed => Ok(Committed(response)),
            Verdict::ConditionFailed => {
                let current = response.current.into_iter().map(|it| it.value).collect();
                Err(Error::ConditionFailed { index, current, tablet_version: response.version })
            }
            Verdict::NotACounter => Err(Error::NotACounter { step: index }),
            Verdict::Overflow => Err(Error::Overflow { step: index }),
            Verdict::Conflict => Err(Error::Conflict),
            Verdict::Unavailable => Err(Error::Refused {
                reason: ErrorReason::Unavailable,
                message: "a partition of the transaction did not respond, and nothing was written"
                    .to_owned(),
            }),
            Verdict::Unspecified => Err(unexpected_response(&Outcome::Transacted(response))),
        }
    }

    /// Returns the name of the keyspace, which a handle may leave empty for the default.
    fn full_name(&self) -> &str {
        if self.name.is_empty() { "default" } else { &self.name }
    }

    /// Returns a handle with the settings of this one that routes requests in the keyspace `name`.
    fn router(&self, name: &str, others: &[Keyspace]) -> Cow<'_, Keyspace> {
        match others.iter().find(|it| it.full_name() == name && name != self.full_name()).cloned() {
            Some(Keyspace { name, session, .. }) => {
                Cow::Owned(Keyspace { name, session, ..self.clone() })
            }
            None => Cow::Borrowed(self),
        }
    }

    /// Makes the entry of `key` expire after `ttl`, or never for `None`, without sending its value.
    /// Returns false if the entry is absent.
    ///
    /// # Errors
    /// See [`Keyspace::transact`].
    pub async fn touch(
        &self,
        key: impl Into<Bytes>,
        ttl: impl Into<Option<Duration>>,
    ) -> Result<bool, Error> {
        Ok(self.transact(Transaction::new(key).touch("", ttl)).await?.value(0).is_some())
    }

    /// Writes a value if the entry of `key` is in the `expected` state, and returns its version.
    ///
    /// # Errors
    /// [`Error::ConditionFailed`] has the current value. See also [`Keyspace::transact`].
    pub async fn put_if(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        expected: Expected,
    ) -> Result<u64, Error> {
        let transaction = Transaction::new(key).require("", expected).put("", value);
        Ok(self.transact(transaction).await?.version())
    }

    /// Deletes the entry of `key` if it is in the `expected` state, and returns the version of the
    /// deletion.
    ///
    /// # Errors
    /// See [`Keyspace::put_if`].
    pub async fn delete_if(&self, key: impl Into<Bytes>, expected: Expected) -> Result<u64, Error> {
        let transaction = Transaction::new(key).require("", expected).delete("");
        Ok(self.transact(transaction).await?.version())
    }

    /// Adds `delta` to the counter `key`, and returns its new value. A counter is a signed 64-bit
    /// integer that is stored as decimal text. An absent one counts as 0.
    ///
    /// # Errors
    /// See [`Keyspace::transact`].
    pub async fn increment(&self, key: impl Into<Bytes>, delta: i64) -> Result<i64, Error> {
        let committed = self.transact(Transaction::new(key).increment("", delta)).await?;
        committed.counter(0).ok_or_else(|| Error::Refused {
            reason: ErrorReason::Unspecified,
            message: "the increment was applied, but the response has no counter".to_owned(),
        })
    }
}
