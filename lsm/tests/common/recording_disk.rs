//! A wrapper around the simulated disk that records reads, I/O queues and page cache advice, so
//! that tests can assert on I/O patterns.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use treering_lsm::io::sim::SimDisk;
use treering_lsm::io::{Advice, Completion, Disk, File, Lock, OpenMode, Queue, Request, SharedMap};

/// The I/O recorded since the last call of `RecordingDisk::take_trace`.
#[derive(Debug, Default)]
pub struct IoTrace {
    /// The size in bytes of each read, including reads submitted through a queue.
    pub reads: Vec<usize>,
    /// The number of requests pushed to each queue.
    pub queues: Vec<usize>,
    /// The page cache advice given, in order.
    pub advice: Vec<Advice>,
}

impl IoTrace {
    /// Returns the number of round trips to the disk, counting each queue as one.
    pub fn round_trips(&self) -> usize {
        self.reads.len() - self.queues.iter().sum::<usize>() + self.queues.len()
    }

    /// Returns the total number of bytes read.
    pub fn bytes_read(&self) -> usize {
        self.reads.iter().sum()
    }
}

/// A simulated disk that records its I/O in an `IoTrace`.
#[derive(Clone, Debug)]
pub struct RecordingDisk {
    pub inner: SimDisk,
    trace: Arc<Mutex<IoTrace>>,
}

impl RecordingDisk {
    pub fn new(seed: u64) -> RecordingDisk {
        RecordingDisk { inner: SimDisk::new(seed), trace: Arc::default() }
    }

    /// Returns the recorded I/O and starts a new trace.
    pub fn take_trace(&self) -> IoTrace {
        std::mem::take(&mut *self.trace.lock().unwrap())
    }
}

#[derive(Debug)]
struct RecordingFile {
    inner: Arc<dyn File>,
    trace: Arc<Mutex<IoTrace>>,
}

#[derive(Debug)]
struct RecordingQueue {
    inner: Box<dyn Queue>,
    trace: Arc<Mutex<IoTrace>>,
    queue_index: usize,
}

impl Disk for RecordingDisk {
    fn name(&self) -> &'static str {
        "watched"
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        self.inner.create_directory(path)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.inner.hard_link(from, to)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        self.inner.list(path)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let inner = self.inner.open(path, mode)?;
        Ok(Arc::new(RecordingFile { inner, trace: Arc::clone(&self.trace) }))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.inner.remove(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.inner.rename(from, to)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.inner.sync_directory(path)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Lock>> {
        self.inner.lock(path)
    }
    fn lock_shared(&self, path: &Path) -> io::Result<Box<dyn Lock>> {
        self.inner.lock_shared(path)
    }

    fn map_shared(&self, path: &Path, length: usize) -> io::Result<Box<dyn SharedMap>> {
        self.inner.map_shared(path, length)
    }

    fn queue(&self, depth: usize) -> Box<dyn Queue> {
        let mut trace = self.trace.lock().unwrap();
        trace.queues.push(0);
        let queue_index = trace.queues.len() - 1;
        let trace = Arc::clone(&self.trace);
        Box::new(RecordingQueue { inner: self.inner.queue(depth), trace, queue_index })
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        self.inner.free_bytes(path)
    }
}

impl File for RecordingFile {
    fn path(&self) -> &Path {
        self.inner.path()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        self.trace.lock().unwrap().reads.push(buffer.len());
        self.inner.read_at(offset, buffer)
    }

    fn write_at(&self, offset: u64, bytes: &[u8], durable: bool) -> io::Result<usize> {
        self.inner.write_at(offset, bytes, durable)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.inner.sync_data()
    }

    fn advise(&self, _offset: u64, _length: u64, advice: Advice) {
        self.trace.lock().unwrap().advice.push(advice);
    }

    fn size(&self) -> io::Result<u64> {
        self.inner.size()
    }

    fn set_size(&self, size: u64) -> io::Result<()> {
        self.inner.set_size(size)
    }

    fn direct(&self) -> bool {
        self.inner.direct()
    }

    fn descriptor(&self) -> Option<std::os::fd::RawFd> {
        self.inner.descriptor()
    }
}

impl Queue for RecordingQueue {
    fn push(&mut self, request: Request) {
        // This assumes that `take_trace` was not called since the queue was created. Only the
        // queues of background jobs live that long, and these tests run none across such a call.
        self.trace.lock().unwrap().queues[self.queue_index] += 1;
        self.inner.push(request);
    }

    fn submit(&mut self) {
        self.inner.submit();
    }

    fn wait(&mut self) -> Option<Completion> {
        self.inner.wait()
    }

    fn in_flight(&self) -> usize {
        self.inner.in_flight()
    }
}
