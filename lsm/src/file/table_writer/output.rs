//! A sequential file writer that submits large aligned buffers to the disk's I/O queue.
//!
//! With buffered I/O, writeback is started after each write. Otherwise the final sync would fill
//! the device queue with a whole table and delay WAL writes and small flushes.
//!
//! Buffers are reused: at most [`DEPTH`] are in flight, plus the one being filled. After the first
//! error, every later write returns that error.

use crate::base::error::{Error, IoContext, Result};
use crate::base::limits::IO_ALIGN;
use crate::base::planted::{Bug, planted};
use crate::io::{AlignedBuffer, Completion, Disk, File, OpenMode, Operation, Queue, Request};
use std::io;
use std::path::Path;
use std::sync::Arc;

/// Size of each write request.
const BUFFER_BYTES: usize = 512 << 10;
/// Maximum number of writes in flight.
const DEPTH: usize = 4;

const _: () = assert!(BUFFER_BYTES.is_multiple_of(IO_ALIGN));

/// Limits the disk space that a job's files take.
pub trait SpaceMeter: std::fmt::Debug + Send + Sync {
    /// Counts `bytes` that are about to be written. Returns false if there is no room for them.
    fn charge(&self, bytes: u64) -> bool;

    /// Returns true, and counts them, if the job has room for `bytes` that it need not write.
    fn admit_optional(&self, bytes: u64) -> bool;
}

/// Appends to a new file. Used for tables, change files and file copies.
#[derive(Debug)]
pub(in crate::file) struct Output {
    disk: Arc<dyn Disk>,
    file: Arc<dyn File>,
    /// Created lazily by the thread that fills the first buffer, because a queue is bound to its
    /// thread.
    queue: Option<Box<dyn Queue>>,
    buffer: AlignedBuffer,
    buffer_offset: u64,
    first_error: Option<Error>,
    pub(in crate::file) meter: Option<Arc<dyn SpaceMeter>>,
}

impl Output {
    pub(in crate::file) fn create(
        disk: &Arc<dyn Disk>,
        path: &Path,
        direct: bool,
    ) -> Result<Output> {
        let file =
            disk.open(path, OpenMode { direct, ..OpenMode::CREATE }).context("create", path)?;
        Ok(Output {
            disk: Arc::clone(disk),
            file,
            queue: None,
            buffer: AlignedBuffer::with_capacity(BUFFER_BYTES),
            buffer_offset: 0,
            first_error: None,
            meter: None,
        })
    }

    /// Returns the maximum total size of the buffers.
    pub(in crate::file) const fn memory_bytes() -> usize {
        (DEPTH + 1) * BUFFER_BYTES
    }

    /// Returns the path of the file.
    pub(in crate::file) fn path(&self) -> &Path {
        self.file.path()
    }

    /// Returns the number of bytes appended so far.
    #[inline]
    pub(in crate::file) fn offset(&self) -> u64 {
        self.buffer_offset + self.buffer.len() as u64
    }

    /// Appends `bytes`, submitting each buffer as it fills.
    pub(in crate::file) fn append(&mut self, mut bytes: &[u8]) -> Result<()> {
        loop {
            let room = BUFFER_BYTES - self.buffer.len();
            if bytes.len() < room {
                self.buffer.extend(bytes);
                return Ok(());
            }
            let (fitting, rest) = bytes.split_at(room);
            self.buffer.extend(fitting);
            self.submit_buffer()?;
            bytes = rest;
        }
    }

    /// Appends zeros up to a multiple of `align`, which is at most [`IO_ALIGN`].
    pub(in crate::file) fn pad(&mut self, align: usize) -> Result<()> {
        let misalignment = (self.offset() % align as u64) as usize;
        if misalignment == 0 {
            return Ok(());
        }
        self.append(&[0; IO_ALIGN][..align - misalignment])
    }

    /// Submits the current buffer and replaces it with an empty one.
    fn submit_buffer(&mut self) -> Result<()> {
        if self.meter.as_ref().is_some_and(|meter| !meter.charge(self.buffer.len() as u64)) {
            self.first_error.get_or_insert(Error::NoSpace { path: self.file.path().to_owned() });
        }
        if let Some(error) = &self.first_error {
            return Err(error.clone());
        }
        // Allocate only while fewer than `depth` writes are in flight; otherwise reuse a buffer.
        // Buffered writes complete immediately, so two buffers are enough for them.
        let depth = if self.file.direct() { DEPTH } else { 1 };
        let recycled_buffer = if self.in_flight() < depth { None } else { self.wait()? };
        let next_buffer =
            recycled_buffer.unwrap_or_else(|| AlignedBuffer::with_capacity(BUFFER_BYTES));
        let offset = self.buffer_offset;
        let buffer = std::mem::replace(&mut self.buffer, next_buffer);
        self.buffer_offset += buffer.len() as u64;
        let file = Arc::clone(&self.file);
        let queue = self.queue.get_or_insert_with(|| self.disk.queue(DEPTH));
        queue.push(Request { token: offset, file, operation: Operation::Write, offset, buffer });
        queue.submit();
        Ok(())
    }

    fn in_flight(&self) -> usize {
        self.queue.as_ref().map_or(0, |queue| queue.in_flight())
    }

    /// Waits for one write and returns its buffer, emptied. Returns `None` if no write is in
    /// flight.
    fn wait(&mut self) -> Result<Option<AlignedBuffer>> {
        let Some(Completion { token, mut buffer, result }) =
            self.queue.as_mut().and_then(|queue| queue.wait())
        else {
            return Ok(None);
        };
        let write_result = match result {
            Ok(bytes) if bytes == buffer.len() && !self.file.direct() => {
                self.file.start_writeback(token, bytes as u64)
            }
            Ok(bytes) if bytes == buffer.len() => Ok(()),
            Ok(bytes) => Err(io::Error::new(
                io::ErrorKind::WriteZero,
                format!("short write: {bytes} of {} bytes written", buffer.len()),
            )),
            Err(error) => Err(error),
        };
        if let Err(error) = write_result
            && !planted(Bug::TableWriteErrorSwallowed)
        {
            let error = Error::io("write", self.file.path(), error);
            self.first_error = Some(error.clone());
            return Err(error);
        }
        buffer.set_length(0);
        Ok(Some(buffer))
    }

    /// Writes the remaining bytes, truncates the padding and syncs the file.
    pub(in crate::file) fn finish(mut self) -> Result<()> {
        let size = self.offset();
        // Pad in every mode: direct I/O requires it, and a backend that fell back to buffered I/O
        // accepts it.
        self.pad(IO_ALIGN)?;
        if !self.buffer.is_empty() {
            self.submit_buffer()?;
        }
        while self.wait()?.is_some() {}
        let path = self.file.path();
        self.file.set_size(size).context("truncate", path)?;
        let is_blob_file = || path.extension().is_some_and(|extension| extension == "blob");
        if planted(Bug::TableSyncSkipped) || planted(Bug::BlobSyncSkipped) && is_blob_file() {
            return Ok(());
        }
        self.file.sync_data().context("sync", path)
    }
}
