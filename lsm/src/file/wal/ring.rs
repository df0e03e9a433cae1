//! The WAL ring buffer: holds the newest WAL bytes in a memory-mapped file, so that they survive a
//! process crash.
//!
//! The byte with LSN `n` is stored at `n % capacity`. The appender writes
//! `[appended, drained + capacity)`, and all other threads only read `[drained, appended)`. The two
//! ranges never overlap. Each side observes the other's progress through Acquire/Release pairs on
//! `appended` and `drained`.
//!
//! If the file cannot be mapped safely, the ring buffer is ordinary memory and each append is also
//! written to the file (the *mirror*). That costs one system call, but turns a full disk into an
//! error. If the file cannot be written either, every append must reach its segment before it
//! returns.

use super::log::{
    DURABLE_LSN_BYTES, DURABLE_LSN_OFFSET, FRAME_BYTES, Lsn, RingHeader, WAL_HEADER_BYTES,
    encode_durable_lsn,
};
use crate::base::error::{Error, Result};
use crate::base::sync::RangeAccess;
use crate::file::name;
use crate::io::{AlignedBuffer, Disk, File, OpenMode, SharedMap, write_full};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Up to this multiple of the bytes appended so far is made resident ahead of the appender.
const POPULATE_FACTOR: u64 = 4;

#[derive(Debug)]
enum Memory {
    /// A mapped file: the header block, followed by the data.
    Mapped(Box<dyn SharedMap>),
    /// Ordinary memory without a header block. Accessed only through `RingBuffer::data`.
    #[expect(dead_code, reason = "keeps the memory alive")]
    Plain(AlignedBuffer),
}

#[derive(Debug)]
pub(super) struct RingBuffer {
    memory: Memory,
    /// The ring buffer file, if it is updated by writes instead of a mapping.
    mirror: Option<Arc<dyn File>>,
    data: *mut u8,
    capacity: u64,
    epoch: u64,
    /// The bytes that have been made resident, counted from the first LSN.
    populated_bytes: AtomicU64,
    access: RangeAccess,
    durable_lsn_access: RangeAccess,
}

// SAFETY: the memory is owned by the ring buffer and never moves. Callers of the unsafe methods
// follow the access rules in the module documentation. Test:
// `concurrent_appends_are_all_recovered`.
unsafe impl Send for RingBuffer {}
// SAFETY: as above.
unsafe impl Sync for RingBuffer {}

impl RingBuffer {
    /// Maps the ring buffer file. Falls back to ordinary memory if that fails for any reason.
    pub(super) fn new(
        disk: &dyn Disk,
        directory: &Path,
        epoch: u64,
        capacity: usize,
    ) -> RingBuffer {
        assert!(
            capacity.is_multiple_of(FRAME_BYTES) && capacity > 0,
            "the capacity must be a positive multiple of the frame size"
        );
        let length = WAL_HEADER_BYTES + capacity;
        let path = directory.join(name::RING);
        let header = RingHeader { epoch, capacity: capacity as u64 }.encode();
        match disk.map_shared(&path, length) {
            Ok(map) if map.length() >= length => {
                // SAFETY: the mapping has at least `length` bytes and is not shared yet.
                let data = unsafe {
                    map.pointer().copy_from_nonoverlapping(header.as_ptr(), header.len());
                    map.pointer().add(WAL_HEADER_BYTES)
                };
                RingBuffer::with_memory(Memory::Mapped(map), data, None, epoch, capacity)
            }
            // Without a mirror, appends are written to the segments, which report any persistent
            // error.
            _ => RingBuffer::with_mirror(
                open_mirror(disk, &path, &header, length as u64).ok(),
                epoch,
                capacity,
            ),
        }
    }

    /// Returns a ring buffer in ordinary memory. The file `mirror` must have its header.
    pub(super) fn with_mirror(
        mirror: Option<Arc<dyn File>>,
        epoch: u64,
        capacity: usize,
    ) -> RingBuffer {
        let mut buffer = AlignedBuffer::zeroed(capacity);
        let data = buffer.as_mut_ptr();
        RingBuffer::with_memory(Memory::Plain(buffer), data, mirror, epoch, capacity)
    }

    fn with_memory(
        memory: Memory,
        data: *mut u8,
        mirror: Option<Arc<dyn File>>,
        epoch: u64,
        capacity: usize,
    ) -> RingBuffer {
        let (access, durable_lsn_access) = (RangeAccess::default(), RangeAccess::default());
        RingBuffer {
            memory,
            mirror,
            data,
            capacity: capacity as u64,
            epoch,
            populated_bytes: AtomicU64::new(0),
            access,
            durable_lsn_access,
        }
    }

    /// Writes the bytes of `range` to the ring buffer file. Returns false if there is no mirror.
    ///
    /// # Safety
    /// The caller must be the appender, and the range must be within the last `capacity` bytes
    /// appended.
    pub(super) unsafe fn write_mirror(&self, range: std::ops::Range<Lsn>) -> Result<bool> {
        let Some(file) = &self.mirror else { return Ok(false) };
        let mut lsn = range.start;
        while lsn < range.end {
            let offset = lsn % self.capacity;
            let length = (range.end - lsn).min(self.capacity - offset);
            // SAFETY: the slice is within the buffer, and the caller is the only thread that writes
            // to it.
            let bytes = unsafe {
                std::slice::from_raw_parts(self.data.add(offset as usize), length as usize)
            };
            write_full(&**file, WAL_HEADER_BYTES as u64 + offset, bytes, false)
                .map_err(|error| Error::io("write", file.path(), error))?;
            lsn += length;
        }
        Ok(true)
    }

    pub(super) fn mirror(&self) -> Option<&dyn File> {
        self.mirror.as_deref()
    }

    /// Makes pages ahead of the appender resident, which spares it their page faults. `appended` is
    /// everything appended so far. The resident part grows with it, so a WAL that is hardly written
    /// costs hardly any memory.
    pub(super) fn populate_ahead(&self, appended: std::ops::Range<Lsn>) {
        let Memory::Mapped(map) = &self.memory else { return };
        let target_bytes = (appended.end - appended.start).saturating_mul(POPULATE_FACTOR);
        let target_bytes = target_bytes.min(self.capacity);
        let mut bytes = self.populated_bytes.fetch_max(target_bytes, Ordering::Relaxed);
        while bytes < target_bytes {
            let offset = (appended.start + bytes) % self.capacity;
            let length = (target_bytes - bytes).min(self.capacity - offset);
            let start = WAL_HEADER_BYTES + offset as usize;
            map.populate(start..start + length as usize);
            bytes += length;
        }
    }

    pub(super) fn capacity(&self) -> u64 {
        self.capacity
    }

    /// Returns true if the buffer is mapped, so that its contents survive a process crash.
    pub(super) fn is_mapped(&self) -> bool {
        matches!(self.memory, Memory::Mapped(_))
    }

    /// Returns the bytes of `[lsn, lsn + length)`, which must be within one frame.
    ///
    /// # Safety
    /// The caller must be the appender, the range must be within `[appended, drained + capacity)`,
    /// and no other slice of it may be alive.
    #[inline]
    #[expect(clippy::mut_from_ref, reason = "ranges are disjoint; see the module documentation")]
    pub(super) unsafe fn bytes_mut(&self, lsn: Lsn, length: usize) -> &mut [u8] {
        let offset = (lsn % self.capacity) as usize;
        debug_assert!(offset + length <= self.capacity as usize, "a frame never wraps around");
        self.access.write(offset as u64, length);
        // SAFETY: the slice is within the buffer, as asserted, and exclusive by this method's
        // contract.
        unsafe { std::slice::from_raw_parts_mut(self.data.add(offset), length) }
    }

    /// Returns the bytes of `[lsn, lsn + length)`, or `None` if they wrap around.
    ///
    /// # Safety
    /// As for [`copy_out`](Self::copy_out), for as long as the slice is alive.
    pub(super) unsafe fn contiguous(&self, lsn: Lsn, length: usize) -> Option<&[u8]> {
        let offset = lsn % self.capacity;
        (offset + length as u64 <= self.capacity).then(|| {
            self.access.read(offset, length);
            // SAFETY: the slice is within the buffer. Published bytes are not overwritten until
            // `drained` passes them.
            unsafe { std::slice::from_raw_parts(self.data.add(offset as usize), length) }
        })
    }

    /// Copies `[lsn, lsn + out.len())` into `out`.
    ///
    /// # Safety
    /// The range must be within `[drained, appended)`. The caller must hold the writer lock, so
    /// that `drained` cannot advance.
    pub(super) unsafe fn copy_out(&self, lsn: Lsn, out: &mut [u8]) {
        let offset = (lsn % self.capacity) as usize;
        let head_bytes = out.len().min(self.capacity as usize - offset);
        let (head, tail) = out.split_at_mut(head_bytes);
        assert!(tail.len() <= offset, "the range exceeds the capacity of the ring buffer");
        self.access.read(offset as u64, head.len());
        self.access.read(0, tail.len());
        // SAFETY: both parts are within the buffer. Published bytes are not overwritten until
        // `drained` passes them.
        unsafe {
            head.as_mut_ptr().copy_from_nonoverlapping(self.data.add(offset), head.len());
            tail.as_mut_ptr().copy_from_nonoverlapping(self.data, tail.len());
        }
    }

    /// Records in the header block that everything below `durable` is on stable storage.
    ///
    /// # Safety
    /// The caller must hold the writer lock.
    pub(super) unsafe fn store_durable_lsn(&self, durable: Lsn) {
        if let Memory::Mapped(map) = &self.memory {
            let bytes = encode_durable_lsn(self.epoch, durable);
            self.durable_lsn_access.write(0, DURABLE_LSN_BYTES);
            const { assert!(DURABLE_LSN_OFFSET + DURABLE_LSN_BYTES <= WAL_HEADER_BYTES) };
            // SAFETY: the range is within the header block, which no other code accesses after
            // `new`.
            unsafe {
                let destination = map.pointer().add(DURABLE_LSN_OFFSET);
                destination.copy_from_nonoverlapping(bytes.as_ptr(), bytes.len());
            }
        } else if let Some(file) = &self.mirror {
            // Errors can be ignored: the value only helps to distinguish corruption from a torn
            // tail, and the next sync mark repeats it.
            let bytes = encode_durable_lsn(self.epoch, durable);
            let _best_effort = write_full(&**file, DURABLE_LSN_OFFSET as u64, &bytes, false);
        }
    }
}

/// Opens the ring buffer file for ordinary writes, extends it to at least `length` bytes and writes
/// a new header.
fn open_mirror(
    disk: &dyn Disk,
    path: &Path,
    header: &[u8],
    length: u64,
) -> std::io::Result<Arc<dyn File>> {
    let file = disk.open(path, OpenMode { exclusive: false, ..OpenMode::CREATE })?;
    if file.size()? < length {
        file.set_size(length)?;
        // Otherwise the file is sparse, and its writes need free space.
        let _best_effort = file.reserve(length);
    }
    write_full(&*file, 0, header, false)?;
    Ok(file)
}
