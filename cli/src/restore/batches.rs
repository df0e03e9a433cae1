//! Reads the entries of a keyspace into batches, each of which ends at a checkpoint.

use super::progress::Checkpoint;
use super::source::{Counts, Source};
use crate::base::exit::Result;
use crate::base::system::wall_ms;
use crate::connection::bulk_loads::{Batcher, weight};
use crate::connection::routes::TabletCount;
use treering_archive::base::entry::position;
use treering_client::proto::scan_response::Entry;
use treering_client::unstable::token_of;

/// The limits of a batch with several entries, unless it is for loads.
const BATCH_BYTES_MAX: u64 = 128 << 10;
const BATCH_ENTRY_COUNT_MAX: usize = 128;

#[derive(Debug)]
pub(super) struct Batch {
    /// The node that receives the entries, if the engine is `local`.
    pub(super) node: Option<u64>,
    /// In token order.
    pub(super) entries: Vec<Entry>,
    /// An estimate of the memory of the batch while it is written.
    pub(super) weight: u64,
    /// The place after the entries, with the counts since the previous batch.
    pub(super) end: Checkpoint,
}

impl Batch {
    /// The counts of each entry include the expired entries just before it.
    fn new(node: Option<u64>, part: usize, counted: Vec<(Entry, Counts)>) -> Batch {
        let after = counted.last().map(|(entry, _)| position(entry));
        let end = Checkpoint { part, after, counts: Counts::default() };
        let mut batch = Batch { node, entries: Vec::with_capacity(counted.len()), weight: 0, end };
        for (entry, counts) in counted {
            batch.entries.push(entry);
            batch.weight += weight(counts.bytes as usize) as u64;
            batch.end.counts += counts;
        }
        batch
    }
}

/// Passes the entries of a keyspace's `parts` that follow `start` to `send`. With `tablet_count`,
/// the batches are sized for loads.
pub(super) fn read(
    source: &dyn Source,
    keyspace: &str,
    parts: &[(Option<u64>, Option<u64>)],
    mut start: Checkpoint,
    tablet_count: Option<&TabletCount>,
    mut send: impl FnMut(Batch) -> Result<()>,
) -> Result<()> {
    for (part, &(from, to)) in parts.iter().enumerate().skip(start.part) {
        let (mut batcher, mut batch_count, mut batch_bytes) = (Batcher::new(), 0, 0);
        let mut counts = Counts::default();
        let mut visit = |mut entry: Entry| {
            let bytes = counts.admit(&mut entry, wall_ms());
            if entry.values.is_empty() {
                return Ok(());
            }
            (batch_count, batch_bytes) = (batch_count + 1, batch_bytes + bytes);
            if tablet_count.is_none()
                && batch_count > 1
                && (batch_count > BATCH_ENTRY_COUNT_MAX || batch_bytes > BATCH_BYTES_MAX)
            {
                (batch_count, batch_bytes) = (1, bytes);
                send(Batch::new(to, part, batcher.finish()))?;
            }
            let tablet = tablet_count.map_or(0, |it| it.tablet_of(token_of(&entry.key)));
            let counted = (entry, std::mem::take(&mut counts));
            let full = batcher.push(counted, tablet, weight(bytes as usize));
            full.map_or(Ok(()), |full| send(Batch::new(to, part, full)))
        };
        match start.after.take() {
            Some(after) => source.read_after(keyspace, from, &after, &mut visit)?,
            None => source.read(keyspace, from, &mut visit)?,
        }
        let last = Batch::new(to, part, batcher.finish());
        counts += last.end.counts;
        send(Batch { end: Checkpoint { part: part + 1, after: None, counts }, ..last })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::progress::Frontier;
    use super::super::source::{Contents, Visitor};
    use super::*;
    use bytes::Bytes;
    use treering_client::proto::Value;

    /// Has 31 large entries in each part. Every third has expired, including the first and last.
    struct Sample;

    impl Source for Sample {
        fn identity(&self) -> String {
            String::new()
        }

        fn keyspaces(&self) -> Result<Vec<Contents>> {
            Ok(Vec::new())
        }

        fn read(&self, _: &str, _: Option<u64>, visit: &mut Visitor<'_>) -> Result<()> {
            let value = Bytes::from(vec![0; 500_000]);
            (0..31u8).try_for_each(|number| {
                let expires_ms = u64::from(number % 3 == 0);
                let values = vec![Value { value: value.clone(), expires_ms, ..Value::default() }];
                visit(Entry { sort: vec![number].into(), values, ..Entry::default() })
            })
        }
    }

    /// The node and the sort key of each entry.
    type Written = Vec<(Option<u64>, Bytes)>;

    fn run(start: Checkpoint, tablet_count: Option<usize>) -> Result<(Written, Vec<Checkpoint>)> {
        let (mut written, mut checkpoints) = (Vec::new(), vec![start.clone()]);
        let mut frontier = Frontier::new(start.clone());
        let parts = [1, 2].map(|node| (Some(node), Some(node)));
        let count = tablet_count.map(TabletCount::new);
        read(
            &Sample,
            "",
            &parts,
            start,
            count.as_ref(),
            |Batch { node, entries, end, .. }| {
                written.extend(entries.into_iter().map(|entry| (node, entry.sort)));
                let number = checkpoints.len() as u64 - 1;
                checkpoints.extend(frontier.acknowledge(number, end).cloned());
                Ok(())
            },
        )?;
        Ok((written, checkpoints))
    }

    #[test]
    fn every_checkpoint_resumes_with_the_remaining_entries_and_the_same_totals() {
        for tablet_count in [None, Some(4)] {
            let (all, checkpoints) = run(Checkpoint::default(), tablet_count).unwrap();
            let end = checkpoints.last().unwrap();
            assert_eq!((end.part, end.counts.entries, end.counts.expired), (2, 40, 22));
            assert!(checkpoints.iter().any(|it| it.after.is_some()));
            for start in &checkpoints {
                let (rest, later) = run(start.clone(), tablet_count).unwrap();
                assert_eq!(rest, all[start.counts.entries as usize..]);
                assert_eq!(later.last(), Some(end));
            }
        }
    }

    #[test]
    fn checkpoint_that_is_not_in_the_backup_is_an_error() {
        assert!(run(Checkpoint { after: Some(vec![1]), ..Checkpoint::default() }, None).is_err());
    }
}
