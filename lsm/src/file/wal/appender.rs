//! The append path of the WAL: splits records into fragments and copies them into the ring buffer.

use super::log::{
    FRAGMENT_HEADER_BYTES, FragmentKind, Lsn, RECORD_BYTES_MAX, SYNC_MARK_BYTES, TIME_MARK_FLAG,
    TIME_MARK_SPAN_MILLIS, encode_record_header, frame_remaining, framed_bytes_max,
    write_fragment_header,
};
use super::{Wal, WalOptions};
use crate::base::error::{Error, Result};
use crate::base::limits::IO_ALIGN;
use crate::base::sync::atomic::Ordering;
use std::ops::Range;

/// Size of a sync mark or a time mark.
const MARK_BYTES: usize = FRAGMENT_HEADER_BYTES + SYNC_MARK_BYTES;

/// Appends leave a quarter of the ring buffer free, up to this size, for a resumed WAL.
const RESERVE_BYTES_MAX: u64 = 256 << 10;

/// Returns the number of undrained bytes that a ring buffer of `capacity` accepts.
fn usable_bytes(capacity: u64) -> u64 {
    capacity - (capacity / 4).min(RESERVE_BYTES_MAX)
}

/// State of the append path, protected by the appender lock.
#[derive(Debug)]
pub(super) struct Appender {
    /// LSN of the next byte to append.
    lsn: Lsn,
    /// The ring buffer is known to have room up to this LSN. A cached lower bound, since `drained`
    /// keeps advancing.
    limit: Lsn,
    /// End LSN of the newest segment.
    segment_end: Lsn,
    /// The durable LSN recorded by the last sync mark.
    marked_lsn: Lsn,
    /// If the ring buffer is not mapped: everything below this LSN has been written to a file.
    written_lsn: Lsn,
    /// The times that the last time mark covers.
    marked_millis: Range<u64>,
}

/// Reads the slices of a record as one contiguous byte sequence.
struct RecordParts<'a> {
    part: &'a [u8],
    rest: std::slice::Iter<'a, &'a [u8]>,
}

impl RecordParts<'_> {
    #[inline]
    fn copy_to(&mut self, mut out: &mut [u8]) {
        while !out.is_empty() {
            let count = self.part.len().min(out.len());
            let (destination, remainder) = out.split_at_mut(count);
            destination.copy_from_slice(&self.part[..count]);
            self.part = &self.part[count..];
            out = remainder;
            if self.part.is_empty() {
                match self.rest.next() {
                    Some(part) => self.part = part,
                    None => break,
                }
            }
        }
    }
}

impl Appender {
    pub(super) fn new(lsn: Lsn, options: &WalOptions) -> Appender {
        let appender = Appender::with_limit(lsn, lsn + usable_bytes(options.ring_bytes));
        Appender { segment_end: lsn + options.segment_bytes, ..appender }
    }

    /// Returns an appender that starts no segment.
    pub(super) fn with_limit(lsn: Lsn, limit: Lsn) -> Appender {
        Appender {
            lsn,
            limit,
            segment_end: Lsn::MAX,
            marked_lsn: lsn,
            written_lsn: lsn,
            marked_millis: 0..0,
        }
    }
}

impl Wal {
    /// Appends a record of `count` operations, the first of which has sequence number `sequence`.
    /// The encoded batch is the concatenation of `parts`. Returns the record's end LSN, to pass to
    /// [`sync`](Wal::sync). The caller must hold the commit lock.
    ///
    /// # Errors
    /// [`Error::BatchTooLarge`], [`Error::NoSpace`] (the record is discarded), or the error that
    /// poisoned the WAL.
    ///
    /// # Durability
    /// The record survives a process crash. It survives power loss only after a sync.
    pub fn append(&self, sequence: u64, count: u32, parts: &[&[u8]]) -> Result<Lsn> {
        let header = encode_record_header(sequence, count);
        let length = header.len() + parts.iter().map(|part| part.len()).sum::<usize>();
        if length > RECORD_BYTES_MAX {
            let (length, max) = (length - header.len(), RECORD_BYTES_MAX - header.len());
            return Err(Error::BatchTooLarge { length, max });
        }
        let mut appender = self.appender.lock();
        let appender = &mut *appender;
        self.check_usable()?;
        let needed_bytes = framed_bytes_max(length) as u64;
        let is_reserved = needed_bytes <= self.ring.capacity() / 2;
        if is_reserved {
            self.make_room(appender, needed_bytes)?;
        }
        self.append_sync_mark(appender, is_reserved)?;
        let record_parts = RecordParts { part: &header, rest: parts.iter() };
        let result = self.put_record(appender, length, record_parts, is_reserved);
        self.publish(appender);
        result?;
        if !self.ring.is_mapped()
            && let Err(error) = self.write_unmapped(appender)
        {
            if error.is_retry_safe() {
                self.put_fragment(appender, FragmentKind::Cancel, 0, |_| {});
                self.publish(appender);
            }
            return Err(error);
        }
        Ok(appender.lsn)
    }

    /// Returns the number of bytes that can be appended without a drain.
    pub(crate) fn room_bytes(&self) -> u64 {
        let appender = self.appender.lock();
        appender.limit.saturating_sub(appender.lsn)
    }

    /// Records that the next record is written at `millis`, unless the last time mark covers that
    /// time. The caller must hold the commit lock.
    ///
    /// # Errors
    /// Same as [`rotate`](Wal::rotate).
    pub fn mark_time(&self, millis: u64) -> Result<()> {
        let mut appender = self.appender.lock();
        let appender = &mut *appender;
        if appender.marked_millis.contains(&millis) {
            return Ok(());
        }
        self.check_usable()?;
        self.make_room(appender, 2 * MARK_BYTES as u64)?;
        let remaining_bytes = frame_remaining(appender.lsn);
        if (FRAGMENT_HEADER_BYTES..MARK_BYTES).contains(&remaining_bytes) {
            // This is too long to be padding. The next record discards an unfinished one.
            let length = remaining_bytes - FRAGMENT_HEADER_BYTES;
            self.put_fragment(appender, FragmentKind::First, length, |payload| payload.fill(0));
        }
        self.put_fragment(appender, FragmentKind::SyncMark, SYNC_MARK_BYTES, |payload| {
            payload.copy_from_slice(&(millis | TIME_MARK_FLAG).to_le_bytes());
        });
        appender.marked_millis = millis..millis.saturating_add(TIME_MARK_SPAN_MILLIS);
        Ok(())
    }

    /// Writes the appended bytes to a file, so that they survive a process crash although the ring
    /// buffer is not mapped.
    pub(super) fn write_unmapped(&self, appender: &mut Appender) -> Result<()> {
        let drained = if self.is_resumed { 0 } else { self.drained.0.load(Ordering::Acquire) };
        let from = appender.written_lsn.max(drained);
        // SAFETY: we hold the appender lock, and never append beyond `drained + capacity`.
        let mirrored = unsafe { self.ring.write_mirror(from..appender.lsn) };
        if !mirrored.map_err(|error| self.handle_write_error(error))? {
            self.write_through(appender.lsn)?;
        }
        appender.written_lsn = appender.lsn;
        Ok(())
    }

    /// Ends the current segment. Later records start at the returned LSN, in a new segment. The
    /// caller must hold the commit lock.
    ///
    /// # Errors
    /// [`Error::NoSpace`] if the ring buffer is full and cannot be drained, or the error that
    /// poisoned the WAL.
    pub fn rotate(&self) -> Result<Lsn> {
        let mut appender = self.appender.lock();
        let appender = &mut *appender;
        self.check_usable()?;
        // Recovery may start at the new segment, and then misses earlier time marks.
        appender.marked_millis = 0..0;
        if appender.lsn == self.layout.newest_base() {
            return Ok(appender.lsn);
        }
        self.make_room(appender, super::FRAME_BYTES as u64)?;
        let remaining_bytes = frame_remaining(appender.lsn);
        if (FRAGMENT_HEADER_BYTES..super::FRAME_BYTES).contains(&remaining_bytes) {
            self.put_fragment(appender, FragmentKind::Seal, 0, |_| {});
        }
        self.pad_frame(appender);
        appender.segment_end = self.layout.start_segment(appender.lsn);
        self.publish(appender);
        Ok(appender.lsn)
    }

    /// Appends a sync mark if the durable LSN has advanced. If the frame has no room for it, the
    /// next append tries again.
    fn append_sync_mark(&self, appender: &mut Appender, has_room: bool) -> Result<()> {
        let durable = self.durable.load(Ordering::Relaxed);
        if durable <= appender.marked_lsn {
            return Ok(());
        }
        if !has_room {
            self.make_room(appender, (MARK_BYTES + FRAGMENT_HEADER_BYTES) as u64)?;
        }
        if frame_remaining(appender.lsn) < FRAGMENT_HEADER_BYTES {
            self.pad_frame(appender);
        }
        if frame_remaining(appender.lsn) >= MARK_BYTES {
            let encoded_lsn = durable.to_le_bytes();
            self.put_fragment(appender, FragmentKind::SyncMark, SYNC_MARK_BYTES, |payload| {
                payload.copy_from_slice(&encoded_lsn);
            });
            appender.marked_lsn = durable;
        }
        Ok(())
    }

    /// Copies a record into the ring buffer. If `is_reserved`, room for the whole record is already
    /// reserved. Otherwise room is made for each fragment, and an error leaves an incomplete record
    /// in the WAL.
    #[inline]
    fn put_record(
        &self,
        appender: &mut Appender,
        length: usize,
        mut record_parts: RecordParts<'_>,
        is_reserved: bool,
    ) -> Result<()> {
        let mut remaining_bytes = length;
        loop {
            if !is_reserved {
                // Allow for frame padding and a header twice: for this fragment, and for a Cancel
                // after it.
                let needed_bytes =
                    remaining_bytes.min(super::FRAME_BYTES) + 4 * FRAGMENT_HEADER_BYTES;
                self.make_room(appender, needed_bytes as u64)?;
            }
            if frame_remaining(appender.lsn) < FRAGMENT_HEADER_BYTES {
                self.pad_frame(appender);
            }
            let payload_bytes =
                remaining_bytes.min(frame_remaining(appender.lsn) - FRAGMENT_HEADER_BYTES);
            let kind = match (remaining_bytes == length, remaining_bytes == payload_bytes) {
                (true, true) => FragmentKind::Full,
                (true, false) => FragmentKind::First,
                (false, false) => FragmentKind::Middle,
                (false, true) => FragmentKind::Last,
            };
            self.put_fragment(appender, kind, payload_bytes, |payload| {
                record_parts.copy_to(payload)
            });
            remaining_bytes -= payload_bytes;
            if remaining_bytes == 0 {
                return Ok(());
            }
        }
    }

    /// Writes a fragment at the append position. The ring buffer and the frame must have room for
    /// it.
    #[inline]
    fn put_fragment(
        &self,
        appender: &mut Appender,
        kind: FragmentKind,
        length: usize,
        fill: impl FnOnce(&mut [u8]),
    ) {
        if frame_remaining(appender.lsn) < FRAGMENT_HEADER_BYTES {
            self.pad_frame(appender);
        }
        let fragment_bytes = FRAGMENT_HEADER_BYTES + length;
        self.enter_segment(appender);
        assert!(
            appender.lsn + fragment_bytes as u64 <= appender.limit,
            "the caller reserved room in the ring buffer"
        );
        // SAFETY: we hold the appender lock and stay below `limit`, which is at most
        // `drained + capacity`. Test: `random_workloads_survive_power_loss_and_kills`.
        let bytes = unsafe { self.ring.bytes_mut(appender.lsn, fragment_bytes) };
        fill(&mut bytes[FRAGMENT_HEADER_BYTES..]);
        write_fragment_header(self.start.epoch, appender.lsn, kind, bytes);
        appender.lsn += fragment_bytes as u64;
    }

    /// Fills the rest of the frame with zeros. Does nothing at a frame boundary.
    #[cold]
    fn pad_frame(&self, appender: &mut Appender) {
        let remaining_bytes = frame_remaining(appender.lsn);
        if remaining_bytes < super::FRAME_BYTES {
            assert!(
                appender.lsn + remaining_bytes as u64 <= appender.limit,
                "the caller reserved room in the ring buffer"
            );
            // SAFETY: as in `put_fragment`.
            unsafe { self.ring.bytes_mut(appender.lsn, remaining_bytes) }.fill(0);
            appender.lsn += remaining_bytes as u64;
        }
    }

    /// Starts the next segment if the current one is full.
    #[inline]
    fn enter_segment(&self, appender: &mut Appender) {
        if appender.lsn == appender.segment_end {
            appender.segment_end = self.layout.start_segment(appender.lsn);
        }
    }

    /// Makes the appended bytes visible to other threads.
    #[inline]
    fn publish(&self, appender: &Appender) {
        self.appended.0.store(appender.lsn, Ordering::Release);
    }

    /// Ensures that the ring buffer has room for `bytes` at the append position, draining it if
    /// necessary. `bytes` is at most half the capacity.
    #[inline]
    fn make_room(&self, appender: &mut Appender, bytes: u64) -> Result<()> {
        if appender.lsn + bytes <= appender.limit {
            return Ok(());
        }
        self.make_room_slow(appender, bytes)
    }

    #[cold]
    fn make_room_slow(&self, appender: &mut Appender, bytes: u64) -> Result<()> {
        let usable_bytes = usable_bytes(self.ring.capacity());
        debug_assert!(bytes + IO_ALIGN as u64 <= usable_bytes);
        self.publish(appender);
        if self.is_resumed {
            return Err(Error::NoSpace { path: self.directory.clone() });
        }
        let needed_lsn = appender.lsn + bytes;
        loop {
            appender.limit = self.drained.0.load(Ordering::Acquire) + usable_bytes;
            if needed_lsn <= appender.limit {
                return Ok(());
            }
            self.drain_chunk(needed_lsn - usable_bytes)?;
        }
    }
}
