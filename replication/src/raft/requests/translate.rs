//! Validates client requests, and expresses a write as a transaction.

use crate::base::ids::{NodeId, TabletId};
use crate::base::token::Token;
use crate::cluster::Feature;
use crate::protocol::EngineContext;
use crate::request::{
    CHANGES_WAIT_MS_MAX, DistributedTransaction, Entry, Level, ReadTarget, Request, RequestError,
    Step, Transaction, Version, Write, WriteReceipt,
};
use smallvec::SmallVec;

pub(crate) fn to_transaction(write: Write) -> Transaction {
    let step = |Entry { key, value, expires, .. }| match value {
        Some(value) => Step::Put { key, value, expires },
        None => Step::Delete(key),
    };
    // `collect` would shrink the allocation of the entries, which costs more than a new one.
    let mut steps = Vec::with_capacity(write.entries.len());
    steps.extend(write.entries.into_iter().map(step));
    Transaction {
        operation: write.operation,
        age_ms: write.age_ms,
        level: write.level,
        timeout_ms: write.timeout_ms,
        ..Transaction::new(Vec::new(), steps)
    }
}

/// Returns the receipt of a write whose transaction has committed at `version`.
pub(crate) fn to_receipt(
    cx: &EngineContext<'_>,
    tablet: TabletId,
    version: Version,
    rack_count: u8,
) -> WriteReceipt {
    let majority = cx.members(tablet).read.len() / 2 + 1;
    WriteReceipt {
        replica_count: majority as u8,
        synced_count: majority as u8,
        rack_count,
        time: version.to_timestamp(),
        version: Some(version),
        ..WriteReceipt::default()
    }
}

/// Returns the least number of racks that a majority of the tablet's replicas can be in.
pub(crate) fn min_rack_count(cx: &EngineContext<'_>, tablet: TabletId) -> u8 {
    let replicas = cx.members(tablet).read;
    let count = replicas.len() / 2 + 1;
    let rack = |node: &NodeId| cx.cluster.node(*node).map(|it| (&it.datacenter, &it.rack));
    let mut racks: SmallVec<[_; 5]> = replicas.iter().map(rack).collect();
    tiny_sort::unstable::sort(&mut racks);
    let mut sizes: SmallVec<[usize; 5]> = racks.chunk_by(PartialEq::eq).map(<[_]>::len).collect();
    tiny_sort::unstable::sort_by(&mut sizes, |one, other| other.cmp(one));
    let is_enough = |rack_count: &usize| sizes[..*rack_count].iter().sum::<usize>() >= count;
    (1..=sizes.len()).find(is_enough).unwrap_or(1) as u8
}

/// No result of [`feature_of`] is newer, so a cluster that has it need not classify requests.
const NEWEST_FEATURE: Feature = Feature::DynamoDb;

/// Returns the newest feature that `request` uses.
fn feature_of(request: &Request) -> Feature {
    match request {
        _ if request.transaction().is_some_and(|it| it.program().is_some()) => Feature::DynamoDb,
        Request::Distributed(_) => Feature::Transactions,
        Request::Transaction(it) if it.is_extended() => Feature::ExtendedSteps,
        Request::Feed(it) if it.is_stream => Feature::ChangeStreams,
        Request::Bounds(_) => Feature::ChangeStreams,
        _ => Feature::RaftKeyspaces,
    }
}

fn check_keyspaces(
    cx: &EngineContext<'_>,
    it: &DistributedTransaction,
) -> Result<(), RequestError> {
    if it.keyspaces.first() != Some(&cx.id) {
        let detail = "a transaction must be sent to the keyspace of its first key";
        return Err(RequestError::invalid(detail));
    }
    for id in it.keyspaces.iter().filter(|id| **id != cx.id) {
        match cx.cluster.keyspace(*id).map(|keyspace| keyspace.settings()) {
            Ok(it) if it.uses_consensus() => {}
            Ok(it) => return Err(RequestError::no_versions(&it.name, &it.engine)),
            // The coordinator reports a dropped keyspace, unless it finds a receipt.
            Err(_) if id.0 <= cx.cluster.created_keyspace_count() => {}
            Err(_) => return Err(RequestError::PAUSED),
        }
    }
    Ok(())
}

/// Returns the tablet of a request that this engine can serve.
pub(crate) fn check(cx: &EngineContext<'_>, request: &Request) -> Result<TabletId, RequestError> {
    let keyspace = cx.keyspace();
    request.check(keyspace.settings().tablets)?;
    // The keyspace proves that the cluster has its engine, even if the version is not stored.
    let version = cx.cluster.version().max(Feature::RaftKeyspaces.version());
    debug_assert!(NEWEST_FEATURE.version().allows(feature_of(request)));
    if !version.allows(NEWEST_FEATURE) && !version.allows(feature_of(request)) {
        return Err(RequestError::invalid(feature_of(request).refusal()));
    }
    let token = request.token().ok_or_else(|| RequestError::invalid("the read has no keys"))?;
    let tablet = keyspace.tablet_of(token);
    let (mut first, mut last) = (token, token);
    let mut cover = |it: Token| (first, last) = (first.min(it), last.max(it));
    let level = match request {
        Request::Read(read) => {
            match &read.target {
                ReadTarget::Keys(keys) => keys.iter().for_each(|key| cover(key.token())),
                ReadTarget::Span { span, .. } => cover(span.last_token().max(token)),
            }
            read.level
        }
        Request::Transaction(transaction) => transaction.level,
        Request::Distributed(it) => check_keyspaces(cx, it).map(|()| it.transaction.level)?,
        Request::Bounds(request) => {
            cover(Token(request.last_token));
            Level::Linearizable
        }
        Request::Feed(it) if it.poll.wait_ms > CHANGES_WAIT_MS_MAX => {
            return Err(RequestError::invalid(format!(
                "the request would wait {} ms; the limit is {CHANGES_WAIT_MS_MAX}",
                it.poll.wait_ms
            )));
        }
        Request::Feed(it) => {
            cover(it.poll.span.last_token().max(token));
            Level::ONE
        }
        Request::Write(_) | Request::Group(_) => unreachable!("a write becomes a transaction"),
        Request::Changes(_) => unreachable!("a watch becomes a feed"),
    };
    if first != last && keyspace.tablet_of(first) != keyspace.tablet_of(last) {
        return Err(keyspace.too_wide(first, last));
    }
    let (replica_count, has_writes) = (cx.members(tablet).read.len(), request.has_writes());
    let exceeds_majority = match level {
        Level::Count(count) if !(1..=replica_count).contains(&count.into()) => {
            return Err(RequestError::invalid(format!(
                "the consistency level requires {count} replicas, but the tablet has \
                 {replica_count}"
            )));
        }
        Level::Any if !has_writes => {
            return Err(RequestError::invalid("the level ANY is for writes only"));
        }
        Level::Count(count) => usize::from(count) > replica_count / 2 + 1,
        Level::All => replica_count > 2,
        Level::EachQuorum => true,
        _ => false,
    };
    if has_writes && exceeds_majority {
        return Err(RequestError::invalid(
            "the replication engine \"raft\" commits a write on a majority of all replicas, and \
             cannot wait for more; use the level QUORUM",
        ));
    }
    Ok(tablet)
}
