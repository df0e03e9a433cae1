//! An external merge sort of records by their token and key.
//!
//! Each full buffer becomes a sorted *run* in an unnamed file, which disappears with the process.
//! A thread writes it while the next buffer fills, and the last buffer stays in memory.
//!
//! ```text
//! record in a run:    token u64 LE | key length u32 LE | value length u32 LE | key | value
//! record in a buffer: key length u32 LE | key | value
//! ```

use std::cmp::Reverse;
use std::collections::binary_heap::{BinaryHeap, PeekMut};
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;

/// The offsets in a buffer have 32 bits.
const RUN_BYTES_MAX: usize = 2 << 30;
/// The limits on the buffer through which one run is written or read.
const IO_BYTES_MIN: usize = 4 << 10;
const IO_BYTES_MAX: usize = 256 << 10;
/// With [`Keep::Latest`], this many runs of one size are merged into one.
const MERGE_WIDTH: usize = 8;

/// The records to keep among those with the same token and key.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Keep {
    /// All, in the order of their arrival. Each is written at most once, without compression.
    All {
        /// The sorter [is full](Sorter::is_full) before its file exceeds this size.
        file_bytes_max: u64,
    },
    /// The last. The runs are compressed and merged early, so that replaced records free their
    /// space and few decoders take memory.
    Latest,
}

/// The records of a run in memory.
#[derive(Default)]
struct Buffer {
    records: Vec<u8>,
    /// The token of each record, and its start and length in `records`.
    index: Vec<(u64, u32, u32)>,
}

/// Returns the key and the value of a record.
#[inline]
fn split(records: &[u8], (_, start, length): (u64, u32, u32)) -> (&[u8], &[u8]) {
    let record = &records[start as usize..][..length as usize];
    let (key_length, rest) = record.split_first_chunk().expect("`push` has encoded it");
    rest.split_at(u32::from_le_bytes(*key_length) as usize)
}

impl Buffer {
    #[inline]
    fn bytes(&self) -> usize {
        self.records.len() + size_of_val(&self.index[..])
    }

    fn sort(&mut self, keep: Keep) {
        let Buffer { records, index } = self;
        let key = |it: &(u64, u32, u32)| split(records, *it).0;
        // Equal tokens are ordered by their position, and then stably by their key.
        index.sort_unstable();
        let equals = index.chunk_by_mut(|one, next| one.0 == next.0);
        equals.filter(|it| it.len() > 1).for_each(|it| it.sort_by_key(key));
        if keep == Keep::Latest {
            index.reverse();
            index.dedup_by_key(|it| (it.0, key(it)));
            index.reverse();
        }
    }
}

/// The part of a run that has not been read. Runs of the same size share a file.
struct Run {
    file: Arc<File>,
    range: Range<u64>,
    /// The number of buffers that it was made from.
    size: usize,
}

impl Read for Run {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = (self.range.end - self.range.start).min(buffer.len() as u64) as usize;
        self.file.read_exact_at(&mut buffer[..length], self.range.start)?;
        self.range.start += length as u64;
        Ok(length)
    }
}

/// Empties `buffer` into a new last run.
fn write_run(runs: &mut Vec<Run>, buffer: &mut Buffer, dir: &Path, keep: Keep) -> io::Result<()> {
    let (mut first, mut size) = (runs.len(), 1);
    while let Some(index) = first.checked_sub(MERGE_WIDTH - 1).filter(|_| keep == Keep::Latest)
        && runs[index].size == size
    {
        (first, size) = (index, size * MERGE_WIDTH);
    }
    let mut sorted = Sorted::new(runs.split_off(first), std::mem::take(buffer), keep, 0)?;
    let mut file = match runs.last() {
        Some(last) if last.size == size => Arc::clone(&last.file),
        _ => Arc::new(tempfile::tempfile_in(dir)?),
    };
    let start = file.stream_position()?;
    if keep == Keep::Latest {
        let mut encoder = zstd::Encoder::new(&*file, 1)?;
        encoder.include_checksum(true)?;
        sorted.write(&mut encoder)?;
        encoder.finish()?;
    } else {
        sorted.write(&mut &*file)?;
    }
    runs.push(Run { range: start..file.stream_position()?, file, size });
    *buffer = sorted.buffer;
    buffer.records.clear();
    buffer.index.clear();
    Ok(())
}

/// All runs, oldest first, and the emptied buffer.
type Written = (Vec<Run>, Buffer);

/// Collects records.
pub struct Sorter {
    pub(super) directory: PathBuf,
    keep: Keep,
    run_bytes: usize,
    buffer: Buffer,
    /// The thread that writes the previous buffer.
    writing: Option<JoinHandle<io::Result<Written>>>,
    written_bytes: u64,
}

impl Sorter {
    /// Half of the memory holds a buffer. The other holds the previous one while it is written, and
    /// later the read buffers of all runs. `directory` receives the files.
    pub fn new(directory: &Path, memory_bytes: usize, keep: Keep) -> Sorter {
        let (directory, buffer) = (directory.to_owned(), Buffer::default());
        let run_bytes = (memory_bytes / 2).min(RUN_BYTES_MAX);
        Sorter { directory, keep, run_bytes, buffer, writing: None, written_bytes: 0 }
    }

    /// Returns true if the buffer is full, and there is no space to write it.
    #[inline]
    pub fn is_full(&self) -> bool {
        self.buffer.bytes() >= self.run_bytes
    }

    /// Adds a record, whose value `encode` appends to its argument.
    pub fn push(
        &mut self,
        token: u64,
        key: &[u8],
        encode: impl FnOnce(&mut Vec<u8>) -> io::Result<()>,
    ) -> io::Result<()> {
        let Buffer { records, index } = &mut self.buffer;
        let start = records.len();
        records.extend_from_slice(&(key.len() as u32).to_le_bytes());
        records.extend_from_slice(key);
        encode(records)?;
        index.push((token, start as u32, (records.len() - start) as u32));
        if self.is_full() { self.spill() } else { Ok(()) }
    }

    fn spill(&mut self) -> io::Result<()> {
        self.written_bytes += self.buffer.bytes() as u64;
        if matches!(self.keep, Keep::All { file_bytes_max } if self.written_bytes > file_bytes_max)
        {
            return Ok(());
        }
        let ((mut runs, empty), directory, keep) =
            (self.join()?, self.directory.clone(), self.keep);
        let mut full = std::mem::replace(&mut self.buffer, empty);
        let write =
            move || write_run(&mut runs, &mut full, &directory, keep).map(|()| (runs, full));
        self.writing = Some(std::thread::Builder::new().spawn(write)?);
        Ok(())
    }

    /// Waits until the previous buffer is written.
    fn join(&mut self) -> io::Result<Written> {
        let Some(thread) = self.writing.take() else { return Ok(Default::default()) };
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Returns the records in order.
    pub fn finish(mut self) -> io::Result<Sorted> {
        let runs = self.join()?.0;
        Sorted::new(runs, self.buffer, self.keep, self.run_bytes)
    }
}

/// The token and the key of a run's next record, the run's index, and the length of the value.
type Head = Reverse<(u64, Vec<u8>, u32, u32)>;

#[inline]
fn read_head(reader: &mut impl BufRead, run: u32) -> io::Result<Option<Head>> {
    if reader.fill_buf()?.is_empty() {
        return Ok(None);
    }
    let mut header = [0; 16];
    reader.read_exact(&mut header)?;
    let header = u128::from_le_bytes(header);
    let mut key = vec![0; (header >> 64) as u32 as usize];
    if !key.is_empty() {
        reader.read_exact(&mut key)?;
    }
    Ok(Some(Reverse((header as u64, key, run, (header >> 96) as u32))))
}

/// Merges runs and a buffer. Holds one value at a time, however large those of the other runs are.
pub struct Sorted {
    runs: Vec<BufReader<Box<dyn Read + Send>>>,
    heads: BinaryHeap<Head>,
    buffer: Buffer,
    /// The number of records of `buffer` that were returned.
    taken_count: usize,
    keep: Keep,
    /// The key and the value that were last read from a run.
    current: (Vec<u8>, Vec<u8>),
}

impl Sorted {
    fn new(runs: Vec<Run>, mut buffer: Buffer, keep: Keep, io_bytes: usize) -> io::Result<Sorted> {
        let io_bytes = (io_bytes / runs.len().max(1)).clamp(IO_BYTES_MIN, IO_BYTES_MAX);
        let open = |run| {
            let input: Box<dyn Read + Send> = match keep {
                Keep::All { .. } => Box::new(run),
                Keep::Latest => Box::new(zstd::Decoder::new(run)?),
            };
            Ok(BufReader::with_capacity(io_bytes, input))
        };
        let mut runs = runs.into_iter().map(open).collect::<io::Result<Vec<_>>>()?;
        let heads = runs.iter_mut().zip(0..).filter_map(|(it, run)| read_head(it, run).transpose());
        let heads = heads.collect::<io::Result<_>>()?;
        buffer.sort(keep);
        Ok(Sorted { runs, heads, buffer, taken_count: 0, keep, current: Default::default() })
    }

    /// Returns the number of runs in files.
    pub fn run_count(&self) -> usize {
        self.runs.len()
    }

    /// Returns the token, the key and the value of the next record.
    #[expect(clippy::type_complexity, reason = "the parts of a record")]
    #[inline]
    pub fn pop(&mut self) -> io::Result<Option<(u64, &[u8], &[u8])>> {
        loop {
            let buffered = self.buffer.index.get(self.taken_count);
            let buffered = buffered.map(|it| (it.0, split(&self.buffer.records, *it)));
            let last = buffered.map(|(token, (key, _))| (token, key));
            let is_first =
                |Reverse((token, key, ..)): &Head| last.is_none_or(|it| (*token, &key[..]) <= it);
            let Some(mut first) = self.heads.peek_mut().filter(|it| is_first(it)) else {
                self.taken_count += 1;
                return Ok(buffered.map(|(token, (key, value))| (token, key, value)));
            };
            let Reverse((_, _, run, length)) = *first;
            self.current.1.resize(length as usize, 0);
            self.runs[run as usize].read_exact(&mut self.current.1)?;
            let Reverse((token, key, ..)) = match read_head(&mut self.runs[run as usize], run)? {
                Some(next) => std::mem::replace(&mut *{ first }, next),
                None => PeekMut::pop(first),
            };
            let next = || self.heads.peek().map(|Reverse((token, key, ..))| (*token, &key[..]));
            if self.keep != Keep::Latest || ![last, next()].contains(&Some((token, &key))) {
                self.current.0 = key;
                return Ok(Some((token, &self.current.0, &self.current.1)));
            }
        }
    }

    fn write(&mut self, output: &mut dyn Write) -> io::Result<()> {
        let mut output = BufWriter::with_capacity(IO_BYTES_MAX, output);
        while let Some((token, key, value)) = self.pop()? {
            let header =
                u128::from(token) | (key.len() as u128) << 64 | (value.len() as u128) << 96;
            output.write_all(&header.to_le_bytes())?;
            output.write_all(key)?;
            output.write_all(value)?;
        }
        output.flush()
    }
}
