//! Sorts the entries of an import by token, with an external merge sort.
//!
//! Nodes store records in token order. Sorted writes therefore fill SSTs that hardly overlap, which
//! compactions rewrite less often. The sort is stable, so the rows of one key keep their order.
//!
//! The sorted *runs* follow each other in one unnamed file, which disappears with the process. A
//! run is a sequence of frames: the token (8 bytes), a length (4 bytes), and the encoded entry.

use super::input::Entry;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::rc::Rc;
use treering_client::unstable::token_of;

/// The memory for sorting one run, and later for the read buffers of all runs.
pub(super) const RUN_BYTES: usize = 64 << 20;
/// The limits on the buffer through which one run is written or read.
const BUFFER_BYTES_MIN: usize = 4 << 10;
const BUFFER_BYTES_MAX: usize = 256 << 10;
const HEADER_BYTES: usize = 12;

/// Collects entries, and writes them to a temporary file in sorted runs.
pub(super) struct Sorter {
    file: BufWriter<File>,
    run_bytes: usize,
    /// The position in the file of each finished run.
    runs: Vec<Range<u64>>,
    /// The encoded entries of the current run, in input order.
    buffer: Vec<u8>,
    /// The token of each of those entries, and its start and length in `buffer`.
    index: Vec<(u64, u32, u32)>,
}

impl Sorter {
    /// Creates the file in the system's temporary directory.
    pub(super) fn new(run_bytes: usize) -> io::Result<Sorter> {
        let file = BufWriter::with_capacity(BUFFER_BYTES_MAX, tempfile::tempfile()?);
        Ok(Sorter { file, run_bytes, runs: Vec::new(), buffer: Vec::new(), index: Vec::new() })
    }

    pub(super) fn push(&mut self, entry: &Entry) -> io::Result<()> {
        let start = self.buffer.len();
        postcard::to_io(entry, &mut self.buffer).map_err(io::Error::other)?;
        self.index.push((token_of(&entry.key), start as u32, (self.buffer.len() - start) as u32));
        if self.buffer.len() + size_of_val(&self.index[..]) >= self.run_bytes {
            self.write_run()?;
        }
        Ok(())
    }

    fn write_run(&mut self) -> io::Result<()> {
        let start = self.runs.last().map_or(0, |run| run.end);
        self.runs.push(start..start + (self.buffer.len() + HEADER_BYTES * self.index.len()) as u64);
        // Equal tokens are ordered by their position in the buffer.
        self.index.sort_unstable();
        for (token, start, length) in self.index.drain(..) {
            self.file.write_all(&token.to_le_bytes())?;
            self.file.write_all(&length.to_le_bytes())?;
            self.file.write_all(&self.buffer[start as usize..][..length as usize])?;
        }
        self.buffer.clear();
        Ok(())
    }

    pub(super) fn finish(mut self) -> io::Result<Sorted> {
        self.write_run()?;
        let file = Rc::new(self.file.into_inner()?);
        let bytes = (self.run_bytes / self.runs.len()).clamp(BUFFER_BYTES_MIN, BUFFER_BYTES_MAX);
        let open = |range| BufReader::with_capacity(bytes, Run { file: Rc::clone(&file), range });
        let runs = self.runs.into_iter().map(open).collect();
        let mut sorted = Sorted { runs, heads: BinaryHeap::new(), buffer: Vec::new() };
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
    /// For each run that has another entry: its token, the run's index, and its length.
    heads: BinaryHeap<Reverse<(u64, usize, u32)>>,
    buffer: Vec<u8>,
}

impl Sorted {
    /// Returns the next entry, without its tallies.
    pub(super) fn next(&mut self) -> io::Result<Option<Entry>> {
        let Some(Reverse((_, run, length))) = self.heads.pop() else { return Ok(None) };
        self.buffer.resize(length as usize, 0);
        self.runs[run].read_exact(&mut self.buffer)?;
        self.read_header(run)?;
        postcard::from_bytes(&self.buffer).map(Some).map_err(io::Error::other)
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
            let mut sorter = Sorter::new(run_bytes).unwrap();
            entries.iter().for_each(|entry| sorter.push(entry).unwrap());
            let mut sorted = sorter.finish().unwrap();
            assert_eq!(sorted.runs.len() > 10, count > 0 && run_bytes < RUN_BYTES);
            entries.sort_by_key(|entry| token_of(&entry.key));
            for entry in entries {
                assert_eq!(format!("{:?}", sorted.next().unwrap().unwrap()), format!("{entry:?}"));
            }
            assert!(sorted.next().unwrap().is_none());
        }
    }
}
