//! Reads from files that may have unreadable sectors.

use crate::base::limits::IO_ALIGN;
use crate::io::{AlignedBuffer, Disk, File, OpenMode, Queue, forward_path_calls, read_at};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::{fmt, io};

/// Returns the bytes of `range`, with zeros for those that cannot be read.
pub fn read_sectors(file: &dyn File, range: Range<u64>) -> Vec<u8> {
    let start = range.start - range.start % IO_ALIGN as u64;
    let length = (range.end - start) as usize;
    let mut buffer = AlignedBuffer::zeroed(length.next_multiple_of(IO_ALIGN));
    if read_at(file, start, &mut buffer).is_err() {
        for (offset, sector) in (start..).step_by(IO_ALIGN).zip(buffer.chunks_mut(IO_ALIGN)) {
            if read_at(file, offset, sector).is_err() {
                sector.fill(0);
            }
        }
    }
    buffer[(range.start - start) as usize..length].to_vec()
}

/// A replacement for [`File::read_at`].
type Read = dyn Fn(&dyn File, u64, &mut [u8]) -> io::Result<usize> + Send + Sync;

/// A disk that intercepts the reads from files that are open only for reading.
pub struct ReadInterceptor {
    inner: Arc<dyn Disk>,
    read: Arc<Read>,
}

impl ReadInterceptor {
    /// Wraps `inner`. `read` receives the file of `inner` and the arguments of [`File::read_at`].
    pub fn wrap(
        inner: Arc<dyn Disk>,
        read: impl Fn(&dyn File, u64, &mut [u8]) -> io::Result<usize> + Send + Sync + 'static,
    ) -> Arc<dyn Disk> {
        Arc::new(ReadInterceptor { inner, read: Arc::new(read) })
    }
}

impl fmt::Debug for ReadInterceptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

impl Disk for ReadInterceptor {
    forward_path_calls!(inner);

    fn name(&self) -> &'static str {
        self.inner.name()
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let inner = self.inner.open(path, mode)?;
        let read = Arc::clone(&self.read);
        Ok(if mode.write { inner } else { Arc::new(InterceptedFile { inner, read }) })
    }

    fn queue(&self, depth: usize) -> Box<dyn Queue> {
        self.inner.queue(depth)
    }
}

struct InterceptedFile {
    inner: Arc<dyn File>,
    read: Arc<Read>,
}

impl fmt::Debug for InterceptedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

impl File for InterceptedFile {
    fn path(&self) -> &Path {
        self.inner.path()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        (self.read)(&*self.inner, offset, buffer)
    }

    fn write_at(&self, offset: u64, bytes: &[u8], durable: bool) -> io::Result<usize> {
        self.inner.write_at(offset, bytes, durable)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.inner.sync_data()
    }

    fn size(&self) -> io::Result<u64> {
        self.inner.size()
    }

    fn identity(&self) -> Option<(u64, u64)> {
        self.inner.identity()
    }

    fn set_size(&self, size: u64) -> io::Result<()> {
        self.inner.set_size(size)
    }

    fn direct(&self) -> bool {
        self.inner.direct()
    }

    /// A queue would bypass the interception if it had the descriptor.
    fn descriptor(&self) -> Option<std::os::fd::RawFd> {
        None
    }
}
