//! Executes consecutive small requests of the same kind as one read or one commit.

use super::families::change_bytes;
use super::{Extent, LsmStore, Progress, failed_progress, is_sync, reads_incarnation, store_error};
use crate::base::arena::BytesArena;
use crate::storage::bounded_read::LOAD_COUNT_MAX;
use crate::storage::{
    Change, ColumnFamily, ReadLimit, StoreError, StoreRequest, StoreResponse, StoreResult, Values,
    hash_of,
};
use bytes::Bytes;
use smallvec::SmallVec;
use std::cell::LazyCell;
use treering_lsm::{Cached, Error, ReadOptions};

/// The limit on the size of a request that is batched with others.
const BATCHED_REQUEST_BYTES_MAX: usize = 16 << 10;
/// The limits of a batch. A full one fits in the smallest memtable.
const BATCH_BYTES_MAX: usize = 256 << 10;
const BATCH_REQUEST_COUNT_MAX: usize = 64;
/// A batch of reads copies the values of up to this size.
const COPIED_BYTES_MAX: usize = 512;
/// The memtable overhead of one change, in addition to its key and value.
const CHANGE_OVERHEAD_BYTES: usize = 128;

/// The kind of a small request. Consecutive requests of the same kind are executed as one batch.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum BatchKind {
    Read(ColumnFamily),
    Write,
    /// Conditional writes, and reads of heads.
    Heads(ColumnFamily),
}

impl BatchKind {
    /// Returns the kind of `request` if it fits in `room_bytes`, and takes its share of them.
    #[inline(always)]
    fn admit(request: &StoreRequest, room_bytes: &mut usize) -> Option<BatchKind> {
        let mut fits = |changes: &[Change]| {
            let add = |total, change| Some(total + change_bytes(change)? + CHANGE_OVERHEAD_BYTES);
            let bytes =
                changes.iter().try_fold(0, add).filter(|it| *it <= BATCHED_REQUEST_BYTES_MAX);
            bytes
                .and_then(|it| room_bytes.checked_sub(it))
                .inspect(|it| *room_bytes = *it)
                .is_some()
        };
        match request {
            StoreRequest::Read(family, keys, _) if reads_incarnation(*family, keys) => None,
            StoreRequest::Read(family, keys, ReadLimit::None) => {
                (1..=LOAD_COUNT_MAX).contains(&keys.len()).then_some(BatchKind::Read(*family))
            }
            StoreRequest::Read(family, keys, ReadLimit::Heads) => {
                (keys.len() == 1).then_some(BatchKind::Heads(*family))
            }
            StoreRequest::WriteIf { family, keys, changes, .. } => {
                (keys.len() == 1 && fits(changes)).then_some(BatchKind::Heads(*family))
            }
            StoreRequest::Write { changes, is_synced } => {
                (changes.is_empty() || !is_synced && fits(changes)).then_some(BatchKind::Write)
            }
            StoreRequest::Read(..)
            | StoreRequest::Scan(..)
            | StoreRequest::BulkLoad(_)
            | StoreRequest::SumRecords { .. } => None,
        }
    }
}

/// Returns the kind and the length of the batch that starts with `first`.
#[inline]
fn plan_batch(first: &StoreRequest, later: &[StoreRequest]) -> (Option<BatchKind>, usize) {
    let mut room_bytes = BATCH_BYTES_MAX;
    let kind = BatchKind::admit(first, &mut room_bytes);
    let is_same_kind =
        |it: &&StoreRequest| kind.is_some() && BatchKind::admit(it, &mut room_bytes) == kind;
    (kind, 1 + later.iter().take(BATCH_REQUEST_COUNT_MAX - 1).take_while(is_same_kind).count())
}

/// Implements [`LsmStore::start_all`].
pub(super) fn start_all(store: &LsmStore, requests: &[StoreRequest]) -> Vec<Progress> {
    let (mut progress, mut rest) = (Vec::with_capacity(requests.len()), requests);
    while let [first, later @ ..] = rest {
        let (kind, count) = plan_batch(first, later);
        let batch;
        (batch, rest) = rest.split_at(count);
        match kind.filter(|_| batch.len() > 1) {
            None => progress.push(store.start(first)),
            Some(BatchKind::Write) => start_write_batch(store, batch, &mut progress),
            Some(BatchKind::Read(column_family) | BatchKind::Heads(column_family)) => {
                start_read_batch(store, column_family, batch, &mut progress);
            }
        }
    }
    progress
}

fn start_write_batch(store: &LsmStore, batch: &[StoreRequest], progress: &mut Vec<Progress>) {
    let error = LazyCell::new(|| write_together(store, batch.iter()).err());
    for request in batch {
        progress.push(match is_sync(request) {
            true => Progress::Unsynced,
            false => Progress::Done(match *error {
                None => Ok(StoreResponse::Written),
                Some(error) => retry_on_reserve(store, request, error),
            }),
        });
    }
}

/// Starts a batch of reads, or of single-key conditional writes. The caller must ensure that no
/// request in the batch changes the key of another.
fn start_read_batch(
    store: &LsmStore,
    column_family: ColumnFamily,
    batch: &[StoreRequest],
    progress: &mut Vec<Progress>,
) {
    let mut keys: Vec<&[u8]> = Vec::with_capacity(2 * batch.len());
    batch.iter().for_each(|request| keys_of(request).iter().for_each(|key| keys.push(key)));
    // The conditional writes whose condition holds, as (index in `progress`, request).
    let mut matched = SmallVec::<[_; BATCH_REQUEST_COUNT_MAX]>::new();
    let extent = store.extent_of(&batch[0]);
    let mut results = read_cached(store, column_family, &keys, extent);
    let copied_bytes = results.iter().map(|result| match result {
        Ok(Cached::Value(value)) if value.len() <= COPIED_BYTES_MAX => value.len(),
        _ => 0,
    });
    let mut copies = BytesArena::with_capacity(copied_bytes.sum());
    let mut results = &mut results[..];
    for request in batch {
        let own;
        (own, results) = results.split_at_mut(keys_of(request).len());
        if let (StoreRequest::WriteIf { hashes, .. }, [Ok(Cached::Value(value))]) = (request, &*own)
            && hashes[..] == [hash_of(value)]
        {
            matched.push((progress.len(), request));
            progress.push(Progress::Done(Ok(StoreResponse::Written)));
        } else if own.iter().all(|it| matches!(it, Ok(Cached::Value(_) | Cached::Nothing))) {
            let mut values = Values::new();
            own.iter_mut().for_each(|result| values.push(take_value(result, &mut copies)));
            progress.push(Progress::Done(Ok(StoreResponse::Values(values))));
        } else {
            let read = store.start_read(column_family, keys_of(request), extent);
            progress.push(read.unwrap_or_else(failed_progress));
        }
    }
    if !matched.is_empty()
        && let Err(error) = write_together(store, matched.iter().map(|entry| entry.1))
    {
        for (index, request) in matched {
            progress[index] = Progress::Done(retry_on_reserve(store, request, error));
        }
    }
}

/// Commits the changes of several requests at once, without the reserve and without a sync.
fn write_together<'a>(
    store: &LsmStore,
    requests: impl Iterator<Item = &'a StoreRequest> + Clone,
) -> StoreResult {
    let changes = requests.flat_map(changes_of).filter(|it| !matches!(it, Change::AllowReserve));
    store.write(changes, false).map_err(store_error)
}

/// Repeats a write on its own if its batch has failed for lack of the reserve.
fn retry_on_reserve(store: &LsmStore, request: &StoreRequest, error: StoreError) -> StoreResult {
    let changes = changes_of(request);
    match error == StoreError::NoSpace && changes.contains(&Change::AllowReserve) {
        true => store.write_on_reserve(changes),
        false => Err(error),
    }
}

/// Looks up `keys` in memory only, and returns the results in the same order. The
/// [`StoreRequest::Read`] that follows an error reports it.
fn read_cached(
    store: &LsmStore,
    column_family: ColumnFamily,
    keys: &[&[u8]],
    extent: Extent,
) -> Vec<Result<Cached, Error>> {
    let Ok(keyspace) = store.families.keyspace(column_family) else {
        return vec![Ok(Cached::Unknown); keys.len()];
    };
    let options = ReadOptions::default();
    match extent {
        Extent::Whole | Extent::Bounded(_) => keyspace.multi_get_cached(keys, &options),
        Extent::Inline => keyspace.inline_only().multi_get_cached(keys, &options),
    }
}

/// Takes the value out of a result. A copy of a small one costs less than an owner for its pin.
fn take_value(result: &mut Result<Cached, Error>, copies: &mut BytesArena) -> Option<Bytes> {
    match result {
        Ok(Cached::Value(value)) if value.len() <= COPIED_BYTES_MAX => Some(copies.copy(value)),
        Ok(Cached::Value(_)) => match std::mem::replace(result, Ok(Cached::Unknown)) {
            Ok(Cached::Value(value)) => Some(Bytes::from_owner(value)),
            _ => None,
        },
        _ => None,
    }
}

fn keys_of(request: &StoreRequest) -> &[Bytes] {
    match request {
        StoreRequest::Read(_, keys, _) | StoreRequest::WriteIf { keys, .. } => keys,
        _ => &[],
    }
}

fn changes_of(request: &StoreRequest) -> &[Change] {
    match request {
        StoreRequest::Write { changes, .. } | StoreRequest::WriteIf { changes, .. } => changes,
        _ => &[],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_ends_at_its_count_or_its_size() {
        for (value_bytes, count) in [(100, 64), (10_000, 25), (20_000, 1)] {
            let put = Change::Put(ColumnFamily::System, "oak".into(), vec![7; value_bytes].into());
            let requests = vec![StoreRequest::write(vec![put], false); 100];
            assert_eq!(plan_batch(&requests[0], &requests[1..]).1, count);
        }
    }
}
