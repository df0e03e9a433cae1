//! Finds the entries of a backup that already have a value in the cluster, for `--merge`.
//!
//! The entries of a batch are adjacent in token order, so a few scans of keys cover them. Where the
//! cluster has far more keys than the backup, point reads cost less.

use super::source::Counts;
use crate::base::exit::Result;
use crate::base::system::wall_ms;
use crate::connection::session::{Session, strict_quorum};
use bytes::Bytes;
use foldhash::HashMap;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use treering_client::proto::scan_response::Entry;
use treering_client::proto::{GetRequest, ScanRequest, Segment, Value};
use treering_client::unstable::{Pages, token_of};
use treering_client::wire::kv_client;

/// A scan gives up at this many keys for each entry that it covers, plus the minimum.
const KEYS_PER_ENTRY_MAX: usize = 8;
const KEY_COUNT_MIN: usize = 64;
/// The number of point reads of one batch that are in flight at once.
const READ_COUNT_MAX: usize = 16;
const CLOCK_TOLERANCE_MS: u64 = 60_000;

/// Divides entries in token order into up to 3 groups, each with a scan that covers it.
fn plan_scans(entries: &[Entry]) -> Vec<(&[Entry], ScanRequest)> {
    let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return Vec::new() };
    if entries.iter().all(|entry| entry.key == first.key) {
        let (key, sort_from) = (first.key.clone(), first.sort.clone());
        let sort_to = [&last.sort[..], &[0]].concat().into();
        return vec![(entries, ScanRequest { key, sort_from, sort_to, ..ScanRequest::default() })];
    }
    let width = token_of(&last.key).wrapping_sub(token_of(&first.key));
    let count = 1u32 << (width.leading_zeros() + 1).min(31);
    let index_of = |entry: &Entry| (token_of(&entry.key) >> (64 - count.ilog2())) as u32;
    let scan = |group: &[Entry]| {
        let segment = Some(Segment { index: index_of(&group[0]), count });
        ScanRequest { segment, ..ScanRequest::default() }
    };
    entries.chunk_by(|a, b| index_of(a) == index_of(b)).map(|it| (it, scan(it))).collect()
}

/// The entries that a merge writes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Merge {
    Absent,
    AbsentOrOlder,
}

/// The time of the last write of an entry, and in a raft keyspace its version.
type Stamp = (u64, u64);

fn stamp_of(values: &[Value]) -> Option<Stamp> {
    values.iter().map(|value| (value.written_ms, value.version)).max()
}

/// Removes the entries that the cluster keeps, as of a strict `QUORUM`, and returns their counts.
/// Also returns the version that each remaining entry replaces, if it has a value there.
pub(super) async fn remove(
    session: Session<'_>,
    entries: &mut Vec<Entry>,
    merge: Merge,
) -> Result<(Counts, Vec<Option<u64>>)> {
    let mut stamps = Vec::with_capacity(entries.len());
    for (group, scan) in plan_scans(entries) {
        let scan = ScanRequest { keys_only: merge == Merge::Absent, ..scan };
        match scan_stamps(session, scan, KEY_COUNT_MIN + KEYS_PER_ENTRY_MAX * group.len()).await? {
            Some(found) => {
                let find = |it: &Entry| found.get(&(it.key.clone(), it.sort.clone())).copied();
                stamps.extend(group.iter().map(find));
            }
            None => {
                let reads = stream::iter(group).map(|entry| read_stamp(session, entry));
                stamps.extend(reads.buffered(READ_COUNT_MAX).try_collect::<Vec<_>>().await?);
            }
        }
    }
    let (mut stamps, mut skipped, mut versions) =
        (stamps.into_iter(), Counts::default(), Vec::new());
    // A time in the future is from a wrong clock, and says nothing about the order.
    let now_ms = wall_ms() + CLOCK_TOLERANCE_MS;
    let is_newer =
        |entry: &Entry, stamp| stamp_of(&entry.values).filter(|it| it.0 <= now_ms) > stamp;
    let is_kept = |entry: &mut Entry| {
        let stamp = stamps.next().flatten();
        let is_kept = stamp.is_some() && (merge == Merge::Absent || !is_newer(entry, stamp));
        versions.extend((!is_kept).then_some(stamp.map(|(_, version)| version)));
        is_kept
    };
    for mut entry in entries.extract_if(.., is_kept) {
        skipped.admit(&mut entry, 0);
    }
    Ok((skipped, versions))
}

/// Returns the entries that a scan finds by key and sort key, or `None` if it reaches `limit`.
async fn scan_stamps(
    session: Session<'_>,
    scan: ScanRequest,
    limit: usize,
) -> Result<Option<HashMap<(Bytes, Bytes), Stamp>>> {
    let (keyspace, options) = (session.keyspace.to_owned(), strict_quorum());
    let scan = ScanRequest { keyspace, options, limit: limit as u64, ..scan };
    let (mut pages, mut found) = (Pages::new(session.failover(), scan), HashMap::default());
    while let Some(page) = pages.next().await.map_err(|error| session.explain(error))? {
        for Entry { key, sort, values, .. } in page.entries {
            // Shared keys would keep the values of their page in memory.
            let [key, sort] = [key, sort].map(|it| Bytes::copy_from_slice(&it));
            found.insert((key, sort), stamp_of(&values).unwrap_or_default());
        }
    }
    Ok((found.len() < limit).then_some(found))
}

async fn read_stamp(
    session: Session<'_>,
    Entry { key, sort, .. }: &Entry,
) -> Result<Option<Stamp>> {
    let (keyspace, options) = (session.keyspace.to_owned(), strict_quorum());
    let get = GetRequest { keyspace, key: key.clone(), sort: sort.clone(), options };
    let send = async |channel, request| kv_client(channel).get(request).await;
    Ok(stamp_of(&session.call(get, send).await?.get_ref().values))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scans_cover_their_entries_and_little_else() {
        let entry = |number: u32| Entry { key: number.to_string().into(), ..Entry::default() };
        let mut entries: Vec<Entry> = (0..5000).map(entry).collect();
        entries.sort_by_key(|entry| token_of(&entry.key));
        for batch in [2, 100, 5000].into_iter().flat_map(|count| entries.chunks(count)) {
            let scans = plan_scans(batch);
            assert!(scans.len() <= 3 && scans.iter().flat_map(|it| it.0).eq(batch));
            let width = token_of(&batch[batch.len() - 1].key) - token_of(&batch[0].key);
            for (group, scan) in scans {
                let Segment { index, count } = scan.segment.unwrap();
                let size = u64::MAX / u64::from(count) + 1;
                assert!(size <= width.max(1 << 33));
                assert!(group.iter().all(|it| token_of(&it.key) / size == u64::from(index)));
            }
        }
    }
}
