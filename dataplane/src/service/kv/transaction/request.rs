//! Converts a `TransactRequest`, and lists the keyspaces that it accesses.

use crate::base::planted::{Bug, planted};
use crate::base::wire::v1::condition::{Expected, Range};
use crate::base::wire::v1::step::{Action, Put};
use crate::base::wire::v1::{Error, TransactRequest};
use crate::driver::Driver;
use crate::net::tokens::Right;
use crate::service::convert::request::{self, build_key, expiry_ms, invalid_argument};
use crate::service::kv::state::{KvService, Timing, no_such_keyspace_error};
use treering_replication::base::ids::KeyspaceId;
use treering_replication::request::{
    Condition, DistributedTransaction, Expectation, QuorumMode, Request, Step, Transaction, Version,
};
use treering_replication::storage::Key;
use treering_replication::version::OperationId;

/// Returns the keyspace of each condition and then of each step, with the permission that it needs.
fn item_keyspaces(request: &TransactRequest) -> impl Iterator<Item = (&str, Right)> {
    let conditions = request.conditions.iter().map(|it| (&*it.keyspace, Right::Read));
    let steps = request.steps.iter().map(|it| match it.action {
        Some(Action::Get(_)) => (&*it.keyspace, Right::Read),
        _ => (&*it.keyspace, Right::Write),
    });
    let items = conditions.chain(steps);
    items.map(|(name, right)| (if name.is_empty() { &*request.keyspace } else { name }, right))
}

/// Like [`item_keyspaces`], but returns `None` if all keys are in the keyspace of the request.
/// Otherwise that keyspace is only a default, which may be unused.
pub(in crate::service::kv) fn named_keyspaces(
    request: &TransactRequest,
) -> Option<impl Iterator<Item = (&str, Right)>> {
    let has_names = request.key.is_empty()
        && (request.conditions.iter().any(|it| !it.keyspace.is_empty())
            || request.steps.iter().any(|it| !it.keyspace.is_empty()));
    has_names.then(|| item_keyspaces(request))
}

/// Builds the request for `first`, the keyspace of the first key. It is distributed only if it has
/// several partitions.
pub(super) fn build(
    service: &KvService,
    first: KeyspaceId,
    request: TransactRequest,
    timing: Timing,
) -> Result<Request, Error> {
    let mut keyspaces = Vec::new();
    for (name, _) in named_keyspaces(&request).into_iter().flatten() {
        keyspaces.push(service.names.resolve(name).ok_or_else(|| no_such_keyspace_error(name))?.id);
    }
    let has_partition = !request.key.is_empty();
    let transaction = build_transaction(request, &service.driver, timing)?;
    Ok(if keyspaces.iter().any(|id| *id != first) {
        DistributedTransaction::new(transaction, keyspaces).into()
    } else if has_partition || transaction.is_in_one_partition() {
        transaction.into()
    } else {
        DistributedTransaction::within(first, transaction).into()
    })
}

fn build_transaction(
    request: TransactRequest,
    driver: &Driver,
    timing: Timing,
) -> Result<Transaction, Error> {
    if request::write_mode(request.options)? == QuorumMode::Sloppy {
        return Err(invalid_argument("a transaction cannot use a sloppy quorum"));
    }
    let mut conditions = Vec::with_capacity(request.conditions.len());
    for (index, it) in request.conditions.into_iter().enumerate() {
        let invalid = |mistake| invalid_argument(format!("condition {index} {mistake}"));
        let partition = partition_of(&request.key, &it.key, &it.keyspace).map_err(invalid)?;
        let expectation = build_expectation(it.expected).map_err(invalid)?;
        conditions.push(Condition { key: build_key(partition, &it.sort)?, expectation });
    }
    let mut steps = Vec::with_capacity(request.steps.len());
    for (index, it) in request.steps.into_iter().enumerate() {
        let invalid = |mistake| invalid_argument(format!("step {index} {mistake}"));
        let partition = partition_of(&request.key, &it.key, &it.keyspace).map_err(invalid)?;
        let action = it.action.ok_or_else(|| {
            invalid("must set get, put, delete, increment, touch or put_keeping_ttl")
        })?;
        steps.push(build_step(build_key(partition, &it.sort)?, action, driver)?);
    }
    let mut transaction = Transaction::new(conditions, steps);
    let options = request.options.unwrap_or_default();
    transaction.level = request::require_level(options.level, options.replicas)?;
    transaction.min_version = Version(request.min_version);
    transaction.timeout_ms = timing.timeout_ms;
    if !planted(Bug::OperationIdDropped) {
        transaction.operation = OperationId(options.operation);
        // Deduplication relies on the age of a retry, so add the time spent waiting for admission.
        let age_ms = options.age_ms.saturating_add(timing.waited.as_millis() as u32);
        transaction.age_ms = (options.age_ms > 0).then_some(age_ms);
    }
    Ok(transaction)
}

/// Chooses between the `shared` partition key of the request and an item's `own`.
fn partition_of<'a>(
    shared: &'a [u8],
    own: &'a [u8],
    keyspace: &str,
) -> Result<&'a [u8], &'static str> {
    match (shared, own, keyspace) {
        ([], [], _) => Err("has no key; its key or that of the transaction must not be empty"),
        ([], ..) => Ok(own),
        (_, [], "") => Ok(shared),
        _ => Err("has its own key or keyspace, so the key of the transaction must be empty"),
    }
}

fn build_expectation(expected: Option<Expected>) -> Result<Expectation, &'static str> {
    Ok(match expected.ok_or("must set exists, version, value or range")? {
        Expected::Exists(false) => Expectation::Absent,
        Expected::Exists(true) => Expectation::Present,
        Expected::Version(version) => Expectation::Version(Version(version)),
        Expected::Value(value) => Expectation::Value(value),
        Expected::Range(Range { at_least: None, at_most: None }) => {
            return Err("must set at_least, at_most or both in its range");
        }
        Expected::Range(Range { at_least, at_most }) => {
            let (min, max) = (at_least.unwrap_or(i64::MIN), at_most.unwrap_or(i64::MAX));
            if min > max {
                return Err("can never hold, because at_least exceeds at_most");
            }
            Expectation::Range { min, max }
        }
    })
}

fn build_step(key: Key, action: Action, driver: &Driver) -> Result<Step, Error> {
    let expiry = |ttl_ms| expiry_ms(ttl_ms, driver);
    Ok(match action {
        Action::Get(_) => Step::Get(key),
        Action::Put(Put { value, ttl_ms }) => Step::Put { key, value, expires: expiry(ttl_ms)? },
        Action::PutKeepingTtl(Put { value, ttl_ms }) => {
            Step::Replace { key, value, expires: expiry(ttl_ms)? }
        }
        Action::Delete(_) => Step::Delete(key),
        Action::Increment(it) => {
            Step::Increment { key, delta: it.delta, expires: expiry(it.ttl_ms)? }
        }
        Action::Touch(it) => Step::Touch { key, expires: expiry(it.ttl_ms)? },
    })
}
