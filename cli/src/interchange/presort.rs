//! Sorts the entries of an import by token, with an external merge sort.
//!
//! Nodes store records in token order, so they can write sorted ones straight to tables that do not
//! overlap. The sort is stable, so the rows of one key keep their order.
//!
//! The sorted *runs* follow each other in one unnamed file, which disappears with the process. The
//! last run stays in memory. A run is a sequence of frames: the token (8 bytes), a length (4
//! bytes), and the encoded entry.

use super::input::Entry;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::rc::Rc;
use std::thread::JoinHandle;
use treering_client::unstable::token_of;

/// The memory for one run. As much again holds the previous run while it is written, and later the
/// read buffers of all runs.
pub(super) const RUN_BYTES: usize = 32 << 20;
/// The limits on the buffer through which one run is written or read.
const BUFFER_BYTES_MIN: usize = 4 << 10;
const BUFFER_BYTES_MAX: usize = 256 << 10;
const HEADER_BYTES: usize = 12;

/// The entries of a run in memory.
#[derive(Default)]
struct Buffer {
    /// The encoded entries, in input order.
    encoded: Vec<u8>,
    /// The token of each entry, and its start and length in `encoded`.
    index: Vec<(u64, u32, u32)>,
}

impl Buffer {
    fn bytes(&self) -> usize {
        self.encoded.len() + size_of_val(&self.index[..])
    }

    fn sort(&mut self) {
        // Equal tokens are ordered by their position.
        self.index.sort_unstable();
    }

    /// Empties the buffer into `file`.
    fn write(&mut self, file: &mut BufWriter<File>) -> io::Result<()> {
        self.sort();
        for (token, start, length) in self.index.drain(..) {
            file.write_all(&token.to_le_bytes())?;
            file.write_all(&length.to_le_bytes())?;
            file.write_all(&self.encoded[start as usize..][..length as usize])?;
        }
        self.encoded.clear();
        Ok(())
    }
}

/// The temporary file.
enum Spill {
    Empty(File),
    /// The thread that writes the previous run.
    Writing(JoinHandle<io::Result<(BufWriter<File>, Buffer)>>),
}

/// Waits until the previous run is written. Returns the file and an empty buffer.
fn join(spill: Spill) -> io::Result<(BufWriter<File>, Buffer)> {
    match spill {
        Spill::Empty(file) => {
            Ok((BufWriter::with_capacity(BUFFER_BYTES_MAX, file), Buffer::default()))
        }
        Spill::Writing(thread) => {
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        }
    }
}

/// Collects entries, and writes them to a temporary file in sorted runs.
pub(super) struct Sorter {
    /// Without a file, there is only one run.
    spill: Option<Spill>,
    run_bytes: usize,
    /// The position in the file of each finished run.
    runs: Vec<Range<u64>>,
    buffer: Buffer,
}

impl Sorter {
    pub(super) fn new(run_bytes: usize, file: Option<File>) -> Sorter {
        let spill = file.map(Spill::Empty);
        Sorter { spill, run_bytes, runs: Vec::new(), buffer: Buffer::default() }
    }

    fn file_bytes(&self) -> u64 {
        self.runs.last().map_or(0, |run| run.end)
    }

    /// Returns true if another entry would need a file, or one larger than `file_bytes_max`.
    pub(super) fn is_full(&self, file_bytes_max: u64) -> bool {
        let bytes = self.buffer.bytes();
        bytes >= self.run_bytes
            && (self.spill.is_none() || self.file_bytes() + bytes as u64 > file_bytes_max)
    }

    pub(super) fn push(&mut self, entry: &Entry) -> io::Result<()> {
        if self.buffer.bytes() >= self.run_bytes {
            self.write_run()?;
        }
        let Buffer { encoded, index } = &mut self.buffer;
        let start = encoded.len();
        postcard::to_io(entry, &mut *encoded).map_err(io::Error::other)?;
        index.push((token_of(&entry.key), start as u32, (encoded.len() - start) as u32));
        Ok(())
    }

    fn write_run(&mut self) -> io::Result<()> {
        let spill = self.spill.take().expect("a sorter without a file is full after one run");
        let (mut file, empty) = join(spill)?;
        let (mut full, start) = (std::mem::replace(&mut self.buffer, empty), self.file_bytes());
        self.runs
            .push(start..start + (full.encoded.len() + HEADER_BYTES * full.index.len()) as u64);
        let write = move || full.write(&mut file).map(|()| (file, full));
        self.spill = Some(Spill::Writing(std::thread::spawn(write)));
        Ok(())
    }

    pub(super) fn finish(mut self) -> io::Result<Sorted> {
        let mut runs = Vec::new();
        if let Some(spill) = self.spill {
            let file = Rc::new(join(spill)?.0.into_inner()?);
            let bytes = self.run_bytes / self.runs.len().max(1);
            let bytes = bytes.clamp(BUFFER_BYTES_MIN, BUFFER_BYTES_MAX);
            let open =
                |range| BufReader::with_capacity(bytes, Run { file: Rc::clone(&file), range });
            runs.extend(self.runs.into_iter().map(open));
        }
        self.buffer.sort();
        let last_run = (self.buffer.encoded, self.buffer.index.into_iter());
        let mut sorted = Sorted { runs, last_run, heads: BinaryHeap::new(), buffer: Vec::new() };
        (0..sorted.runs.len()).try_for_each(|run| sorted.read_header(run))?;
        Ok(sorted)
    }
}

/// The part of a run that has not been read from the file.
struct Run {
    file: Rc<File>,
    range: Range<u64>,
}

impl Read for Run {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = (self.range.end - self.range.start).min(buffer.len() as u64) as usize;
        self.file.read_exact_at(&mut buffer[..length], self.range.start)?;
        self.range.start += length as u64;
        Ok(length)
    }
}

/// Merges the runs. Holds one entry at a time, however large the entries of the other runs are.
pub(super) struct Sorted {
    runs: Vec<BufReader<Run>>,
    /// The encoded entries of the run in memory, and the index of those that remain.
    last_run: (Vec<u8>, std::vec::IntoIter<(u64, u32, u32)>),
    /// For each run in the file that has another entry: its token, the run's index, and its length.
    heads: BinaryHeap<Reverse<(u64, usize, u32)>>,
    buffer: Vec<u8>,
}

impl Sorted {
    /// Returns the next entry, without its tallies, and its token.
    pub(super) fn next(&mut self) -> io::Result<Option<(u64, Entry)>> {
        let decode = |token, bytes: &[u8]| {
            postcard::from_bytes(bytes).map(|entry| Some((token, entry))).map_err(io::Error::other)
        };
        let (encoded, index) = &mut self.last_run;
        if let Some(&(token, start, length)) = index.as_slice().first()
            && self.heads.peek().is_none_or(|Reverse((other, ..))| token < *other)
        {
            index.next();
            return decode(token, &encoded[start as usize..][..length as usize]);
        }
        let Some(Reverse((token, run, length))) = self.heads.pop() else { return Ok(None) };
        self.buffer.resize(length as usize, 0);
        self.runs[run].read_exact(&mut self.buffer)?;
        self.read_header(run)?;
        decode(token, &self.buffer)
    }

    fn read_header(&mut self, run: usize) -> io::Result<()> {
        let reader = &mut self.runs[run];
        if reader.buffer().is_empty() && reader.get_ref().range.is_empty() {
            return Ok(());
        }
        let (mut token, mut length) = ([0; 8], [0; 4]);
        reader.read_exact(&mut token)?;
        reader.read_exact(&mut length)?;
        self.heads.push(Reverse((u64::from_le_bytes(token), run, u32::from_le_bytes(length))));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::input::Value;
    use super::*;

    fn entry(line: u64) -> Entry {
        let length =
            if line.is_multiple_of(97) { 3 * BUFFER_BYTES_MIN } else { line as usize % 50 };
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
        for (count, run_bytes) in [(0, 100), (1000, 1), (1000, 5000), (1000, RUN_BYTES)] {
            let mut entries: Vec<Entry> = (1..=count).map(entry).collect();
            let mut sorter = Sorter::new(run_bytes, Some(tempfile::tempfile().unwrap()));
            entries.iter().for_each(|entry| sorter.push(entry).unwrap());
            let mut sorted = sorter.finish().unwrap();
            assert_eq!(sorted.runs.len() > 10, count > 0 && run_bytes < RUN_BYTES);
            entries.sort_by_key(|entry| token_of(&entry.key));
            for entry in entries {
                assert_eq!(
                    format!("{:?}", sorted.next().unwrap().unwrap().1),
                    format!("{entry:?}")
                );
            }
            assert!(sorted.next().unwrap().is_none());
        }
    }
}
