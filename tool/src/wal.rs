//! The `wal` command: prints the WAL's files and records, and where and why it ends.
//!
//! The WAL consists of segment files and `RING`, a ring buffer that holds its newest bytes. Its
//! *epoch* increases at each open. Everything below its *durable LSN* was synced, so a gap below
//! that LSN is corruption, while a gap at or after it is only a torn tail.

use crate::arguments;
use crate::database::{Database, file_name, wrong_name};
use crate::error::{CommandResult, Verdict};
use crate::key_text::escape;
use crate::live;
use crate::manifest::Manifest;
use crate::report::{self, format_count};
use serde_json::{Value, json};
use std::io::Write;
use std::ops::ControlFlow;
use std::path::Path;
use treering_lsm::Error;
use treering_lsm::file::name::{self, FileKind};
use treering_lsm::file::wal::walk::{self, WalkResult};
use treering_lsm::file::wal::{WalStart, WalTail};
use treering_lsm::format::batch::BatchReader;
use treering_lsm::format::log::{
    FRAME_BYTES, HeaderError, RingHeader, SegmentHeader, WAL_HEADER_BYTES, decode_durable_lsn,
    decode_fragment, frame_ceil,
};
use treering_lsm::io::{AlignedBuffer, OpenMode, read_full};
use treering_lsm::limits::FORMAT_VERSION;

/// Maximum plausible ring buffer capacity. The contents of a larger one are not read.
const RING_BYTES_MAX: u64 = 1 << 31;
/// Number of ring buffer laps to try first, starting near the highest known LSN. A new epoch starts
/// a few laps after the previous one.
const NEARBY_LAPS: usize = 64;
/// Limit of the exhaustive search for the ring buffer's LSN. Searching 1 TiB of WAL takes roughly
/// 10 seconds.
const SEARCH_LSN_MAX: u64 = 1 << 40;

/// A WAL segment file.
#[derive(Clone, Debug)]
pub(crate) struct Segment {
    /// The number in the file name.
    pub(crate) slot: u64,
    /// `None` if the header is invalid.
    pub(crate) header: Option<SegmentHeader>,
    /// Whether the header block is all zeros, as in a preallocated segment that was never used.
    pub(crate) is_spare: bool,
    pub(crate) file_bytes: u64,
}

/// The WAL files in a directory, with their headers.
#[derive(Clone, Debug, Default)]
pub(crate) struct WalFiles {
    pub(crate) segments: Vec<Segment>,
    pub(crate) ring: Option<RingHeader>,
    /// Whether a `RING` file exists, even an invalid one.
    pub(crate) has_ring: bool,
    /// The contents of the ring buffer, for finding the start of the WAL when no other file has it.
    ring_bytes: Vec<u8>,
    /// The durable LSN stored in the ring buffer's header.
    pub(crate) ring_durable_lsn: Option<u64>,
}

impl WalFiles {
    /// Reads the header of every WAL file, and the contents of the ring buffer.
    ///
    /// # Errors
    /// [`Error::NewerFormat`], [`Error::Io`].
    pub(crate) fn read(database: &Database) -> Result<WalFiles, Error> {
        let mut files = WalFiles::default();
        for entry in database.entries()? {
            let path = database.path.join(&entry.name);
            if !matches!(entry.kind, Some(FileKind::Wal(_) | FileKind::Ring)) {
                continue;
            }
            let read_error = |error| Error::io("read", &path, error);
            let file = match database.disk.open(&path, OpenMode::READ) {
                // A writer has deleted the segment since the listing.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
                file => file.map_err(read_error)?,
            };
            let mut block = AlignedBuffer::zeroed(WAL_HEADER_BYTES);
            let length = read_full(&*file, 0, &mut block).map_err(read_error)?;
            let file_bytes = file.size().map_err(read_error)?;
            match entry.kind {
                Some(FileKind::Wal(slot)) => {
                    let header =
                        valid_header(&path, SegmentHeader::decode(slot, &block[..length]))?;
                    let is_spare = block.iter().all(|&byte| byte == 0);
                    files.segments.push(Segment { slot, header, is_spare, file_bytes });
                }
                _ => {
                    files.has_ring = true;
                    files.ring = valid_header(&path, RingHeader::decode(&block[..length]))?;
                    let Some(header) = files.ring else { continue };
                    files.ring_durable_lsn = decode_durable_lsn(header.epoch, &block);
                    if header.capacity <= RING_BYTES_MAX.min(file_bytes) {
                        files.ring_bytes = vec![0; header.capacity as usize];
                        read_full(&*file, WAL_HEADER_BYTES as u64, &mut files.ring_bytes)
                            .map_err(read_error)?;
                    }
                }
            }
        }
        Ok(files)
    }

    /// Returns the newest epoch of any WAL file.
    pub(crate) fn epoch(&self) -> Option<u64> {
        let headers = self.segments.iter().filter_map(|segment| segment.header);
        headers.map(|header| header.epoch).chain(self.ring.map(|ring| ring.epoch)).max()
    }

    /// Returns true if the segment of `position` has been reused or deleted.
    pub(crate) fn has_recycled(&self, WalStart { epoch, lsn }: WalStart) -> bool {
        // A segment without a valid header may be the one.
        let may_contain = |segment: &Segment| {
            segment.header.is_none_or(|it| {
                it.epoch == epoch && (it.base..it.base + it.capacity).contains(&lsn)
            })
        };
        !self.segments.iter().any(may_contain)
    }

    /// Returns the first LSN of each segment of `epoch`, in ascending order.
    pub(crate) fn base_lsns(&self, epoch: u64) -> Vec<u64> {
        let headers = self.segments.iter().filter_map(|segment| segment.header);
        let mut bases: Vec<u64> =
            headers.filter(|header| header.epoch == epoch).map(|header| header.base).collect();
        bases.sort_unstable();
        bases
    }

    /// Returns the lowest LSN at which `epoch` may have data. The search can take seconds.
    pub(crate) fn lowest_lsn(&self, epoch: u64) -> Option<u64> {
        self.base_lsns(epoch).into_iter().chain(self.lowest_lsn_in_ring(epoch)).min()
    }

    /// Returns the lowest LSN of a frame of `epoch` in the ring buffer.
    ///
    /// An epoch with few writes has no segment that records its position. The ring buffer stores
    /// each byte at its LSN modulo the capacity, and a fragment's checksum is valid only at its own
    /// LSN. This function therefore tries one lap after another, starting where earlier epochs
    /// ended.
    fn lowest_lsn_in_ring(&self, epoch: u64) -> Option<u64> {
        let ring = self.ring.filter(|ring| ring.epoch == epoch && !self.ring_bytes.is_empty())?;
        let capacity = ring.capacity;
        let frame = |offset: u64| &self.ring_bytes[offset as usize..offset as usize + FRAME_BYTES];
        let is_valid_at =
            |offset: u64, lsn: u64| decode_fragment(epoch, lsn, frame(offset)).is_some();
        let offsets = || (0..capacity).step_by(FRAME_BYTES);
        // Byte 6 of a frame is the type of its first fragment, which is never 0.
        let is_written = |offset: &u64| frame(*offset)[6] != 0;
        let segment_bases =
            self.segments.iter().filter_map(|segment| segment.header).map(|header| header.base);
        let highest_known_lsn = segment_bases.chain(self.ring_durable_lsn).max().unwrap_or(0);
        // Try the nearby laps first. LSNs grow for the life of a database, so they can exceed the
        // limit of the exhaustive search.
        let nearby_laps = ((highest_known_lsn / capacity).saturating_sub(1)..)
            .take(NEARBY_LAPS)
            .map(|index| index * capacity);
        let all_laps = (0..SEARCH_LSN_MAX / capacity).map(|index| index * capacity);
        let has_valid_frame = |lap_start: &u64| {
            offsets().filter(is_written).any(|offset| is_valid_at(offset, lap_start + offset))
        };
        let lap_start = nearby_laps.chain(all_laps).find(has_valid_frame)?;
        let lap_starts = [lap_start.saturating_sub(capacity), lap_start, lap_start + capacity];
        let valid_lsns = offsets().filter(is_written).flat_map(|offset| {
            let is_valid = move |lap_start: &u64| is_valid_at(offset, lap_start + offset);
            lap_starts.into_iter().filter(is_valid).map(move |lap_start| lap_start + offset)
        });
        valid_lsns.min()
    }
}

/// Runs the `wal` command.
pub(crate) fn run(arguments: &arguments::Wal, json: bool, out: &mut dyn Write) -> CommandResult {
    let (database, lsn_range) = target(arguments)?;
    let files = WalFiles::read(&database)?;
    // Without an intact manifest the start of the WAL is unknown, so use its lowest LSN.
    let manifest = Manifest::read_intact(&database);
    let (start, durable_lsn) = match &manifest {
        Ok(manifest) => (manifest.state.wal_start, manifest.state.durable_lsn),
        Err(_) => {
            let epoch = files.epoch().unwrap_or(0);
            (WalStart { epoch, lsn: files.lowest_lsn(epoch).unwrap_or(0) }, 0)
        }
    };
    if json {
        print_files_json(&files, start, out)?;
    } else {
        print_files(&files, start, manifest.as_ref().err(), out)?;
    }
    let mut records = 0u64;
    let mut operations = 0u64;
    let mut output_error: Option<std::io::Error> = None;
    let mut visit = |record: walk::WalkedRecord<'_>| {
        if lsn_range.as_ref().is_some_and(|range| !range.contains(&record.lsn)) {
            return ControlFlow::Continue(());
        }
        records += 1;
        operations += u64::from(record.count);
        let print = if json { print_record_json } else { print_record };
        output_error = print(&record, arguments, out).err();
        if output_error.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    };
    if live::has_writer(&database) {
        // A gap in a WAL that is being written, drained and recycled does not indicate corruption.
        let mut tail = WalTail::new(start);
        let end = tail.read(&*database.disk, &database.path, &mut |found| visit(found.record))?;
        output_error.map_or(Ok(()), Err)?;
        if json {
            let end = json!({ "why": "open", "lsn": end.lsn, "promised": end.durable_lsn });
            let line = json!({ "end": end, "records": records, "operations": operations });
            writeln!(out, "{line}")?;
        } else {
            print_counts(records, operations, out)?;
            writeln!(out, "read up to LSN {}; the database is open, so more may follow", end.lsn)?;
        }
        return Ok(Verdict::Intact);
    }
    // The callback can only return engine errors, so a placeholder stops the walk.
    let walk_result = walk::walk(&database.disk, &database.path, start, &mut |record| {
        visit(record).continue_value().ok_or(Error::Closed)
    });
    output_error.map_or(Ok(()), Err)?;
    let walk_result = walk_result?;
    let durable_lsn = walk_result.durable_lsn.max(durable_lsn);
    let intact = is_intact(&walk_result, durable_lsn);
    if json {
        let ending = json!({
            "end": ending_json(&walk_result, durable_lsn, intact),
            "records": records, "operations": operations
        });
        writeln!(out, "{ending}")?;
    } else {
        print_counts(records, operations, out)?;
        print_ending(&walk_result, durable_lsn, intact, out)?;
    }
    Ok(Verdict::intact_if(intact))
}

fn print_counts(records: u64, operations: u64, out: &mut dyn Write) -> std::io::Result<()> {
    writeln!(out, "{}, {}", format_count(records, "record"), format_count(operations, "operation"))
}

/// Returns the database, and the LSN range to print if the argument is a single segment.
fn target(arguments: &arguments::Wal) -> CommandResult<(Database, Option<std::ops::Range<u64>>)> {
    let target = &arguments.target;
    if target.is_dir() {
        return Ok((Database::open(target)?, None));
    }
    match Database::from_file(target)? {
        (database, Some(FileKind::Wal(slot))) => {
            let files = WalFiles::read(&database)?;
            let segment = files.segments.iter().find(|segment| segment.slot == slot);
            match segment.and_then(|segment| segment.header) {
                Some(header) => Ok((database, Some(header.base..header.base + header.capacity))),
                None => {
                    let path = name::wal(&database.path, slot);
                    let detail = "invalid header; the segment is an unused spare, torn or corrupt";
                    Err(Error::corruption(&path, 0, detail).into())
                }
            }
        }
        // Records that are only in the ring buffer cannot be distinguished from those also in
        // segments, so print them all.
        (database, Some(FileKind::Ring)) => Ok((database, None)),
        _ => wrong_name(target, "WAL", "000003.wal"),
    }
}

/// Returns true if nothing is missing below the durable LSN and the first gap is not a malformed
/// fragment. Holes after the durable LSN are torn writes.
pub(crate) fn is_intact(walk_result: &WalkResult, durable_lsn: u64) -> bool {
    let first_gap = walk_result.holes.first().unwrap_or(&walk_result.end);
    first_gap.invalid_content.is_none() && durable_lsn <= first_gap.lsns.start
}

fn print_files(
    files: &WalFiles,
    start: WalStart,
    manifest_error: Option<&Error>,
    out: &mut dyn Write,
) -> std::io::Result<()> {
    if let Some(error) = manifest_error {
        writeln!(
            out,
            "cannot read the WAL start from the manifest ({})",
            report::error_line(error)
        )?;
    }
    writeln!(out, "WAL starts at epoch {}, LSN {}", start.epoch, frame_ceil(start.lsn))?;
    for Segment { slot, header, is_spare, file_bytes } in &files.segments {
        write!(out, "{slot:06}.wal {:>10}  ", report::format_bytes(*file_bytes))?;
        match header {
            Some(header) => writeln!(
                out,
                "epoch {}, segment {}, base LSN {}{}",
                header.epoch,
                header.ordinal,
                header.base,
                if header.epoch < start.epoch { ", obsolete" } else { "" }
            )?,
            None if *is_spare => writeln!(out, "spare")?,
            None => writeln!(out, "no valid header")?,
        }
    }
    match files.ring {
        Some(ring) => writeln!(
            out,
            "RING       {:>10}  epoch {}, durable LSN {}",
            report::format_bytes(ring.capacity),
            ring.epoch,
            files.ring_durable_lsn.map_or("unknown".to_owned(), |lsn| lsn.to_string())
        ),
        None if files.has_ring => writeln!(out, "RING        no valid header"),
        None => Ok(()),
    }
}

fn print_files_json(files: &WalFiles, start: WalStart, out: &mut dyn Write) -> std::io::Result<()> {
    let segments: Vec<Value> = files
        .segments
        .iter()
        .map(|segment| {
            json!({
                "slot": segment.slot,
                "file_bytes": segment.file_bytes,
                "epoch": segment.header.map(|header| header.epoch),
                "ordinal": segment.header.map(|header| header.ordinal),
                "base": segment.header.map(|header| header.base),
            })
        })
        .collect();
    let line = json!({
        "start": { "epoch": start.epoch, "lsn": frame_ceil(start.lsn) },
        "segments": segments,
        "ring": files.ring.map(|ring| json!({
            "epoch": ring.epoch, "bytes": ring.capacity, "promised": files.ring_durable_lsn
        })),
    });
    writeln!(out, "{line}")
}

fn print_record(
    record: &walk::WalkedRecord<'_>,
    arguments: &arguments::Wal,
    out: &mut dyn Write,
) -> std::io::Result<()> {
    let last_sequence = record.sequence + u64::from(record.count).saturating_sub(1);
    let operations = format_count(u64::from(record.count), "operation");
    writeln!(
        out,
        "LSN {:<10} seq {}..={last_sequence}  {operations}, {} bytes",
        record.lsn,
        record.sequence,
        record.batch.len()
    )?;
    if !arguments.operations {
        return Ok(());
    }
    for item in BatchReader::new(record.batch, record.count) {
        match item {
            Ok(operation) => {
                let kind = report::lowercase(operation.kind);
                let (keyspace, key) = (operation.keyspace.0, escape(operation.key));
                write!(out, "  {kind} keyspace {keyspace} \"{key}\"")?;
                match arguments.values {
                    true => writeln!(out, " = \"{}\"", escape(operation.value))?,
                    false => writeln!(out, " ({} bytes)", operation.value.len())?,
                }
            }
            Err(error) => {
                writeln!(out, "  corrupt batch at byte {}: {}", error.offset, error.detail)?;
            }
        }
    }
    Ok(())
}

fn print_record_json(
    record: &walk::WalkedRecord<'_>,
    arguments: &arguments::Wal,
    out: &mut dyn Write,
) -> std::io::Result<()> {
    let mut line = json!({
        "lsn": record.lsn, "sequence": record.sequence, "count": record.count,
        "bytes": record.batch.len(),
    });
    if arguments.operations {
        let operations = BatchReader::new(record.batch, record.count).map(|item| match item {
            Ok(operation) => {
                let mut value = json!({
                    "kind": report::lowercase(operation.kind), "keyspace": operation.keyspace.0,
                    "key": escape(operation.key), "value_bytes": operation.value.len(),
                });
                if arguments.values {
                    value["value"] = json!(escape(operation.value));
                }
                value
            }
            Err(error) => json!({ "damage": error.detail, "offset": error.offset }),
        });
        line["operations"] = operations.collect();
    }
    writeln!(out, "{line}")
}

fn print_ending(
    walk_result: &WalkResult,
    durable_lsn: u64,
    intact: bool,
    out: &mut dyn Write,
) -> std::io::Result<()> {
    let first_gap = walk_result.holes.first().unwrap_or(&walk_result.end);
    let end_lsn = first_gap.lsns.start;
    let location =
        format!("LSN {end_lsn} ({} at offset {})", file_name(&first_gap.path), first_gap.offset);
    if let Some(detail) = first_gap.invalid_content {
        writeln!(out, "corrupt at {location}: {detail}")?;
    } else if !intact {
        writeln!(
            out,
            "corrupt at {location}: no valid fragment here, but the WAL was durable up to LSN \
             {durable_lsn}"
        )?;
    } else if walk_result.has_partial_record || !walk_result.holes.is_empty() {
        writeln!(
            out,
            "torn tail at {location}: the data after it was never acknowledged as durable"
        )?;
    } else if durable_lsn == end_lsn {
        writeln!(out, "clean end at {location}: all records are durable")?;
    } else {
        writeln!(
            out,
            "ends at {location}; the durable LSN is {durable_lsn}, and later records were only \
             buffered"
        )?;
    }
    for hole in &walk_result.holes {
        writeln!(
            out,
            "records resume at LSN {}, after a hole that starts at LSN {}",
            hole.lsns.end, hole.lsns.start
        )?;
    }
    Ok(())
}

/// Describes the end of the WAL as JSON. The key `promised` holds the durable LSN, and the reason
/// `damage` means corruption.
fn ending_json(walk_result: &WalkResult, durable_lsn: u64, intact: bool) -> Value {
    let first_gap = walk_result.holes.first().unwrap_or(&walk_result.end);
    let is_torn = walk_result.has_partial_record || !walk_result.holes.is_empty();
    let end_kind = match (intact, is_torn) {
        (false, _) => "damage",
        (true, true) => "torn tail",
        (true, false) => "clean end",
    };
    json!({
        "why": end_kind,
        "lsn": first_gap.lsns.start,
        "file": file_name(&first_gap.path),
        "offset": first_gap.offset,
        "promised": durable_lsn,
        "reason": first_gap.invalid_content,
    })
}

/// Returns `None` for an invalid header. A header of a newer format is an error.
fn valid_header<T>(path: &Path, decoded: Result<T, HeaderError>) -> Result<Option<T>, Error> {
    let Err(HeaderError::NewerFormat(found)) = decoded else { return Ok(decoded.ok()) };
    Err(Error::NewerFormat { path: path.to_owned(), found, supported: FORMAT_VERSION })
}
