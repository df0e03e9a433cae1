//! The thread that parses the input of an import, and the limits on how far it reads ahead.

use super::Format;
use super::compression::decompress;
use super::input::{Entries, Entry, InputError, InputOptions, Tallies};
use crate::base::output;
use crate::base::system::wall_ms;
use crate::connection::bulk_loads::{Batcher, weight};
use crate::connection::routes::TabletCount;
use indicatif::ProgressBar;
use std::io::{self, Read};
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use treering_archive::base::sorter::{Keep, Sorted, Sorter};
use treering_client::unstable::token_of;

/// The maximum number of entries in a batch, and of those that are read ahead of it. A batch has
/// several entries for each tablet, which share the cost of replication.
const BATCH_ENTRY_COUNT_MAX: usize = 4096;
/// A batch ends at this size, which leaves memory for the other batches and for reading ahead.
const BATCH_BYTES_MAX: usize = BUFFERED_BYTES_MAX / (BATCH_COUNT_MAX + 1);
/// The maximum number of batches in flight. A sorted one keeps only the replicas of one tablet
/// busy.
const BATCH_COUNT_MAX: usize = 3;
const SORTED_BATCH_COUNT_MAX: usize = 8;
/// The maximum size of all entries that are in flight or read ahead. It exceeds the largest entry.
const BUFFERED_BYTES_MAX: usize = 32 << 20;

/// The memory for sorting.
const SORT_BYTES: usize = 64 << 20;
/// A segment ends at this size, which bounds the temporary file and the work that a failure loses.
const SEGMENT_BYTES_MAX: u64 = 8 << 30;

/// The order in which the entries are written. Nodes store records in token order, so they can
/// write sorted ones straight to tables that do not overlap. The rows of a key keep their order.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Order {
    Input,
    /// Each segment is in token order.
    SortedSegments,
    /// The whole input is in token order.
    Sorted,
}

impl Order {
    pub(super) fn batch_count_max(self) -> usize {
        if self == Order::Input { BATCH_COUNT_MAX } else { SORTED_BATCH_COUNT_MAX }
    }
}

/// Consecutive entries of the input that are sorted together, as seen from one of their batches.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Segment {
    pub(super) last_line: u64,
    /// The tallies of the input up to that line.
    pub(super) tallies: Tallies,
    /// Whether the batch is the last of the segment.
    pub(super) is_end: bool,
}

/// The input of an import.
pub(super) struct Source {
    pub(super) stream: Box<dyn Read + Send>,
    pub(super) format: Format,
    pub(super) options: InputOptions,
}

/// A message from the thread that reads the input.
pub(super) enum Parsed {
    /// An entry, with its share of [`BUFFERED_BYTES_MAX`].
    Entry(Entry, OwnedSemaphorePermit),
    /// A whole batch of a sorted segment, with the share of its entries.
    Sorted(Vec<Entry>, OwnedSemaphorePermit, Segment),
    /// The end of the input, or its first error.
    End(Tallies, Option<ReadError>),
}

/// The reason why the entries end early.
pub(super) enum ReadError {
    Input(InputError),
    TemporaryFile(io::Error),
    /// The import takes no more entries.
    Stopped,
}

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> ReadError {
        ReadError::TemporaryFile(error)
    }
}

/// Parses `source` on a new thread, because reading a pipe can block for any length of time. While
/// it sorts, the thread counts the rows in `progress`.
pub(super) fn spawn(
    source: Source,
    order: Order,
    tablet_count: TabletCount,
    progress: ProgressBar,
) -> mpsc::Receiver<Parsed> {
    let (sender, receiver) =
        mpsc::channel(if order == Order::Input { BATCH_ENTRY_COUNT_MAX } else { 1 });
    let memory = Arc::new(Semaphore::new(BUFFERED_BYTES_MAX));
    let reader = Reader { sender, memory, runtime: Handle::current(), progress, tablet_count };
    std::thread::spawn(move || {
        let Source { stream, format, options } = source;
        let entries = decompress(stream)
            .map_err(|error| InputError::of_read(1, &error))
            .and_then(|stream| Entries::open(stream, format, options, &output::print_stderr));
        let (tallies, result) = match entries {
            Ok(mut entries) => {
                let result = match order {
                    Order::Input => reader.send_in_order(&mut entries),
                    _ => reader.send_sorted(&mut entries, order == Order::Sorted),
                };
                (entries.tallies(), result)
            }
            Err(error) => (Tallies::default(), Err(ReadError::Input(error))),
        };
        // Sending fails only if the import has stopped.
        drop(reader.sender.blocking_send(Parsed::End(tallies, result.err())));
    });
    receiver
}

/// Waits for a message, and takes those that are ready with it, up to one batch. Cancel safe.
pub(super) async fn receive_batch(parsed: &mut mpsc::Receiver<Parsed>, messages: &mut Vec<Parsed>) {
    let (mut next, mut bytes) = (parsed.recv().await, 0);
    while let Some(message) = next.take() {
        bytes += match &message {
            Parsed::Entry(_, permit) => permit.num_permits(),
            Parsed::Sorted(..) | Parsed::End(..) => BATCH_BYTES_MAX,
        };
        messages.push(message);
        if messages.len() < BATCH_ENTRY_COUNT_MAX && bytes < BATCH_BYTES_MAX {
            next = parsed.try_recv().ok();
        }
    }
}

struct Reader {
    sender: mpsc::Sender<Parsed>,
    memory: Arc<Semaphore>,
    runtime: Handle,
    progress: ProgressBar,
    tablet_count: TabletCount,
}

fn next_entry(entries: &mut Entries<'_>) -> Result<Option<Entry>, ReadError> {
    entries.next(wall_ms()).map_err(ReadError::Input)
}

/// Returns how large a temporary file may become, which is 0 if none can be created.
fn spare_bytes() -> u64 {
    let space = tempfile::tempfile().ok().and_then(|file| rustix::fs::fstatvfs(file).ok());
    let free_bytes = space.map_or(0, |space| space.f_bavail.saturating_mul(space.f_frsize));
    SEGMENT_BYTES_MAX.min(free_bytes / 4)
}

fn push(sorter: &mut Sorter, entry: &Entry) -> io::Result<()> {
    sorter.push(token_of(&entry.key), &[], |output| {
        postcard::to_io(entry, output).map(drop).map_err(io::Error::other)
    })
}

/// Returns the next entry, without its tallies, and its token.
fn pop(sorted: &mut Sorted) -> io::Result<Option<(u64, Entry)>> {
    let Some((token, _, bytes)) = sorted.pop()? else { return Ok(None) };
    Ok(Some((token, postcard::from_bytes(bytes).map_err(io::Error::other)?)))
}

impl Reader {
    /// Waits until `bytes` more may be read ahead.
    fn reserve(&self, bytes: usize) -> OwnedSemaphorePermit {
        let (bytes, memory) = (bytes as u32, || Arc::clone(&self.memory));
        memory().try_acquire_many_owned(bytes).unwrap_or_else(|_| {
            let permit = self.runtime.block_on(memory().acquire_many_owned(bytes));
            permit.expect("the semaphore is never closed")
        })
    }

    fn send(&self, message: Parsed) -> Result<(), ReadError> {
        self.sender.blocking_send(message).map_err(|_| ReadError::Stopped)
    }

    fn send_in_order(&self, entries: &mut Entries<'_>) -> Result<(), ReadError> {
        while let Some(entry) = next_entry(entries)? {
            let permit = self.reserve(entry.bytes());
            self.send(Parsed::Entry(entry, permit))?;
        }
        Ok(())
    }

    /// Sends the entries one sorted segment after the other. If they must be one segment
    /// (`is_whole`), it sends none if the input has an error.
    fn send_sorted(&self, entries: &mut Entries<'_>, is_whole: bool) -> Result<(), ReadError> {
        let mut row_count = 0;
        loop {
            // An unusable directory is reported before the input is read.
            let file_bytes_max =
                if is_whole { tempfile::tempfile().map(|_| u64::MAX)? } else { spare_bytes() };
            let mut sorter =
                Sorter::new(&std::env::temp_dir(), SORT_BYTES, Keep::All { file_bytes_max });
            let mut segment = Segment::default();
            self.progress.set_message(" read");
            let end = loop {
                match next_entry(entries) {
                    Ok(Some(entry)) => {
                        push(&mut sorter, &entry)?;
                        (segment.last_line, segment.tallies) = (entry.last_line, entry.tallies);
                        row_count += entry.values.len() as u64;
                        self.progress.set_position(row_count);
                    }
                    Err(error) if is_whole => return Err(error),
                    end => break Some(end.map(drop)),
                }
                if sorter.is_full() {
                    break None;
                }
            };
            self.progress.set_message("");
            self.send_segment(sorter.finish()?, segment)?;
            if let Some(end) = end {
                return end;
            }
        }
    }

    fn send_segment(&self, mut sorted: Sorted, segment: Segment) -> Result<(), ReadError> {
        let send = |entries: Vec<Entry>, is_end| {
            let permit = self.reserve(entries.iter().map(Entry::bytes).sum());
            self.send(Parsed::Sorted(entries, permit, Segment { is_end, ..segment }))
        };
        let mut batcher = Batcher::new();
        while let Some((token, entry)) = pop(&mut sorted)? {
            let (tablet, weight) = (self.tablet_count.tablet_of(token), weight(entry.bytes()));
            batcher.push(entry, tablet, weight).map_or(Ok(()), |batch| send(batch, false))?;
        }
        let batch = batcher.finish();
        if batch.is_empty() { Ok(()) } else { send(batch, true) }
    }
}

#[cfg(test)]
mod tests {
    use super::super::input::Value;
    use super::*;

    fn entry(line: u64) -> Entry {
        let length = if line.is_multiple_of(97) { 12 << 10 } else { line as usize % 50 };
        let value = |expires_ms| Value { bytes: vec![7; length].into(), ttl_ms: line, expires_ms };
        Entry {
            key: format!("k{}", line % 31).into(),
            sort: vec![0xff; line as usize % 3].into(),
            values: (0..=line % 2).map(value).collect(),
            is_continued: line == 1,
            first_line: line,
            last_line: line + line % 2,
            tallies: Default::default(),
        }
    }

    #[test]
    fn sort_is_stable_for_any_number_of_runs() {
        let keep = Keep::All { file_bytes_max: u64::MAX };
        for (count, bytes) in [(0, 200), (1000, 2), (1000, 10_000), (1000, SORT_BYTES)] {
            let mut entries: Vec<Entry> = (1..=count).map(entry).collect();
            let mut sorter = Sorter::new(&std::env::temp_dir(), bytes, keep);
            entries.iter().for_each(|entry| push(&mut sorter, entry).unwrap());
            let mut sorted = sorter.finish().unwrap();
            assert_eq!(sorted.run_count() > 10, count > 0 && bytes < SORT_BYTES);
            entries.sort_by_key(|entry| token_of(&entry.key));
            for entry in entries {
                assert_eq!(
                    format!("{:?}", pop(&mut sorted).unwrap().unwrap().1),
                    format!("{entry:?}")
                );
            }
            assert!(pop(&mut sorted).unwrap().is_none());
        }
    }
}
