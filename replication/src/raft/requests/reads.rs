//! Reads a replica's records for a client. The caller has decided that the replica may serve them.

use super::evaluate::{Inputs, Writes, evaluate, is_live, read_set};
use crate::base::planted::{Bug, planted};
use crate::raft::io::{Call, Io, Purpose, timeline_version};
use crate::raft::state::layout::{Slot, decode_record};
use crate::raft::state::resident::Resident;
use crate::request::{
    Page, Read, ReadEntry, ReadTarget, Request, RequestError, Response, Transaction,
    TransactionResult, Value, Verdict, Version, VersionedValue,
};
use crate::storage::bounded_read;
use crate::storage::{Key, Keys, PageLimits, StoreError, StoreRequest, StoreResponse};
use crate::version::CausalContext;
use bytes::Bytes;

fn page_limits(read: &Read) -> PageLimits {
    let limits = read.target.page_limits().expect("a scan has page limits");
    // These options refer to the records of the quorum engine.
    PageLimits { reads_heads: false, counts_values: false, ..limits }
}

fn distinct_keys(transaction: &Transaction) -> Keys {
    let mut keys: Keys = read_set(transaction).cloned().collect();
    keys.sort_unstable();
    keys.dedup();
    keys
}

/// Returns an intent up to `horizon` that may change the result of `request`.
#[inline]
pub(crate) fn find_intent(
    resident: &Resident,
    request: &Request,
    horizon: Version,
) -> Option<(Slot, Version)> {
    if !resident.has_transactions() || horizon == Version(0) || planted(Bug::TxnReadIgnoresIntents)
    {
        return None;
    }
    let mut keys = match request {
        Request::Read(Read { target: ReadTarget::Span { span, .. }, .. }) => {
            return resident.find_intent(horizon, |key| span.contains(key));
        }
        Request::Read(read) => read.target.stored_keys(),
        Request::Transaction(transaction) => read_set(transaction).cloned().collect(),
        _ => return resident.find_intent(horizon, |_| true),
    };
    keys.sort_unstable();
    resident.find_intent(horizon, |key| keys.binary_search_by(|it| it[..].cmp(key)).is_ok())
}

/// Starts a read or a transaction without writes. The store must have the data of exactly
/// `version`, so no write that applies entries may be in flight.
pub(crate) fn start(io: &mut Io<'_, '_>, call: Call, version: Version) {
    let request = match &*call.request {
        Request::Read(read) => match &read.target {
            ReadTarget::Keys(_) => bounded_read::request(io.records(), read.target.stored_keys()),
            ReadTarget::Span { span, .. } => {
                StoreRequest::Scan(io.records(), span.clone(), page_limits(read))
            }
        },
        Request::Transaction(transaction) => {
            bounded_read::request(io.records(), distinct_keys(transaction))
        }
        _ => unreachable!("only reads and transactions read records"),
    };
    io.store(Purpose::Read(call, version), request);
}

/// Decodes the result of a point read.
pub(crate) fn decode(record: Option<Bytes>) -> Result<Option<VersionedValue>, StoreError> {
    record.map(|record| decode_record(record).ok_or(StoreError::Corruption)).transpose()
}

/// Builds the response from the result of the store request.
pub(crate) fn finish(
    io: &mut Io<'_, '_>,
    request: &Request,
    version: Version,
    response: StoreResponse,
) -> Result<Response, StoreError> {
    // Only a leader that has confirmed its leadership reads without having reached the token.
    // After a split, the token can be from the other half, and the read is linearizable anyway.
    if let Some(token) = timeline_version(request).filter(|token| *token > version)
        && io.parent().is_none()
        && !planted(Bug::RaftSessionTokenIgnored)
    {
        return Ok(Response::Error(RequestError::invalid(format!(
            "the session token {} is ahead of the tablet's latest version {}, so it belongs to \
             another partition or its write was lost in a recovery; start a new session",
            token.0, version.0
        ))));
    }
    let now_ms = io.wall_us() / 1000;
    let entry = |key, record| {
        let live = decode(record)?.filter(|value| is_live(value, now_ms));
        let values = live.map(|VersionedValue { value, version, expires }| Value {
            value,
            time: version.to_timestamp(),
            expires,
        });
        let (values, time) = (values.into_iter().collect(), version.to_timestamp());
        Ok(ReadEntry { key, values, seen: CausalContext::EMPTY, time })
    };
    let (entries, next) = match (request, response) {
        (Request::Transaction(transaction), StoreResponse::Values(records)) => {
            let (keys, mut values) = (distinct_keys(transaction), Inputs::new());
            for (key, record) in keys.iter().zip(bounded_read::trim(records, keys.len())) {
                io.cx.traffic().record(key, record.as_ref().map_or(0, Bytes::len));
                values.insert(key.clone(), decode(record)?);
            }
            let verdict = match values.len() == keys.len() {
                true => evaluate(transaction, &values, (version, now_ms), &mut Writes::new()),
                false => Verdict::ResultTooLarge,
            };
            return Ok(Response::Transaction(TransactionResult { verdict, version }));
        }
        (
            Request::Read(Read { target: ReadTarget::Keys(keys), .. }),
            StoreResponse::Values(records),
        ) => {
            let mut records = bounded_read::trim(records, keys.len());
            if records.len() < keys.len() {
                return Ok(Response::Error(RequestError::read_too_large()));
            }
            let mut entries = Vec::with_capacity(keys.len());
            for (key, record) in keys.iter().zip(&mut records) {
                io.cx.traffic().record(key.stored(), record.as_ref().map_or(0, Bytes::len));
                entries.push(entry(key.clone(), record.take())?);
            }
            (entries, None)
        }
        (Request::Read(read), StoreResponse::Page { mut entries, is_last }) => {
            io.cx.traffic().record_page(&entries);
            let limits = page_limits(read);
            let next = limits.boundary(&entries, is_last);
            if limits.is_reverse {
                entries.reverse();
            }
            let entries = entries.into_iter().map(|(key, record)| {
                entry(Key::from_stored(key).map_err(|_| StoreError::Corruption)?, Some(record))
            });
            let mut entries = entries.collect::<Result<Vec<_>, StoreError>>()?;
            entries.retain(|entry| !entry.values.is_empty());
            (entries, next)
        }
        _ => unreachable!("the store's response does not match the read"),
    };
    Ok(Response::Read(Page { next, version: Some(version), ..Page::new(entries) }))
}

/// Fails a call after a store error, or returns it if another replica may succeed.
pub(crate) fn fail(io: &mut Io<'_, '_>, call: Call, error: StoreError) {
    if io.placement().members().all().count() > 1 {
        return io.decline(call.caller);
    }
    let error = RequestError::StoreFailed { detail: error.to_string() };
    io.respond(call, Response::Error(error));
}
