//! Reads a possibly corrupt WAL for inspection and repair.
//!
//! [`recover`](super::recover) fails if durable data is missing. [`walk`] reads the same files in
//! the same way, but reports every readable record with its LSN, every hole, and where the WAL
//! ends. It can start at any segment, because the start of the WAL is unknown if the manifest is
//! lost.
//!
//! A segment whose header is corrupt is located by the checksum of its first fragment.
//!
//! When nothing validates at an LSN, the walk tries each later byte of the frame, and then the
//! start of each frame, up to the last LSN that the epoch can have reached. The skipped range is a
//! *hole*: either corruption, or a segment that was released and reused.
//!
//! The walk changes nothing on disk.

use super::{
    Assembler, FRAGMENT_HEADER_BYTES, FRAME, FragmentKind, FragmentReader, FrameCopy, Lsn, Record,
    Segment, SegmentHeader, WAL_HEADER_BYTES, decode_fragment, frame_ceil, frame_remaining,
};
use crate::base::error::{IoContext, Result};
use crate::file::damaged::read_sectors;
use crate::file::wal::WalStart;
use crate::io::{Disk, OpenMode};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Bounds the search for a segment's position.
const SEARCH_BYTES_MAX: u64 = 16 << 30;

/// A WAL record and its position.
#[derive(Clone, Copy, Debug)]
pub struct WalkedRecord<'a> {
    /// LSN of the record's first fragment.
    pub lsn: Lsn,
    /// Sequence number of the record's first operation.
    pub sequence: u64,
    /// Number of operations.
    pub count: u32,
    /// The encoded operations.
    pub batch: &'a [u8],
}

/// A range of the WAL that has no valid fragment.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Gap {
    /// From the first invalid byte to the next valid fragment.
    pub lsns: Range<Lsn>,
    /// The file in which the gap is expected to start.
    pub path: PathBuf,
    /// Offset in that file.
    pub offset: u64,
    /// Set if the gap starts at a fragment with a valid checksum but invalid content. Describes the
    /// problem.
    pub invalid_content: Option<&'static str>,
}

/// The summary that [`walk`] returns.
#[derive(Clone, Debug)]
pub struct WalkResult {
    /// Gaps that are followed by valid fragments.
    pub holes: Vec<Gap>,
    /// The final gap, after which nothing validates.
    pub end: Gap,
    /// Everything below this LSN was acknowledged as durable. A hole or an end below it means data
    /// loss.
    pub durable_lsn: Lsn,
    /// Whether the last record is incomplete.
    pub has_partial_record: bool,
}

/// Reads the WAL from `start` and passes each readable record, in order, to `visit`.
///
/// # Errors
/// - [`Error::Corruption`](crate::Error::Corruption) only if a file has a later epoch than `start`.
///   Other corruption is reported as a gap.
/// - [`Error::NewerFormat`](crate::Error::NewerFormat), [`Error::Io`](crate::Error::Io), or any
///   error from `visit`.
pub fn walk(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    start: WalStart,
    visit: &mut dyn FnMut(WalkedRecord<'_>) -> Result<()>,
) -> Result<WalkResult> {
    let mut reader = FragmentReader::open(&**disk, directory, start.epoch, OpenMode::READ_DIRECT)?;
    let mut lsn = frame_ceil(start.lsn);
    reader.locate_headerless(lsn)?;
    let lsn_bound = reader.lsn_upper_bound(lsn);
    let mut durable_lsn = reader.durable_lsn;
    let mut assembler = Assembler::default();
    let mut holes: Vec<Gap> = Vec::new();
    let mut gap: Option<Gap> = None;
    let (mut starts_segment, mut record_lsn) = (true, lsn);
    loop {
        if frame_remaining(lsn) < FRAGMENT_HEADER_BYTES {
            lsn = frame_ceil(lsn);
        }
        let Some(location) = reader.find(lsn)? else {
            let next_frame = frame_ceil(lsn + 1);
            let searched = if gap.is_none() { lsn + 1..next_frame } else { 0..0 };
            gap.get_or_insert_with(|| gap_at(&reader, lsn, starts_segment, None));
            let copies = [FrameCopy::Segment, FrameCopy::Ring];
            let is_valid =
                |lsn: &Lsn| copies.iter().any(|it| reader.decode_from(*it, *lsn).is_some());
            lsn = searched.into_iter().find(is_valid).unwrap_or(next_frame);
            if lsn >= lsn_bound {
                break;
            }
            continue;
        };
        let fragment = reader.fragment(&location);
        let (kind, bytes) = (fragment.kind, fragment.total_bytes() as u64);
        durable_lsn = durable_lsn.max(fragment.durable_lsn().unwrap_or(0));
        if let Some(mut hole) = gap.take() {
            hole.lsns.end = lsn;
            holes.push(hole);
            // Emit the pending record if it is complete. A partial one is lost in the hole.
            emit(assembler.take_record(None), record_lsn, visit)?;
            assembler = Assembler::default();
        }
        let is_continuation = matches!(kind, FragmentKind::Middle | FragmentKind::Last);
        let follows_hole = holes.last().is_some_and(|hole| hole.lsns.end > record_lsn);
        if !(is_continuation && follows_hole && !assembler.has_partial_record()) {
            emit(assembler.take_record(Some(kind)), record_lsn, visit)?;
            if let Err(detail) = assembler.push(fragment) {
                gap = Some(gap_at(&reader, lsn, starts_segment, Some(detail)));
                lsn = frame_ceil(lsn + 1);
                continue;
            }
        }
        if matches!(kind, FragmentKind::Full | FragmentKind::First) {
            record_lsn = lsn;
        }
        lsn += bytes;
        starts_segment = kind == FragmentKind::Seal;
        if starts_segment {
            lsn = frame_ceil(lsn);
        }
    }
    emit(assembler.take_record(None), record_lsn, visit)?;
    let end = gap.unwrap_or_else(|| gap_at(&reader, lsn, starts_segment, None));
    // Search every byte offset, to find sync marks that follow corruption within their frame.
    let first_gap_lsn = holes.first().unwrap_or(&end).lsns.start;
    durable_lsn = durable_lsn.max(reader.search_past_end(first_gap_lsn, lsn_bound)?.durable_lsn);
    Ok(WalkResult { holes, end, durable_lsn, has_partial_record: assembler.has_partial_record() })
}

impl FragmentReader {
    /// Adds the segments that have no valid header, but whose first fragment belongs to a frame
    /// from `start` on.
    fn locate_headerless(&mut self, start: Lsn) -> Result<()> {
        for (slot, file) in std::mem::take(&mut self.headerless) {
            let size = file.size().context("stat", file.path())?;
            let capacity = frame_ceil(size.saturating_sub(WAL_HEADER_BYTES as u64));
            let frame =
                read_sectors(&*file, WAL_HEADER_BYTES as u64..WAL_HEADER_BYTES as u64 + FRAME);
            // The segment starts at or before the end of another, or is the first.
            let ends = self.segments.iter().map(Segment::end);
            let last = ends.fold(start, Lsn::max).min(start.saturating_add(SEARCH_BYTES_MAX));
            let is_base = |base: &Lsn| decode_fragment(self.epoch, *base, &frame).is_some();
            if let Some(base) = (start..=last).step_by(FRAME as usize).find(is_base) {
                let header = SegmentHeader { epoch: self.epoch, slot, ordinal: 0, base, capacity };
                self.segments.push(Segment { header, file });
            }
        }
        self.order_segments();
        Ok(())
    }
}

fn gap_at(
    reader: &FragmentReader,
    lsn: Lsn,
    starts_segment: bool,
    invalid_content: Option<&'static str>,
) -> Gap {
    let position = reader.file_position(lsn, starts_segment);
    Gap { lsns: lsn..lsn, path: position.path, offset: position.offset, invalid_content }
}

/// Passes a completed record to `visit`. Skips a record that is shorter than its header, which no
/// writer produces.
fn emit(
    record: std::result::Result<Option<Record<'_>>, &'static str>,
    lsn: Lsn,
    visit: &mut dyn FnMut(WalkedRecord<'_>) -> Result<()>,
) -> Result<()> {
    match record {
        Ok(Some(Record { sequence, count, batch })) => {
            visit(WalkedRecord { lsn, sequence, count, batch })
        }
        _ => Ok(()),
    }
}
