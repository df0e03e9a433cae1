//! The thread that parses the input of an import, and the limits on how far it reads ahead.

use super::Format;
use super::input::{Entries, Entry, InputError, InputOptions, Tallies};
use super::presort::{RUN_BYTES, Sorter};
use crate::base::output;
use crate::base::system::wall_ms;
use indicatif::ProgressBar;
use std::io::{self, Read};
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

/// The maximum number of entries in a batch, and of those that are read ahead of it. A batch has
/// several entries for each tablet, which share the cost of replication.
const BATCH_ENTRY_COUNT_MAX: usize = 4096;
/// A batch ends at this size, which leaves memory for the other batches and for reading ahead.
const BATCH_BYTES_MAX: usize = BUFFERED_BYTES_MAX / (BATCH_COUNT_MAX + 1);
/// The maximum number of batches in flight.
pub(super) const BATCH_COUNT_MAX: usize = 3;
/// The maximum size of all entries that are in flight or read ahead. It exceeds the largest entry.
const BUFFERED_BYTES_MAX: usize = 32 << 20;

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
    /// The end of the input, or its first error.
    End(Tallies, Option<ReadError>),
}

/// The reason why the entries end early.
pub(super) enum ReadError {
    Input(InputError),
    TemporaryFile(io::Error),
}

/// Parses `source` on a new thread, because reading a pipe can block for any length of time. With
/// `presort`, the thread first reads all entries, and counts their rows in `progress`.
pub(super) fn spawn(
    source: Source,
    presort: bool,
    progress: ProgressBar,
) -> mpsc::Receiver<Parsed> {
    let (sender, receiver) = mpsc::channel(BATCH_ENTRY_COUNT_MAX);
    let memory = Arc::new(Semaphore::new(BUFFERED_BYTES_MAX));
    let reader = Reader { sender, memory, runtime: Handle::current() };
    std::thread::spawn(move || {
        let Source { stream, format, options } = source;
        let (tallies, result) = match Entries::open(stream, format, options, &output::print_stderr)
        {
            Ok(mut entries) => {
                let result = match presort {
                    true => reader.send_sorted(&mut entries, &progress),
                    false => reader.send_all(|| next_entry(&mut entries)),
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
        if let Parsed::Entry(_, permit) = &message {
            bytes += permit.num_permits();
        }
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
}

fn next_entry(entries: &mut Entries<'_>) -> Result<Option<Entry>, ReadError> {
    entries.next(wall_ms()).map_err(ReadError::Input)
}

impl Reader {
    /// Sends entries until `next` has no more, or the import has stopped.
    fn send_all(
        &self,
        mut next: impl FnMut() -> Result<Option<Entry>, ReadError>,
    ) -> Result<(), ReadError> {
        while let Some(entry) = next()? {
            let (bytes, memory) = (entry.bytes() as u32, || Arc::clone(&self.memory));
            let permit = memory().try_acquire_many_owned(bytes).unwrap_or_else(|_| {
                let permit = self.runtime.block_on(memory().acquire_many_owned(bytes));
                permit.expect("the semaphore is never closed")
            });
            if self.sender.blocking_send(Parsed::Entry(entry, permit)).is_err() {
                break;
            }
        }
        Ok(())
    }

    /// Sends the entries in token order. Sends none if the input has an error.
    fn send_sorted(
        &self,
        entries: &mut Entries<'_>,
        progress: &ProgressBar,
    ) -> Result<(), ReadError> {
        let mut sorter = Sorter::new(RUN_BYTES).map_err(ReadError::TemporaryFile)?;
        progress.set_message(" read");
        while let Some(entry) = next_entry(entries)? {
            sorter.push(&entry).map_err(ReadError::TemporaryFile)?;
            progress.inc(entry.values.len() as u64);
        }
        let (mut sorted, tallies) =
            (sorter.finish().map_err(ReadError::TemporaryFile)?, entries.tallies());
        progress.set_position(0);
        progress.set_message("");
        self.send_all(|| {
            let entry = sorted.next().map_err(ReadError::TemporaryFile)?;
            Ok(entry.map(|entry| Entry { tallies, ..entry }))
        })
    }
}
