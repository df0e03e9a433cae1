//! Transactions, conditional writes and counters, which need a raft keyspace.

use super::{Error, ErrorReason, Keyspace, Value, unexpected_response};
use crate::proto::step::{Action, Delete, Get, Increment, Put};
use crate::proto::{Condition, Step, TransactRequest, TransactResponse, Verdict, condition};
use crate::wire::{Operation, Outcome};
use bytes::Bytes;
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
}

/// Conditions, reads and writes in one partition, for [`Keyspace::transact`].
///
/// All conditions are tested first. If they hold, the steps run in the order in which they were
/// added, and each sees the effects of the earlier ones. There may be 1,024 of each.
#[derive(Clone, Debug)]
#[must_use]
pub struct Transaction(TransactRequest);

impl Transaction {
    /// Starts an empty transaction on the partition `key`. The other methods take sort keys.
    pub fn new(key: impl Into<Bytes>) -> Transaction {
        Transaction(TransactRequest { key: key.into(), ..TransactRequest::default() })
    }

    /// Adds a condition.
    pub fn require(mut self, sort: impl Into<Bytes>, expected: Expected) -> Transaction {
        let expected = Some(match expected {
            Expected::Absent => condition::Expected::Exists(false),
            Expected::Present => condition::Expected::Exists(true),
            Expected::Version(version) => condition::Expected::Version(version),
            Expected::Value(value) => condition::Expected::Value(value),
        });
        self.0.conditions.push(Condition { sort: sort.into(), expected });
        self
    }

    /// Adds a step that reads an entry; see [`Committed::value`].
    pub fn get(self, sort: impl Into<Bytes>) -> Transaction {
        self.step(sort, Action::Get(Get {}))
    }

    /// Adds a step that writes a value.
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
        self.0.steps.push(Step { sort: sort.into(), action: Some(action) });
        self
    }
}

/// Converts to at least 1 ms, because 0 means that the value does not expire.
fn to_ttl_ms(ttl: Duration) -> u64 {
    u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX).max(1)
}

/// The result of a transaction whose steps have run.
#[derive(Clone, Debug)]
pub struct Committed(TransactResponse);

impl Committed {
    /// Returns the version of the written entries, or that of the tablet if there are none.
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
    /// [`Error::ConditionFailed`], [`Error::NotACounter`] and [`Error::Overflow`] mean that nothing
    /// was written. The reason is [`ErrorReason::Invalid`] if the keyspace does not use the raft
    /// engine. For other errors, see [`Keyspace::put`].
    pub async fn transact(&self, transaction: Transaction) -> Result<Committed, Error> {
        let (keyspace, options) = (self.name.to_string(), self.write_options());
        let request = TransactRequest { keyspace, options, ..transaction.0 };
        let response = match self.call(&mut Operation::Transact(request)).await? {
            Outcome::Transacted(response) => response,
            other => return Err(unexpected_response(&other)),
        };
        let index = response.failed_index as usize;
        match response.verdict() {
            Verdict::Committed => Ok(Committed(response)),
            Verdict::ConditionFailed => {
                let current = response.current.into_iter().map(|it| it.value).collect();
                Err(Error::ConditionFailed { index, current, tablet_version: response.version })
            }
            Verdict::NotACounter => Err(Error::NotACounter { step: index }),
            Verdict::Overflow => Err(Error::Overflow { step: index }),
            Verdict::Unspecified => Err(unexpected_response(&Outcome::Transacted(response))),
        }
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
