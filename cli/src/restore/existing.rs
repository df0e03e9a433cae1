//! Finds the entries of a backup that already have a value in the cluster, for `--merge`.
//!
//! The entries of a batch are adjacent in token order, so a few scans of keys cover them. Where the
//! cluster has far more keys than the backup, point reads cost less.

use super::source::Counts;
use crate::base::exit::Result;
use crate::connection::session::{Session, strict_quorum};
use bytes::Bytes;
use foldhash::HashSet;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use treering_client::proto::scan_response::Entry;
use treering_client::proto::{GetRequest, ScanRequest, Segment};
use treering_client::unstable::{Pages, token_of};
use treering_client::wire::kv_client;

/// A scan gives up at this many keys for each entry that it covers, plus the minimum.
const KEYS_PER_ENTRY_MAX: usize = 8;
const KEY_COUNT_MIN: usize = 64;
/// The number of point reads of one batch that are in flight at once.
const READ_COUNT_MAX: usize = 16;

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

/// Removes the entries that have a value at a strict `QUORUM`, and returns their counts.
pub(super) async fn remove(session: Session<'_>, entries: &mut Vec<Entry>) -> Result<Counts> {
    let mut have_values = Vec::with_capacity(entries.len());
    for (group, scan) in plan_scans(entries) {
        match scan_keys(session, scan, KEY_COUNT_MIN + KEYS_PER_ENTRY_MAX * group.len()).await? {
            Some(keys) => {
                let exists = |it: &Entry| keys.contains(&(it.key.clone(), it.sort.clone()));
                have_values.extend(group.iter().map(exists));
            }
            None => {
                let reads = stream::iter(group).map(|entry| has_value(session, entry));
                have_values.extend(reads.buffered(READ_COUNT_MAX).try_collect::<Vec<_>>().await?);
            }
        }
    }
    let (mut have_values, mut skipped) = (have_values.into_iter(), Counts::default());
    for mut entry in entries.extract_if(.., |_| have_values.next() == Some(true)) {
        skipped.admit(&mut entry, 0);
    }
    Ok(skipped)
}

/// Returns the keys and sort keys that a scan finds, or `None` if it reaches `limit`.
async fn scan_keys(
    session: Session<'_>,
    scan: ScanRequest,
    limit: usize,
) -> Result<Option<HashSet<(Bytes, Bytes)>>> {
    let (keyspace, options) = (session.keyspace.to_owned(), strict_quorum());
    let scan = ScanRequest { keyspace, options, keys_only: true, limit: limit as u64, ..scan };
    let (mut pages, mut keys) = (Pages::new(session.failover(), scan), HashSet::default());
    while let Some(page) = pages.next().await.map_err(|error| session.explain(error))? {
        keys.extend(page.entries.into_iter().map(|entry| (entry.key, entry.sort)));
    }
    Ok((keys.len() < limit).then_some(keys))
}

async fn has_value(session: Session<'_>, Entry { key, sort, .. }: &Entry) -> Result<bool> {
    let (keyspace, options) = (session.keyspace.to_owned(), strict_quorum());
    let get = GetRequest { keyspace, key: key.clone(), sort: sort.clone(), options };
    let send = async |channel, request| kv_client(channel).get(request).await;
    Ok(!session.call(get, send).await?.get_ref().values.is_empty())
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
