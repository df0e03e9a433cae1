//! Replays the WAL after a process crash or power loss.
//!
//! Recovery looks for each fragment in the segment that covers its LSN, in the ring buffer, and in
//! a combination of both, because the blocks drained before a crash can end in the middle of a
//! fragment. After power loss, each page of the ring buffer can be current, stale or missing.
//! Checksums cover the epoch and LSN, so a fragment that validates is correct wherever it is found.
//! The WAL is the chain of fragments from the start up to the first LSN at which nothing validates.
//!
//! That LSN is a torn tail if it is at or above the *durable LSN*, and corruption otherwise. The
//! durable LSN is the largest one recorded in any sync mark, in the ring buffer's header, or in the
//! manifest. Sync marks past the end of the chain count too. They are searched for at every byte
//! offset, because the fragments before them may be lost.
//!
//! Records that recovery misses are lost permanently, because the next epoch supersedes this one.
//! So all files are reread before an LSN is accepted as the end. This keeps a transient read error
//! from truncating an unsynced WAL.
//!
//! Guarantees:
//! 1. Recovery changes nothing on disk, so it is repeatable.
//! 2. Memory use is bounded by the ring buffer, a window of [`WINDOW_BYTES`], and the longest
//!    record whose fragments validated.
//! 3. Corrupt bytes cause an error or end the WAL. They never cause a panic.

mod resume;
pub(super) mod tail;
pub mod walk;

use super::WalStart;
use super::log::{
    Assembler, FRAGMENT_HEADER_BYTES, FRAME_BYTES, Fragment, FragmentKind, HeaderError, Lsn,
    Record, RingHeader, SegmentHeader, WAL_HEADER_BYTES, decode_durable_lsn, decode_fragment,
    find_durable_lsn, frame_ceil, frame_remaining,
};
use crate::base::error::{Error, IoContext, Result};
use crate::base::limits::IO_ALIGN;
use crate::base::planted::{Bug, planted};
use crate::file::name::{self, FileKind};
use crate::format::edit::TimeMark;
use crate::io::{AlignedBuffer, Disk, File, OpenMode, read_at};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Size of each segment read.
const WINDOW_BYTES: usize = 1 << 20;
/// A ring buffer file whose header claims a larger capacity is ignored.
const RING_BYTES_MAX: u64 = 1 << 31;
/// Maximum number of ring buffer laps to try when searching for sync marks past the end of the
/// chain.
const LAPS_MAX: u64 = 1 << 12;

const FRAME: u64 = FRAME_BYTES as u64;

/// Callback that receives each recovered record: sequence number, operation count and encoded
/// batch.
pub type Apply<'a> = dyn FnMut(u64, u32, &[u8]) -> Result<()> + 'a;

/// The result of [`recover`].
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Recovered {
    /// End LSN of the last complete record.
    pub end_lsn: Lsn,
    /// End LSN of the last fragment, which may belong to an incomplete record.
    pub(crate) chain_end: Lsn,
    /// Upper bound on the LSNs of this WAL. The next WAL must start here or later.
    pub max_lsn: Lsn,
    /// Slot numbers of all segment files. They can be reused once the manifest no longer needs
    /// them.
    pub slots: Vec<u64>,
    /// Number of records passed to `apply`.
    pub records: u64,
    /// Total size of their batches.
    pub bytes: u64,
    /// Whether data that was not known to be durable was discarded: an incomplete record, or valid
    /// fragments past the end.
    pub torn_tail: bool,
    /// The time of each time mark, with the last sequence number that precedes the next one.
    pub time_marks: Vec<TimeMark>,
}

/// Reads the WAL from `start` and passes each record, in order, to `apply`.
///
/// `durable_lsn` is the durable LSN recorded outside the WAL, or 0 if there is none. A WAL that
/// ends before it is corrupt. Without it, a WAL whose files are all missing would look empty.
///
/// # Errors
/// - [`Error::Corruption`] if durable data is missing or corrupt, in which case some records may
///   already have been applied, or if a WAL file has a later epoch than `start`.
/// - [`Error::NewerFormat`], [`Error::Io`], or any error from `apply`.
pub fn recover(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    start: WalStart,
    durable_lsn: Lsn,
    apply: &mut Apply<'_>,
) -> Result<Recovered> {
    let mut reader = FragmentReader::open(&**disk, directory, start.epoch, OpenMode::READ_DIRECT)?;
    let mut lsn = frame_ceil(start.lsn);
    let mut recovered =
        Recovered { end_lsn: lsn, slots: reader.slots.clone(), ..Default::default() };
    let mut durable_lsn = durable_lsn.max(reader.durable_lsn);
    let mut assembler = Assembler::default();
    // A segment starts at the start of the WAL and after each Seal.
    let mut starts_segment = true;
    let mut reread_lsn = None;
    loop {
        if frame_remaining(lsn) < FRAGMENT_HEADER_BYTES {
            lsn = frame_ceil(lsn);
        }
        let location = match reader.find(lsn)? {
            Some(location) => location,
            None if reread_lsn == Some(lsn) => break,
            None => {
                reread_lsn = Some(lsn);
                drop(reader);
                // Reread through the page cache, which may still hold pages whose writeback failed.
                reader = FragmentReader::open(&**disk, directory, start.epoch, OpenMode::READ)?;
                durable_lsn = durable_lsn.max(reader.durable_lsn);
                continue;
            }
        };
        let fragment = reader.fragment(&location);
        durable_lsn = durable_lsn.max(fragment.durable_lsn().unwrap_or(0));
        let next_kind = Some(fragment.kind);
        let corrupt = |detail| reader.file_position(lsn, false).corruption(detail);
        apply_record(assembler.take_record(next_kind).map_err(corrupt)?, &mut recovered, apply)?;
        assembler.push(fragment).map_err(corrupt)?;
        let time_mark = fragment.time_millis().map(|millis| TimeMark { millis, sequence: 0 });
        recovered.time_marks.extend(time_mark);
        lsn += fragment.total_bytes() as u64;
        starts_segment = fragment.kind == FragmentKind::Seal;
        if starts_segment {
            lsn = frame_ceil(lsn);
        }
        if !assembler.has_partial_record() {
            recovered.end_lsn = lsn;
        }
    }
    let position = reader.file_position(lsn, starts_segment);
    let last_record = assembler.take_record(None).map_err(|detail| position.corruption(detail))?;
    apply_record(last_record, &mut recovered, apply)?;

    recovered.chain_end = lsn;
    recovered.max_lsn = reader.lsn_upper_bound(lsn.max(durable_lsn));
    let tail = reader.search_past_end(lsn, recovered.max_lsn)?;
    durable_lsn = durable_lsn.max(tail.durable_lsn);
    if durable_lsn > lsn && !planted(Bug::DurableLsnIgnored) {
        let detail = format!(
            "the WAL ends at LSN {lsn}, but everything below LSN {durable_lsn} was acknowledged as \
             durable"
        );
        return Err(position.corruption(detail));
    }
    recovered.torn_tail = assembler.has_partial_record() || tail.has_fragments;
    Ok(recovered)
}

fn apply_record(
    record: Option<Record<'_>>,
    recovered: &mut Recovered,
    apply: &mut Apply<'_>,
) -> Result<()> {
    if let Some(Record { sequence, count, batch }) = record {
        recovered.records += 1;
        recovered.bytes += batch.len() as u64;
        apply(sequence, count, batch)?;
        if let Some(mark) = recovered.time_marks.last_mut() {
            mark.sequence = sequence.saturating_add(u64::from(count)).saturating_sub(1);
        }
    }
    Ok(())
}

/// A file and offset, for error reports.
struct FilePosition {
    path: PathBuf,
    offset: u64,
}

impl FilePosition {
    fn corruption(&self, detail: impl Into<String>) -> Error {
        Error::corruption(&self.path, self.offset, detail)
    }
}

/// The result of searching past the end of the chain: the largest durable LSN, and whether any
/// valid fragment exists.
struct TailScan {
    durable_lsn: Lsn,
    has_fragments: bool,
}

/// Identifies one copy of a frame.
#[derive(Clone, Copy, Debug)]
enum FrameCopy {
    Segment,
    Ring,
    /// The first blocks come from the segment, and the rest from the ring buffer.
    Mixed,
}

/// The location of a valid fragment.
struct FragmentLocation {
    copy: FrameCopy,
    frame: Lsn,
    kind: FragmentKind,
    /// Range of the payload within the frame.
    payload: Range<usize>,
}

struct Segment {
    header: SegmentHeader,
    file: Arc<dyn File>,
}

impl Segment {
    fn end(&self) -> Lsn {
        self.header.base + self.header.capacity
    }
}

/// Reads fragments from all files that can hold WAL data: the segments and the ring buffer.
struct FragmentReader {
    epoch: u64,
    directory: PathBuf,
    slots: Vec<u64>,
    /// Segments of this epoch, sorted by base LSN.
    segments: Vec<Segment>,
    /// A non-empty segment file with an invalid header.
    unreadable_path: Option<PathBuf>,
    /// The segment files without a valid header, by slot.
    headerless: Vec<(u64, Arc<dyn File>)>,
    /// Contents of the ring buffer. Empty if it is missing or belongs to another epoch.
    ring: Vec<u8>,
    /// Durable LSN from the ring buffer's header, or 0.
    durable_lsn: Lsn,
    /// Read buffer for segments. `window_start` holds the segment's index and the LSN of the first
    /// byte.
    window: AlignedBuffer,
    window_start: Option<(usize, Lsn)>,
    /// A frame assembled from the segment and the ring buffer.
    mixed_frame: Vec<u8>,
}

impl FragmentReader {
    fn open(
        disk: &dyn Disk,
        directory: &Path,
        epoch: u64,
        mode: OpenMode,
    ) -> Result<FragmentReader> {
        let names = disk.list(directory).context("list", directory)?;
        let mut reader = FragmentReader {
            epoch,
            directory: directory.to_owned(),
            slots: Vec::new(),
            segments: Vec::new(),
            unreadable_path: None,
            headerless: Vec::new(),
            ring: Vec::new(),
            durable_lsn: 0,
            window: AlignedBuffer::zeroed(0),
            window_start: None,
            mixed_frame: Vec::new(),
        };
        for kind in names.iter().filter_map(|text| name::parse(text)) {
            match kind {
                FileKind::Wal(slot) => reader.open_segment(disk, slot, mode)?,
                FileKind::Ring => reader.open_ring(disk)?,
                _ => {}
            }
        }
        reader.order_segments();
        Ok(reader)
    }

    /// Sorts the segments, and allocates the window for them.
    fn order_segments(&mut self) {
        tiny_sort::stable::sort_by_key(&mut self.segments, |segment| segment.header.base);
        if let Some(capacity_max) =
            self.segments.iter().map(|segment| segment.header.capacity).max()
        {
            self.window = AlignedBuffer::zeroed(capacity_max.min(WINDOW_BYTES as u64) as usize);
        }
    }

    fn open_segment(&mut self, disk: &dyn Disk, slot: u64, mode: OpenMode) -> Result<()> {
        self.slots.push(slot);
        let path = name::wal(&self.directory, slot);
        let file = disk.open(&path, mode).context("open", &path)?;
        let mut block = AlignedBuffer::zeroed(WAL_HEADER_BYTES);
        let bytes_read = read_at(&*file, 0, &mut block)?;
        match SegmentHeader::decode(slot, &block[..bytes_read]) {
            Ok(header) if header.epoch > self.epoch => {
                return Err(self.future_epoch_error(&path, header.epoch));
            }
            Ok(header) if header.epoch == self.epoch => {
                self.segments.push(Segment { header, file });
            }
            Err(HeaderError::NewerFormat(version)) => {
                return Err(Error::newer_format(&path, version));
            }
            Err(HeaderError::Invalid) => {
                self.headerless.push((slot, file));
                if !is_zero(&block) {
                    self.unreadable_path = Some(path);
                }
            }
            Ok(_) => {}
        }
        Ok(())
    }

    fn open_ring(&mut self, disk: &dyn Disk) -> Result<()> {
        let path = self.directory.join(name::RING);
        let read_error = |error| Error::io("read", &path, error);
        // Read through the page cache, which holds the mapped writes of a killed process.
        let file = disk.open(&path, OpenMode::READ).map_err(read_error)?;
        let mut block = vec![0; WAL_HEADER_BYTES];
        let bytes_read = read_at(&*file, 0, &mut block)?;
        let size = file.size().map_err(read_error)?.saturating_sub(WAL_HEADER_BYTES as u64);
        let header = match RingHeader::decode(&block[..bytes_read]) {
            Ok(header) => header,
            Err(HeaderError::NewerFormat(version)) => {
                return Err(Error::newer_format(&path, version));
            }
            // The checksums of the fragments show whether this guess is right.
            Err(HeaderError::Invalid) => {
                RingHeader { epoch: self.epoch, capacity: size - size % FRAME }
            }
        };
        if header.epoch > self.epoch {
            return Err(self.future_epoch_error(&path, header.epoch));
        }
        if planted(Bug::WalRingNotReplayed) {
            return Ok(());
        }
        if header.epoch == self.epoch && header.capacity <= size.min(RING_BYTES_MAX) {
            self.ring = vec![0; header.capacity as usize];
            read_at(&*file, WAL_HEADER_BYTES as u64, &mut self.ring)?;
            self.durable_lsn = decode_durable_lsn(self.epoch, &block).unwrap_or(0);
        }
        Ok(())
    }

    /// Builds the error for a file from a later epoch. An epoch is durable in the manifest before
    /// any file uses it, so the manifest must be stale.
    fn future_epoch_error(&self, path: &Path, epoch: u64) -> Error {
        let detail = format!(
            "{} belongs to WAL epoch {epoch}, but the current manifest only reaches epoch {}",
            path.display(),
            self.epoch
        );
        Error::corruption(&self.directory.join(name::CURRENT), 0, detail)
    }

    /// Returns the index of the segment that covers `lsn`. Only the last segment that starts at or
    /// below `lsn` can.
    fn covering_segment(&self, lsn: Lsn) -> Option<usize> {
        let index = self.segments.partition_point(|segment| segment.header.base <= lsn);
        index.checked_sub(1).filter(|&index| lsn < self.segments[index].end())
    }

    /// Returns the file and offset at which `lsn` is expected. If `starts_segment`, only a segment
    /// whose base is `lsn` qualifies.
    fn file_position(&self, lsn: Lsn, starts_segment: bool) -> FilePosition {
        let covering_segment = self.covering_segment(lsn);
        let qualifies = |index: &usize| !starts_segment || self.segments[*index].header.base == lsn;
        if let Some(index) = covering_segment.filter(qualifies) {
            let Segment { header, file } = &self.segments[index];
            let offset = WAL_HEADER_BYTES as u64 + (lsn - header.base);
            FilePosition { path: file.path().to_owned(), offset }
        } else if let Some(path) = &self.unreadable_path {
            // A guess: this is the only file that is known to be corrupt.
            FilePosition { path: path.clone(), offset: 0 }
        } else if let Some(ring_offset) = lsn.checked_rem(self.ring.len() as u64) {
            let offset = WAL_HEADER_BYTES as u64 + ring_offset;
            FilePosition { path: self.directory.join(name::RING), offset }
        } else {
            FilePosition { path: self.directory.clone(), offset: 0 }
        }
    }

    /// Returns an upper bound on the LSNs of this epoch. The WAL can extend at most one ring buffer
    /// lap past `known_end` and the last segment.
    fn lsn_upper_bound(&self, known_end: Lsn) -> Lsn {
        let end = self.segments.iter().map(Segment::end).fold(known_end, Lsn::max);
        frame_ceil(end + self.ring.len() as u64)
    }

    /// Returns the valid fragment at `lsn`, if any copy has one.
    fn find(&mut self, lsn: Lsn) -> Result<Option<FragmentLocation>> {
        let frame = lsn - lsn % FRAME;
        self.load_frame(frame)?;
        let unmixed = self
            .decode_from(FrameCopy::Segment, lsn)
            .or_else(|| self.decode_from(FrameCopy::Ring, lsn));
        if unmixed.is_some() || self.ring.is_empty() {
            return Ok(unmixed);
        }
        // Try every split point: leading blocks from the segment, the rest from the ring buffer.
        self.mixed_frame = self.ring_frame(frame).to_vec();
        for block in (0..FRAME_BYTES).step_by(IO_ALIGN) {
            let mut mixed = std::mem::take(&mut self.mixed_frame);
            let copied = self.segment_frame(frame).get(block..block + IO_ALIGN);
            let copied = copied.map(|bytes| mixed[block..block + IO_ALIGN].copy_from_slice(bytes));
            self.mixed_frame = mixed;
            let location = copied.and_then(|()| self.decode_from(FrameCopy::Mixed, lsn));
            if copied.is_none() || location.is_some() {
                return Ok(location);
            }
        }
        Ok(None)
    }

    fn decode_from(&self, copy: FrameCopy, lsn: Lsn) -> Option<FragmentLocation> {
        let start = (lsn % FRAME) as usize;
        let frame = lsn - lsn % FRAME;
        let bytes = self.frame_bytes(copy, frame).get(start..)?;
        let fragment = decode_fragment(self.epoch, lsn, bytes)?;
        let start = start + FRAGMENT_HEADER_BYTES;
        let payload = start..start + fragment.payload.len();
        Some(FragmentLocation { copy, frame, kind: fragment.kind, payload })
    }

    /// Returns the available bytes of one copy of a frame.
    fn frame_bytes(&self, copy: FrameCopy, frame: Lsn) -> &[u8] {
        match copy {
            FrameCopy::Segment => self.segment_frame(frame),
            FrameCopy::Ring => self.ring_frame(frame),
            FrameCopy::Mixed => &self.mixed_frame,
        }
    }

    /// Returns the fragment that [`find`](FragmentReader::find) located. `location` is valid until
    /// the next `find`.
    fn fragment(&self, location: &FragmentLocation) -> Fragment<'_> {
        let bytes = self.frame_bytes(location.copy, location.frame);
        Fragment { kind: location.kind, payload: &bytes[location.payload.clone()] }
    }

    /// Loads the frame at LSN `frame` into the window, if a segment covers it.
    fn load_frame(&mut self, frame: Lsn) -> Result<()> {
        let Some(index) = self.covering_segment(frame) else {
            self.window_start = None;
            return Ok(());
        };
        if let Some((window_index, window_lsn)) = self.window_start
            && window_index == index
            && (window_lsn..window_lsn + WINDOW_BYTES as u64).contains(&frame)
        {
            return Ok(());
        }
        let Segment { header, file } = &self.segments[index];
        self.window.set_length(WINDOW_BYTES.min((header.base + header.capacity - frame) as usize));
        let offset = WAL_HEADER_BYTES as u64 + (frame - header.base);
        let bytes_read = read_at(&**file, offset, &mut self.window)?;
        self.window.set_length(bytes_read);
        self.window_start = Some((index, frame));
        Ok(())
    }

    /// Returns the segment's copy of a loaded frame. It is shorter than a frame at the end of the
    /// file.
    fn segment_frame(&self, frame: Lsn) -> &[u8] {
        let Some((_, window_lsn)) = self.window_start else { return &[] };
        let start = ((frame - window_lsn) as usize).min(self.window.len());
        &self.window[start..self.window.len().min(start + FRAME_BYTES)]
    }

    fn ring_frame(&self, frame: Lsn) -> &[u8] {
        match frame.checked_rem(self.ring.len() as u64) {
            Some(offset) => &self.ring[offset as usize..offset as usize + FRAME_BYTES],
            None => &[],
        }
    }

    /// Searches from `end` up to `bound` for sync marks and other valid fragments.
    fn search_past_end(&mut self, end: Lsn, bound: Lsn) -> Result<TailScan> {
        let mut tail = TailScan { durable_lsn: 0, has_fragments: false };
        let first = end - end % FRAME;
        for index in 0..self.segments.len() {
            let mut frame = first.max(self.segments[index].header.base);
            // Stop at the base of the next segment.
            while self.covering_segment(frame) == Some(index) {
                self.load_frame(frame)?;
                if self.segment_frame(frame).is_empty() {
                    break;
                }
                self.search_frame(self.segment_frame(frame), &[frame], end, &mut tail);
                frame += FRAME;
            }
        }
        for offset in (0..self.ring.len() as u64).step_by(FRAME_BYTES) {
            let lap_bytes = self.ring.len() as u64;
            let start = first + (offset + lap_bytes - first % lap_bytes) % lap_bytes;
            let frames =
                (0..LAPS_MAX).map(|n| start + n * lap_bytes).take_while(|&lsn| lsn < bound);
            let frames: Vec<Lsn> = frames.collect();
            self.search_frame(self.ring_frame(offset), &frames, end, &mut tail);
        }
        Ok(tail)
    }

    /// Searches the bytes of one frame, whose LSN may be any of those in `frames`.
    fn search_frame(&self, bytes: &[u8], frames: &[Lsn], end: Lsn, tail: &mut TailScan) {
        if is_zero(bytes) {
            return;
        }
        let fragment = |frame: Lsn, offset: usize| {
            let lsn = frame + offset as u64;
            let bytes = if lsn >= end { &bytes[offset..] } else { &[] };
            decode_fragment(self.epoch, lsn, bytes)
        };
        tail.has_fragments |= frames.iter().any(|&frame| fragment(frame, 0).is_some());
        let mark = |offset| frames.iter().find_map(|&frame| fragment(frame, offset)?.durable_lsn());
        let mark = find_durable_lsn(bytes, mark);
        tail.has_fragments |= mark.is_some();
        tail.durable_lsn = tail.durable_lsn.max(mark.unwrap_or(0));
    }
}

fn is_zero(bytes: &[u8]) -> bool {
    // Branch-free within each 64-byte chunk, so that the compiler vectorizes it.
    bytes.chunks(64).all(|line| line.iter().fold(0, |any, byte| any | byte) == 0)
}
