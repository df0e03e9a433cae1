//! The `wal` command: prints the WAL's files and records, and where and why it ends.
//!
//! The WAL consists of segment files and `RING`, a ring buffer that holds its newest bytes. Its
//! *epoch* increases at each open. Everything below its *durable LSN* was synced, so a gap below
//! that LSN is corruption, while a gap at or after it is only a torn tail.

use crate::arguments;
use crate::database::{Database, file_name};
use crate::failure::{Failure, Verdict};
use crate::key_text::escape;
use crate::manifest::Manifest;
use crate::report::{self, count};
use serde_json::{Value, json};
use std::io::Write;
use treering_lsm::Error;
use treering_lsm::file::name::{self, FileKind};
use treering_lsm::file::wal::LogStart;
use treering_lsm::file::wal::walk::{self, Walked};
use treering_lsm::format::batch::BatchReader;
use treering_lsm::format::log::{
    FRAME_BYTES, HeaderError, LOG_HEADER_BYTES, RingHeader, SegmentHeader, decode_fragment,
    decode_promise, frame_ceil,
};
use treering_lsm::io::{AlignedBuffer, OpenMode, read_full};
use treering_lsm::limits::FORMAT_VERSION;

/// Maximum plausible ring buffer capacity. The contents of a larger one are not read.
const RING_BYTES_MAX: u64 = 1 << 31;
/// Number of ring buffer laps to try first, starting near the highest known LSN. A new epoch starts
/// a few laps after the previous one.
const LAPS_NEAR: usize = 64;
/// Limit of the exhaustive search for the ring buffer's LSN. Searching 1 TiB of WAL takes roughly
/// 10 seconds.
const LSN_TRIED_MAX: u64 = 1 << 40;

/// A WAL segment file.
#[derive(Clone, Debug)]
pub(crate) struct Segment {
    pub(crate) slot: u64,
    /// `None` if the header is invalid.
    pub(crate) header: Option<SegmentHeader>,
    /// Whether the header block is all zeros, as in a preallocated segment that was never used.
    pub(crate) is_spare: bool,
    pub(crate) file_bytes: u64,
}

/// The WAL files in a directory, with their headers.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogFiles {
    pub(crate) segments: Vec<Segment>,
    pub(crate) ring: Option<RingHeader>,
    /// Whether a `RING` file exists, even an invalid one.
    pub(crate) has_ring: bool,
    /// The contents of the ring buffer, for finding the start of the WAL when no other file has it.
    ring_bytes: Vec<u8>,
    /// The durable LSN stored in the ring buffer's header.
    pub(crate) ring_promise: Option<u64>,
}

impl LogFiles {
    /// Reads the header of every WAL file, and the contents of the ring buffer.
    ///
    /// # Errors
    /// [`Error::NewerFormat`], [`Error::Io`].
    pub(crate) fn read(database: &Database) -> Result<LogFiles, Error> {
        let mut files = LogFiles::default();
        for entry in database.entries()? {
            let path = database.path.join(&entry.name);
            let newer = |error| match error {
                HeaderError::Newer(found) => Some(Error::NewerFormat {
                    path: path.clone(),
                    found,
                    supported: FORMAT_VERSION,
                }),
                HeaderError::Invalid => None,
            };
            let file = match entry.kind {
                Some(FileKind::Wal(_) | FileKind::Ring) => {
                    database.disk.open(&path, OpenMode::READ)
                }
                _ => continue,
            };
            let failed = |error| Error::io("read", &path, error);
            let file = file.map_err(failed)?;
            let mut block = AlignedBuffer::zeroed(LOG_HEADER_BYTES);
            let length = read_full(&*file, 0, &mut block).map_err(failed)?;
            let file_bytes = file.size().map_err(failed)?;
            match entry.kind {
                Some(FileKind::Wal(slot)) => {
                    let header = match SegmentHeader::decode(slot, &block[..length]) {
                        Ok(header) => Some(header),
                        Err(error) => newer(error).map_or(Ok(None), Err)?,
                    };
                    let is_spare = block.iter().all(|&byte| byte == 0);
                    files.segments.push(Segment { slot, header, is_spare, file_bytes });
                }
                _ => {
                    files.has_ring = true;
                    files.ring = match RingHeader::decode(&block[..length]) {
                        Ok(header) => Some(header),
                        Err(error) => newer(error).map_or(Ok(None), Err)?,
                    };
                    let Some(header) = files.ring else { continue };
                    files.ring_promise = decode_promise(header.epoch, &block);
                    if header.capacity <= RING_BYTES_MAX.min(file_bytes) {
                        files.ring_bytes = vec![0; header.capacity as usize];
                        read_full(&*file, LOG_HEADER_BYTES as u64, &mut files.ring_bytes)
                            .map_err(failed)?;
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

    /// Returns the first LSN of each segment of `epoch`, in ascending order.
    pub(crate) fn bases(&self, epoch: u64) -> Vec<u64> {
        let headers = self.segments.iter().filter_map(|segment| segment.header);
        let mut bases: Vec<u64> =
            headers.filter(|header| header.epoch == epoch).map(|header| header.base).collect();
        bases.sort_unstable();
        bases
    }

    /// Returns the lowest LSN at which `epoch` may have data.
    pub(crate) fn lowest(&self, epoch: u64) -> Option<u64> {
        self.bases(epoch).first().copied().into_iter().chain(self.lowest_in_ring(epoch)).min()
    }

    /// Returns the lowest LSN of a frame of `epoch` in the ring buffer.
    ///
    /// An epoch with few writes has no segment that records its position. The ring buffer stores
    /// each byte at its LSN modulo the capacity, and a fragment's checksum is valid only at its own
    /// LSN. This function therefore tries one lap after another, starting where earlier epochs
    /// ended.
    fn lowest_in_ring(&self, epoch: u64) -> Option<u64> {
        let ring = self.ring.filter(|ring| ring.epoch == epoch && !self.ring_bytes.is_empty())?;
        let lap = ring.capacity;
        let frame = |offset: u64| &self.ring_bytes[offset as usize..offset as usize + FRAME_BYTES];
        let holds = |offset: u64, lsn: u64| decode_fragment(epoch, lsn, frame(offset)).is_some();
        let offsets = || (0..lap).step_by(FRAME_BYTES);
        let written = |offset: &u64| frame(*offset)[6] != 0;
        let ends = self.segments.iter().filter_map(|segment| segment.header).map(|h| h.base);
        let known = ends.chain(self.ring_promise).max().unwrap_or(0);
        // Try the nearby laps first. LSNs grow for the life of a database, so they can exceed the
        // limit of the exhaustive search.
        let near = ((known / lap).saturating_sub(1)..).take(LAPS_NEAR).map(|index| index * lap);
        let all = (0..LSN_TRIED_MAX / lap).map(|index| index * lap);
        let any = |turn: &u64| offsets().filter(written).any(|offset| holds(offset, turn + offset));
        let turn = near.chain(all).find(any)?;
        let turns = [turn.saturating_sub(lap), turn, turn + lap];
        let found = offsets().filter(written).flat_map(|offset| {
            let there = move |turn: &u64| holds(offset, turn + offset);
            turns.into_iter().filter(there).map(move |turn| turn + offset)
        });
        found.min()
    }
}

/// Runs the `wal` command.
pub(crate) fn run(
    arguments: &arguments::Wal,
    json: bool,
    out: &mut dyn Write,
) -> Result<Verdict, Failure> {
    let (database, only) = target(arguments)?;
    let files = LogFiles::read(&database)?;
    // Without an intact manifest the start of the WAL is unknown, so use its lowest LSN.
    let manifest = Manifest::sound(&database);
    let (start, promised) = match &manifest {
        Ok(manifest) => {
            let log = manifest.state.log;
            (LogStart { epoch: log.epoch, lsn: log.lsn }, manifest.state.promised)
        }
        Err(_) => {
            let epoch = files.epoch().unwrap_or(0);
            (LogStart { epoch, lsn: files.lowest(epoch).unwrap_or(0) }, 0)
        }
    };
    if json {
        print_files_json(&files, start, out)?;
    } else {
        print_files(&files, start, manifest.as_ref().err(), out)?;
    }
    let mut records = 0u64;
    let mut operations = 0u64;
    let mut trouble: Option<std::io::Error> = None;
    let walked = walk::walk(&database.disk, &database.path, start, &mut |record| {
        if only.as_ref().is_some_and(|range| !range.contains(&record.lsn)) {
            return Ok(());
        }
        records += 1;
        operations += u64::from(record.count);
        let printed = if json {
            print_record_json(&record, arguments, out)
        } else {
            print_record(&record, arguments, out)
        };
        // The callback can only return engine errors. Save the output error, and stop the walk with
        // a placeholder error that is discarded below.
        printed.map_err(|error| {
            trouble = Some(error);
            Error::Closed
        })
    });
    if let Some(error) = trouble {
        return Err(error.into());
    }
    let walked = walked?;
    let promised = walked.promised.max(promised);
    let sound = is_sound(&walked, promised);
    if json {
        let ending = json!({
            "end": ending_json(&walked, promised, sound), "records": records, "operations": operations
        });
        writeln!(out, "{ending}")?;
    } else {
        let counts = (count(records, "record"), count(operations, "operation"));
        writeln!(out, "{}, {}", counts.0, counts.1)?;
        print_ending(&walked, promised, sound, out)?;
    }
    Ok(Verdict::of(sound))
}

/// Returns the database, and the LSN range to print if the argument is a single segment.
fn target(arguments: &arguments::Wal) -> Result<(Database, Option<std::ops::Range<u64>>), Failure> {
    let target = &arguments.target;
    if target.is_dir() {
        let database = Database::at(target)?;
        database.must_hold_something()?;
        return Ok((database, None));
    }
    match Database::of_file(target)? {
        (database, Some(FileKind::Wal(slot))) => {
            let files = LogFiles::read(&database)?;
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
        _ => {
            let name = file_name(target);
            Failure::refused(format!("{name} is not a WAL file name; expected a name like 000003.wal"))
        }
    }
}

/// Returns true if nothing is missing below the durable LSN and the first gap is not a malformed
/// fragment. Holes after the durable LSN are torn writes.
pub(crate) fn is_sound(walked: &Walked, promised: u64) -> bool {
    let first = walked.holes.first().unwrap_or(&walked.end);
    first.impossible.is_none() && promised <= first.lsns.start
}

fn print_files(
    files: &LogFiles,
    start: LogStart,
    unknown: Option<&Error>,
    out: &mut dyn Write,
) -> std::io::Result<()> {
    if let Some(error) = unknown {
        writeln!(out, "cannot read the WAL start from the manifest ({})", report::damage_line(error))?;
    }
    writeln!(out, "WAL starts at epoch {}, LSN {}", start.epoch, frame_ceil(start.lsn))?;
    for Segment { slot, header, is_spare, file_bytes } in &files.segments {
        write!(out, "{slot:06}.wal {:>10}  ", report::bytes(*file_bytes))?;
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
            report::bytes(ring.capacity),
            ring.epoch,
            files.ring_promise.map_or("unknown".to_owned(), |lsn| lsn.to_string())
        ),
        None if files.has_ring => writeln!(out, "RING        no valid header"),
        None => Ok(()),
    }
}

fn print_files_json(files: &LogFiles, start: LogStart, out: &mut dyn Write) -> std::io::Result<()> {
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
            "epoch": ring.epoch, "bytes": ring.capacity, "promised": files.ring_promise
        })),
    });
    writeln!(out, "{line}")
}

fn print_record(
    record: &walk::WalkedRecord<'_>,
    arguments: &arguments::Wal,
    out: &mut dyn Write,
) -> std::io::Result<()> {
    let last = record.sequence + u64::from(record.count).saturating_sub(1);
    let operations = count(u64::from(record.count), "operation");
    writeln!(
        out,
        "LSN {:<10} seq {}..={last}  {operations}, {} bytes",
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
                let kind = report::kind(operation.kind);
                let (keyspace, key) = (operation.keyspace.0, escape(operation.key));
                write!(out, "  {kind} keyspace {keyspace} \"{key}\"")?;
                match arguments.values {
                    true => writeln!(out, " = \"{}\"", escape(operation.value))?,
                    false => writeln!(out, " ({} bytes)", operation.value.len())?,
                }
            }
            Err(damage) => {
                writeln!(out, "  corrupt batch at byte {}: {}", damage.offset, damage.detail)?;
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
                    "kind": report::kind(operation.kind), "keyspace": operation.keyspace.0,
                    "key": escape(operation.key), "value_bytes": operation.value.len(),
                });
                if arguments.values {
                    value["value"] = json!(escape(operation.value));
                }
                value
            }
            Err(damage) => json!({ "damage": damage.detail, "offset": damage.offset }),
        });
        line["operations"] = operations.collect();
    }
    writeln!(out, "{line}")
}

fn print_ending(
    walked: &Walked,
    promised: u64,
    sound: bool,
    out: &mut dyn Write,
) -> std::io::Result<()> {
    let first = walked.holes.first().unwrap_or(&walked.end);
    let end = first.lsns.start;
    let place = format!("LSN {end} ({} at offset {})", file_name(&first.path), first.offset);
    if let Some(detail) = first.impossible {
        writeln!(out, "corrupt at {place}: {detail}")?;
    } else if !sound {
        writeln!(
            out,
            "corrupt at {place}: no valid fragment here, but the WAL was durable up to LSN {promised}"
        )?;
    } else if walked.unfinished || !walked.holes.is_empty() {
        writeln!(out, "torn tail at {place}: the data after it was never acknowledged as durable")?;
    } else if promised == end {
        writeln!(out, "clean end at {place}: all records are durable")?;
    } else {
        writeln!(out, "ends at {place}; the durable LSN is {promised}, and later records were only buffered")?;
    }
    for hole in &walked.holes {
        writeln!(
            out,
            "records resume at LSN {}, after a hole that starts at LSN {}",
            hole.lsns.end, hole.lsns.start
        )?;
    }
    Ok(())
}

fn ending_json(walked: &Walked, promised: u64, sound: bool) -> Value {
    let first = walked.holes.first().unwrap_or(&walked.end);
    let torn = walked.unfinished || !walked.holes.is_empty();
    let why = match (sound, torn) {
        (false, _) => "damage",
        (true, true) => "torn tail",
        (true, false) => "clean end",
    };
    json!({
        "why": why,
        "lsn": first.lsns.start,
        "file": file_name(&first.path),
        "offset": first.offset,
        "promised": promised,
        "reason": first.impossible,
    })
}
