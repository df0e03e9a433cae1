//! Sequential table reads for compaction and verification: large requests in file order, two in
//! flight.
//!
//! The caller consumes one chunk while later ones are being read. At most [`DEPTH`] later chunks
//! are held. Requests complete in any order, so without this limit the page cache could deliver the
//! whole rest of the table while one request waits for the disk.
//!
//! A block that spans chunks is copied into a separate buffer. A non-sequential read waits for the
//! requests in flight and restarts the stream at the new offset.

use crate::base::error::Result;
use crate::base::limits::IO_ALIGN;
use crate::file::table_reader::TableReader;
use crate::format::index::BlockHandle;
use crate::io::{AlignedBuffer, File, MAPPED_BYTES_MIN, Operation, Queue, Request};
use std::collections::VecDeque;
use std::sync::Arc;

/// Maximum number of chunks read ahead of the current one, and of requests in flight.
const DEPTH: usize = 2;

#[derive(Debug)]
struct Chunk {
    offset: u64,
    /// Bytes requested while in flight; bytes read afterwards.
    length: u64,
    /// `None` while in flight.
    buffer: Option<AlignedBuffer>,
}

impl Chunk {
    fn end(&self) -> u64 {
        self.offset + self.length
    }
}

/// Consecutive chunks of a table, starting with the one that holds the last block read.
#[derive(Debug)]
pub(in crate::file) struct Stream {
    file: Arc<dyn File>,
    queue: Box<dyn Queue>,
    chunks: VecDeque<Chunk>,
    spare_buffers: Vec<AlignedBuffer>,
    chunk_bytes: u64,
    /// File offset of the next request.
    next_offset: u64,
    /// File offset at which the stream ends.
    end_offset: u64,
    /// Holds the copy of a block that spans chunks.
    spanning_block: Vec<u8>,
}

impl Stream {
    /// Creates a stream over the data blocks of `table`.
    pub(in crate::file) fn open(table: &TableReader, chunk_bytes: u64) -> Result<Stream> {
        debug_assert!(chunk_bytes > 0 && chunk_bytes.is_multiple_of(IO_ALIGN as u64));
        let file = Arc::clone(table.file());
        let end_offset = table.data_end().next_multiple_of(IO_ALIGN as u64);
        Ok(Stream {
            file,
            queue: table.disk().queue(DEPTH),
            chunks: VecDeque::new(),
            spare_buffers: Vec::new(),
            chunk_bytes,
            next_offset: 0,
            end_offset,
            spanning_block: Vec::new(),
        })
    }

    /// Returns the stored bytes of a block.
    pub(in crate::file) fn read(
        &mut self,
        table: &TableReader,
        handle: BlockHandle,
    ) -> Result<&[u8]> {
        let start = u64::from(handle.offset);
        table.drop_pages_before(start);
        while self.chunks.front().is_some_and(|chunk| chunk.end() <= start) {
            match self.chunks.pop_front() {
                Some(Chunk { buffer: Some(buffer), .. }) => self.spare_buffers.push(buffer),
                Some(chunk) => {
                    // Still in flight: put it back and wait for a completion.
                    self.chunks.push_front(chunk);
                    self.wait(table)?;
                }
                None => break,
            }
        }
        let is_sequential = match self.chunks.front() {
            Some(chunk) => chunk.offset <= start,
            None => start == self.next_offset && start < self.end_offset,
        };
        if !is_sequential {
            while self.queue.in_flight() > 0 {
                self.wait(table)?;
            }
            let buffers = self.chunks.drain(..).filter_map(|chunk| chunk.buffer);
            self.spare_buffers.extend(buffers);
            self.next_offset = start / IO_ALIGN as u64 * IO_ALIGN as u64;
        }
        self.request_more(handle.end());
        // Wait for all chunks that overlap the block.
        loop {
            let is_waiting = self
                .chunks
                .iter()
                .any(|chunk| chunk.offset < handle.end() && chunk.buffer.is_none());
            let is_covered = self.chunks.back().is_some_and(|chunk| chunk.end() >= handle.end());
            if !is_waiting && is_covered {
                break;
            }
            if self.queue.in_flight() == 0 {
                // The whole range was requested and is still not covered, so the file was
                // truncated.
                if self.next_offset >= self.end_offset.min(handle.end()) {
                    return Err(table.truncation_error(handle));
                }
                self.request_more(handle.end());
                continue;
            }
            self.wait(table)?;
            self.request_more(handle.end());
        }
        self.block_bytes(table, handle)
    }

    fn block_bytes(&mut self, table: &TableReader, handle: BlockHandle) -> Result<&[u8]> {
        let start = u64::from(handle.offset);
        self.spanning_block.clear();
        let spans_chunks = self.chunks.front().is_some_and(|chunk| chunk.end() < handle.end());
        if spans_chunks {
            for chunk in &self.chunks {
                let (from, to) = (start.max(chunk.offset), handle.end().min(chunk.end()));
                if let (Some(buffer), true) = (&chunk.buffer, from < to) {
                    let range = (from - chunk.offset) as usize..(to - chunk.offset) as usize;
                    self.spanning_block.extend_from_slice(&buffer[range]);
                }
            }
            if self.spanning_block.len() != handle.bytes as usize {
                return Err(table.truncation_error(handle));
            }
            return Ok(&self.spanning_block);
        }
        let chunk =
            self.chunks.front().and_then(|chunk| Some((chunk.offset, chunk.buffer.as_ref()?)));
        let Some((offset, buffer)) = chunk else { return Err(table.truncation_error(handle)) };
        let offset_in_chunk = (start - offset) as usize;
        buffer
            .get(offset_in_chunk..offset_in_chunk + handle.bytes as usize)
            .ok_or_else(|| table.truncation_error(handle))
    }

    /// Submits requests up to offset `needed_end`, plus read-ahead.
    fn request_more(&mut self, needed_end: u64) {
        let mut has_pushed = false;
        while self.queue.in_flight() < DEPTH
            && self.next_offset < self.end_offset
            && (self.chunks.len() <= DEPTH || self.next_offset < needed_end)
        {
            let length = self.chunk_bytes.min(self.end_offset - self.next_offset);
            let mut buffer = match self.spare_buffers.pop() {
                Some(buffer) if buffer.capacity() as u64 >= length => buffer,
                // The allocator would retain these buffers in every thread that has compacted. A
                // mapping is returned, and its unused part is never resident.
                _ => AlignedBuffer::with_capacity((length as usize).max(MAPPED_BYTES_MIN)),
            };
            buffer.set_length(length as usize);
            self.queue.push(Request {
                token: self.next_offset,
                file: Arc::clone(&self.file),
                operation: Operation::Read,
                offset: self.next_offset,
                buffer,
            });
            self.chunks.push_back(Chunk { offset: self.next_offset, length, buffer: None });
            self.next_offset += length;
            has_pushed = true;
        }
        if has_pushed {
            self.queue.submit();
        }
    }

    /// Waits for one request to complete and stores its buffer in its chunk.
    fn wait(&mut self, table: &TableReader) -> Result<()> {
        let Some(completion) = self.queue.wait() else { return Ok(()) };
        let mut buffer = completion.buffer;
        let chunk = self.chunks.iter_mut().find(|chunk| chunk.offset == completion.token);
        let Some(chunk) = chunk else { return Ok(()) };
        match completion.result {
            Ok(bytes_read) => {
                buffer.set_length(bytes_read.min(buffer.len()));
                chunk.length = buffer.len() as u64;
                chunk.buffer = Some(buffer);
                Ok(())
            }
            Err(error) => {
                // The chunks may now have a gap. Discard them, so that the next read restarts the
                // stream.
                while self.queue.wait().is_some() {}
                self.chunks.clear();
                self.next_offset = self.end_offset;
                Err(table.io_error("read", error))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::key::{Kind, Tag};
    use crate::base::options::{Compression, FilterPolicy};
    use crate::file::table_reader::tests::{Fixture, random_model, spec};
    use crate::io::{Completion, OpenMode, execute_blocking};
    use treering_random::Random;

    /// Completes the newest request first, as if the older ones were waiting for the disk.
    #[derive(Debug, Default)]
    struct NewestFirst(Vec<Request>);

    impl Queue for NewestFirst {
        fn push(&mut self, request: Request) {
            self.0.push(request);
        }

        fn submit(&mut self) {}

        fn wait(&mut self) -> Option<Completion> {
            let mut request = self.0.pop()?;
            let result = execute_blocking(&mut request, 0);
            Some(Completion::from_request(request, result))
        }

        fn in_flight(&self) -> usize {
            self.0.len()
        }
    }

    #[test]
    fn out_of_order_completions_do_not_accumulate_buffers() {
        let model = random_model(&mut Random::new(2), 2000);
        let fixture = Fixture::new(&model, spec(Compression::None, FilterPolicy::None), usize::MAX);
        let table = fixture.open(true).expect("opens");
        for chunk_bytes in [4 << 10, 16 << 10] {
            let mut stream = Stream::open(&table, chunk_bytes).expect("opens");
            stream.queue = Box::<NewestFirst>::default();
            for block in 0..table.top_index().count() {
                let handle = table.top_index().handle(block);
                assert_eq!(stream.read(&table, handle).expect("read").len(), handle.bytes as usize);
                let buffer_count = stream.chunks.len() + stream.spare_buffers.len();
                assert!(buffer_count <= DEPTH + 2, "{buffer_count} buffers at block {block}");
            }
        }
    }

    #[test]
    fn truncation_within_a_long_block_is_an_error() {
        let mut model = random_model(&mut Random::new(3), 10);
        let incompressible =
            (0..200_000u32).map(|index| (index.wrapping_mul(index) >> 7) as u8).collect();
        model.insert((b"zz".to_vec(), std::cmp::Reverse(Tag::new(1, Kind::Put))), incompressible);
        let fixture = Fixture::new(&model, spec(Compression::None, FilterPolicy::None), usize::MAX);
        let table = fixture.open(true).expect("opens");
        let last = table.top_index().handle(table.top_index().count() - 1);
        let file = fixture
            .disk
            .open(table.file().path(), OpenMode { exclusive: false, ..OpenMode::CREATE })
            .expect("opens");
        for missing_bytes in [4 << 10, 50_000, 150_000] {
            file.set_size(last.end() - missing_bytes).expect("cut");
            let mut stream = Stream::open(&table, 4 << 10).expect("opens");
            assert!(
                stream.read(&table, last).is_err(),
                "the read should fail with {missing_bytes} bytes missing"
            );
        }
    }
}
