//! The manifest: a log of version edits that records which files make up the database. The
//! `CURRENT` file names the current manifest.
//!
//! ```text
//! MANIFEST-n = header record*
//! header  | magic u64 | version u32 | 0 u32 | number u64 | crc u32 | 0 u32 |   32 bytes
//! record  | crc u32 | length u32 | type u8 | durable u64 | payload: length bytes |
//!           crc over all that follows it, with the context (number, offset of the record);
//!           durable = offset below which the manifest was durable when the record was written
//! version = the format version of the database, which is raised by writing a new manifest
//! type 1 = version edit; type 2 = mark: no payload, only updates `durable`
//! CURRENT   "MANIFEST-000012 durable=4711 crc32c=xxxxxxxx\n"
//! ```
//!
//! Guarantees:
//! 1. When `append` returns `Ok`, the edit is durable. An edit is a single record, so it is atomic.
//! 2. Each durable edit is followed by a mark, which is not synced. An invalid record below the
//!    `durable` offset of any later intact record is reported as corruption. Any other invalid
//!    record is a torn tail: an edit that was never acknowledged. A later intact record proves
//!    nothing by itself, because unsynced writes can reach the disk in any order.
//! 3. `CURRENT` also stores the manifest's durable length, and a shorter manifest is corrupt.
//!    `CURRENT` is rewritten when the manifest is created, when the database is closed, and after
//!    every edit whose loss would lose data: one that moves the WAL start, creates a keyspace or
//!    ingests tables. Only compaction edits can be truncated away undetected. Their input tables
//!    then either still exist, with the same data, or are reported missing.
//! 4. A manifest becomes current once the rename that replaces `CURRENT` is durable.
//! 5. After a failed write or sync, the writer rejects all further edits. The database is then
//!    poisoned and must be reopened. The exception is a write that failed on a full disk, which can
//!    be retried at the same offset.
//! 6. Disk space for about [`RESERVED_BYTES`] of edits is allocated ahead, so that keyspaces and
//!    tables can be dropped on a disk that other programs have filled.

mod mirror;
pub mod walk;

use crate::base::checksum::{context_seed, extend};
use crate::base::coding::{take_u32, take_u64};
use crate::base::disk_blocks::allocated_bytes;
use crate::base::error::{Error, IoContext, Result};
use crate::base::format_version::FormatVersion;
use crate::base::key::FileNumber;
use crate::base::limits::FORMAT_VERSION;
use crate::base::planted::{Bug, planted};
use crate::file::name;
use crate::format::edit::VersionEdit;
use crate::io::{self, Disk, File, OpenMode};
use crate::mem::large;
use mirror::Mirror;
use std::path::Path;
use std::sync::Arc;

/// Magic number in the first 8 bytes of a manifest.
pub const MAGIC: u64 = u64::from_le_bytes(*b"TreeMANI");
/// Size of the file header.
pub const HEADER_BYTES: usize = 32;
/// Size of a record header.
pub const RECORD_HEADER_BYTES: usize = 17;
/// Size limit for reading a manifest.
const MANIFEST_BYTES_MAX: u64 = 1 << 30;
/// The manifest is rewritten once it exceeds both this size and 4 times the size of its initial
/// snapshot.
const MANIFEST_BYTES_SOFT: u64 = 1 << 20;
/// Size limit for reading `CURRENT`.
const CURRENT_BYTES_MAX: u64 = 4096;

/// The space that is allocated after the last record. It is restored once half of it is used.
pub const RESERVED_BYTES: u64 = 32 << 10;

const TYPE_EDIT: u8 = 1;
const TYPE_MARK: u8 = 2;

/// Appends edits to one manifest file.
#[derive(Debug)]
pub struct ManifestWriter {
    file: Arc<dyn File>,
    number: FileNumber,
    offset: u64,
    durable_length: u64,
    /// The offset up to which space is known to be allocated.
    reserved_end: u64,
    mirror: Option<Mirror>,
    poison_error: Option<Error>,
}

impl ManifestWriter {
    /// Creates a manifest whose first edit is `snapshot`, syncs it and makes it current.
    ///
    /// # Errors
    /// After [`Error::NoSpace`] the old manifest is still current. After [`Error::Io`] either
    /// manifest may be current, because the rename may have happened. The caller must then read
    /// `CURRENT` again before it continues.
    pub fn create(
        disk: &Arc<dyn Disk>,
        directory: &Path,
        number: FileNumber,
        snapshot: &VersionEdit,
    ) -> Result<ManifestWriter> {
        let mut writer =
            ManifestWriter::create_with_empty_mirror(disk, directory, number, snapshot)?;
        writer.sync_mirror();
        Ok(writer)
    }

    /// Like `create`, but leaves writing the mirror to `sync_mirror` or the next edit. The mirror
    /// can then take the space of the old manifest.
    pub(crate) fn create_with_empty_mirror(
        disk: &Arc<dyn Disk>,
        directory: &Path,
        number: FileNumber,
        snapshot: &VersionEdit,
    ) -> Result<ManifestWriter> {
        let path = name::manifest(directory, number);
        let mode = OpenMode { exclusive: false, ..OpenMode::CREATE };
        let file = disk.open(&path, mode).context("create", &path)?;
        file.set_size(0).context("truncate", &path)?;
        let mut writer = ManifestWriter {
            file,
            number,
            offset: HEADER_BYTES as u64,
            durable_length: 0,
            reserved_end: 0,
            mirror: None,
            poison_error: None,
        };
        let header = encode_header(number, snapshot.header_version());
        io::write_full(&*writer.file, 0, &header, false).context("write", &path)?;
        let mut contents = header.to_vec();
        writer.write_edit(snapshot, &mut contents)?;
        if has_mirror(snapshot.header_version()) {
            writer.mirror = Mirror::open(&**disk, directory, number, contents);
        } else {
            large::free(contents);
        }
        disk.sync_directory(directory).context("sync", directory)?;
        writer.make_current(disk, directory)?;
        Ok(writer)
    }

    /// Opens the current manifest for further edits, and discards its torn tail. This needs no disk
    /// space. Returns `None` if the manifest has a version that this release does not write, or if
    /// its last edit is not at `position`, which means that one of the 2 reads was faulty.
    ///
    /// # Errors
    /// Those of [`read`], or of a write or a sync.
    pub(crate) fn resume(
        disk: &Arc<dyn Disk>,
        directory: &Path,
        position: ManifestPosition,
    ) -> Result<Option<ManifestWriter>> {
        let number = position.number;
        let path = name::manifest(directory, number);
        let mut bytes = read_file(disk, &path, MANIFEST_BYTES_MAX)?.unwrap_or_default();
        let version = check_header(&path, number, &bytes)?;
        let (_, last, end) = read_records(&path, number, HEADER_BYTES, &bytes[HEADER_BYTES..])?;
        if FormatVersion::from_number(version).is_none()
            || last.is_none_or(|it| it.end != position.end)
        {
            return Ok(None);
        }
        let mode = OpenMode { write: true, ..OpenMode::READ };
        let file = disk.open(&path, mode).context("open", &path)?;
        // Truncating would give up the reserved space.
        bytes[end as usize..].fill(0);
        // Without a mark, the last sync may have failed and left records only in the page cache.
        let from = if end > position.end { end } else { 0 };
        io::write_full(&*file, from, &bytes[from as usize..], false).context("write", &path)?;
        file.sync_data().context("sync", &path)?;
        // The mark itself may not be durable, so the next edit replaces it.
        let end = position.end;
        bytes.truncate(end as usize);
        let mirror = has_mirror(version).then(|| Mirror::open(&**disk, directory, number, bytes));
        let (offset, durable_length, mirror) = (end, end, mirror.flatten());
        let (reserved_end, poison_error) = (0, None);
        Ok(Some(ManifestWriter {
            file,
            number,
            offset,
            durable_length,
            reserved_end,
            mirror,
            poison_error,
        }))
    }

    /// Makes the mirror durable, if there is one and that is possible.
    pub(crate) fn sync_mirror(&mut self) {
        self.mirror.iter_mut().for_each(Mirror::sync);
    }

    /// Empties the mirror until the next edit, if that frees `bytes`. Returns true if it did.
    pub(crate) fn free_mirror(&mut self, bytes: u64) -> bool {
        self.mirror.as_mut().is_some_and(|mirror| mirror.free_space(bytes))
    }

    /// Rewrites `CURRENT` with this manifest's name and durable length.
    ///
    /// # Errors
    /// [`Error::Io`] or [`Error::NoSpace`]; see [`ManifestWriter::create`].
    pub fn make_current(&self, disk: &Arc<dyn Disk>, directory: &Path) -> Result<()> {
        let ManifestWriter { number, durable_length, .. } = *self;
        set_current(disk, directory, Current { number, durable_length })
    }

    /// Appends an edit and syncs it.
    ///
    /// # Errors
    /// [`Error::NoSpace`] can be retried. Any other failure poisons the writer, and every later
    /// call returns the same error.
    pub fn append(&mut self, edit: &VersionEdit) -> Result<()> {
        let mut records = Vec::new();
        self.write_edit(edit, &mut records)?;
        self.mirror.iter_mut().for_each(|mirror| mirror.append(&records));
        large::free(records);
        Ok(())
    }

    /// Appends an edit to the manifest itself. On success, the records that it has written have
    /// been appended to `out`. They are encoded in place, because a snapshot can take many MiB.
    fn write_edit(&mut self, edit: &VersionEdit, out: &mut Vec<u8>) -> Result<()> {
        if let Some(error) = &self.poison_error {
            return Err(error.clone());
        }
        let path = self.file.path().to_owned();
        let record = self.encode_record(TYPE_EDIT, |out| edit.encode(out), out);
        let write_result = io::write_full(&*self.file, self.offset, record, false);
        if let Err(error) = write_result.context("write", &path) {
            // A full disk is retryable: the next append overwrites the partial record at `offset`.
            if !matches!(error, Error::NoSpace { .. }) {
                self.poison_error = Some(error.clone());
            }
            return Err(error);
        }
        let skip_sync = planted(Bug::ManifestSyncSkipped);
        if let Err(source) = if skip_sync { Ok(()) } else { self.file.sync_data() } {
            let source = std::sync::Arc::new(source);
            let error = Error::Io { operation: "sync", path, source };
            self.poison_error = Some(error.clone());
            return Err(error);
        }
        self.offset += record.len() as u64;
        self.durable_length = self.offset;
        // The edit is already durable, and the mark only improves corruption detection. If writing
        // it fails, the next record takes its offset.
        let mark = self.encode_record(TYPE_MARK, |_| {}, out);
        if io::write_full(&*self.file, self.offset, mark, false).is_ok() {
            self.offset += mark.len() as u64;
        } else {
            out.truncate(out.len() - RECORD_HEADER_BYTES);
        }
        // Without the reservation, an append merely needs free space. The next one tries again.
        let end = allocated_bytes(self.offset + RESERVED_BYTES);
        if self.reserved_end < self.offset + RESERVED_BYTES / 2 && self.file.reserve(end).is_ok() {
            self.reserved_end = end;
        }
        Ok(())
    }

    /// Appends the next record to `out`, and returns it.
    fn encode_record<'a>(
        &self,
        kind: u8,
        encode_payload: impl FnOnce(&mut Vec<u8>),
        out: &'a mut Vec<u8>,
    ) -> &'a [u8] {
        let start = out.len();
        // The checksum and the length are filled in below.
        out.extend_from_slice(&[0; 8]);
        out.push(kind);
        out.extend_from_slice(&self.durable_length.to_le_bytes());
        encode_payload(out);
        let record = &mut out[start..];
        let payload_bytes = (record.len() - RECORD_HEADER_BYTES) as u32;
        record[4..8].copy_from_slice(&payload_bytes.to_le_bytes());
        let crc = extend(context_seed(self.number.0, self.offset), &record[4..]);
        record[..4].copy_from_slice(&crc.to_le_bytes());
        record
    }

    /// Records the durable length in `CURRENT`, so that losing the last appended edit is detected.
    /// A full disk is ignored: no data is lost, and corruption detection is only weaker until the
    /// next call.
    ///
    /// # Errors
    /// [`Error::Io`], which poisons the writer.
    pub fn record_durable_length(&mut self, disk: &Arc<dyn Disk>, directory: &Path) -> Result<()> {
        match self.make_current(disk, directory) {
            Err(Error::NoSpace { .. }) => Ok(()),
            result => result.inspect_err(|error| self.poison_error = Some(error.clone())),
        }
    }

    /// Poisons the writer, so that every later append returns `error`. An earlier error takes
    /// precedence.
    pub fn poison(&mut self, error: &Error) {
        self.poison_error.get_or_insert_with(|| error.clone());
    }

    /// Returns the number of bytes written so far.
    pub fn file_bytes(&self) -> u64 {
        self.offset
    }

    /// Returns the disk space of the manifest and its mirror.
    pub fn disk_bytes(&self) -> u64 {
        let bytes = allocated_bytes(self.offset);
        bytes.max(self.reserved_end) + self.mirror.as_ref().map_or(0, |_| bytes)
    }

    /// Returns the manifest's file number.
    pub fn number(&self) -> FileNumber {
        self.number
    }
}

fn has_mirror(format_version: u32) -> bool {
    format_version >= FormatVersion::V4.number()
}

/// The decoded contents of the current manifest.
#[derive(Debug)]
pub struct ManifestContents {
    /// File number of the manifest.
    pub number: FileNumber,
    /// The edits, oldest first.
    pub edits: Vec<VersionEdit>,
    /// True if the first edit is the manifest's first, which is a snapshot of the whole state.
    pub(crate) is_whole: bool,
    /// The position of the last edit.
    pub(crate) position: ManifestPosition,
}

/// Identifies an edit in a manifest, after which a later read can continue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ManifestPosition {
    number: FileNumber,
    offset: u64,
    end: u64,
    checksum: [u8; 4],
}

/// Reads the current manifest. Returns `None` if `CURRENT` does not exist.
///
/// # Errors
/// [`Error::Corruption`] (a torn tail is not an error), [`Error::NewerFormat`], [`Error::Io`].
pub fn read(disk: &Arc<dyn Disk>, directory: &Path) -> Result<Option<ManifestContents>> {
    read_after(disk, directory, None)
}

/// Like [`read`], but returns only the edits after `position` if the current manifest contains it.
pub(crate) fn read_after(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    position: Option<ManifestPosition>,
) -> Result<Option<ManifestContents>> {
    let Some(Current { number, durable_length }) = current(disk, directory)? else {
        return Ok(None);
    };
    let path = name::manifest(directory, number);
    let rest = match position.filter(|position| position.number == number) {
        Some(position) => read_rest(&**disk, &path, position)?,
        None => None,
    };
    let position = position.filter(|_| rest.is_some());
    let (bytes, start, version) = match rest {
        Some(bytes) => (bytes, 0, None),
        None => {
            let bytes = read_file(disk, &path, MANIFEST_BYTES_MAX)?.ok_or_else(|| {
                Error::corruption(&path, 0, "the manifest named by CURRENT does not exist")
            })?;
            let version = check_header(&path, number, &bytes)?;
            (bytes, HEADER_BYTES, Some(version))
        }
    };
    let base = position.map_or(HEADER_BYTES, |position| position.end as usize);
    let (mut edits, last, end) = read_records(&path, number, base, &bytes[start..])?;
    if let (Some(first), Some(version)) = (edits.first_mut(), version) {
        first.set_header_version(version);
    }
    let Some(last) = last.or(position).filter(|_| end >= durable_length) else {
        let detail = format!(
            "the manifest ends here, but CURRENT records that it was durable up to offset \
             {durable_length}"
        );
        return Err(Error::corruption(&path, end, detail));
    };
    Ok(Some(ManifestContents { number, edits, is_whole: position.is_none(), position: last }))
}

/// Returns the bytes after the edit at `position`, or `None` if the file does not have that edit.
fn read_rest(disk: &dyn Disk, path: &Path, position: ManifestPosition) -> Result<Option<Vec<u8>>> {
    let read = || {
        let file = disk.open(path, OpenMode::READ)?;
        let (size, mut checksum) = (file.size()?, [0; 4]);
        io::read_full(&*file, position.offset, &mut checksum)?;
        if checksum != position.checksum || !(position.end..=MANIFEST_BYTES_MAX).contains(&size) {
            return Ok(None);
        }
        let mut bytes = vec![0; (size - position.end) as usize];
        let count = io::read_full(&*file, position.end, &mut bytes)?;
        bytes.truncate(count);
        Ok(Some(bytes))
    };
    read().or_else(|error: std::io::Error| match error.kind() {
        std::io::ErrorKind::NotFound => Ok(None),
        _ => Err(Error::io("read", path, error)),
    })
}

/// Reads a whole file, or returns `None` if it does not exist. A file longer than `bytes_max` is
/// corrupt.
fn read_file(disk: &Arc<dyn Disk>, path: &Path, bytes_max: u64) -> Result<Option<Vec<u8>>> {
    match io::read_whole(&**disk, path, bytes_max) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
            Err(Error::corruption(path, bytes_max, format!("the file is too long: {error}")))
        }
        Err(error) => Err(Error::io("read", path, error)),
    }
}

/// Decodes `bytes`, which start at offset `base`. Returns the edits, the position of the last one,
/// and the end offset of the last intact record.
fn read_records(
    path: &Path,
    number: FileNumber,
    base: usize,
    bytes: &[u8],
) -> Result<(Vec<VersionEdit>, Option<ManifestPosition>, u64)> {
    let decode = |offset: usize| decode_record(number, offset, &bytes[offset - base..]);
    let (mut edits, mut last, mut offset) = (Vec::new(), None, base);
    while let Some(record) = decode(offset) {
        let end = offset + RECORD_HEADER_BYTES + record.payload.len();
        if let Some(edit) = record.edit(path, offset)? {
            edits.push(edit);
            let checksum = std::array::from_fn(|index| bytes[offset - base + index]);
            let (offset, end) = (offset as u64, end as u64);
            last = Some(ManifestPosition { number, offset, end, checksum });
        }
        offset = end;
    }
    // No valid record starts here. That is a torn tail, unless a later record shows that this
    // offset was durable.
    let later_records = (offset + 1..base + bytes.len()).filter_map(decode);
    if later_records.map(|record| record.durable).any(|durable| durable > offset as u64) {
        let detail = "corrupt record within the durable part of the manifest";
        return Err(Error::corruption(path, offset as u64, detail));
    }
    Ok((edits, last, offset as u64))
}

struct Record<'a> {
    kind: u8,
    durable: u64,
    payload: &'a [u8],
}

impl Record<'_> {
    /// Decodes the edit of the record at `offset` in `path`. A mark has none.
    fn edit(&self, path: &Path, offset: usize) -> Result<Option<VersionEdit>> {
        let edit = match self.kind {
            TYPE_EDIT => VersionEdit::decode(self.payload).map(Some),
            TYPE_MARK => Ok(None),
            other => Err(format!("unknown manifest record type {other}, expected 1 or 2")),
        };
        edit.map_err(|detail| Error::corruption(path, offset as u64, detail))
    }
}

/// Decodes the record at the start of `input`, which was read from `offset`.
fn decode_record(number: FileNumber, offset: usize, mut input: &[u8]) -> Option<Record<'_>> {
    let crc = take_u32(&mut input)?;
    let length = u32::from_le_bytes(*input.first_chunk::<4>()?) as usize;
    let checksummed = input.get(..RECORD_HEADER_BYTES - 4 + length)?;
    let crc_matches = extend(context_seed(number.0, offset as u64), checksummed) == crc;
    if !crc_matches && !planted(Bug::ManifestChecksumSkipped) {
        return None;
    }
    let mut fields = &checksummed[5..];
    let durable = take_u64(&mut fields)?;
    Some(Record { kind: checksummed[4], durable, payload: fields })
}

fn encode_header(number: FileNumber, version: u32) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[..8].copy_from_slice(&MAGIC.to_le_bytes());
    header[8..12].copy_from_slice(&version.to_le_bytes());
    header[16..24].copy_from_slice(&number.0.to_le_bytes());
    let crc = extend(context_seed(number.0, 0), &header[..24]);
    header[24..28].copy_from_slice(&crc.to_le_bytes());
    header
}

/// Validates the header, and returns its format version.
fn check_header(path: &Path, number: FileNumber, bytes: &[u8]) -> Result<u32> {
    let Some(header) = bytes.first_chunk::<HEADER_BYTES>() else {
        let detail = format!("manifest of {} bytes is too short for its header", bytes.len());
        return Err(Error::corruption(path, 0, detail));
    };
    // Trust the version only under a valid checksum, so that a flipped bit is not reported as a
    // newer format.
    let crc = extend(context_seed(number.0, 0), &header[..24]).to_le_bytes();
    let (has_magic, version) = (header[..8] == MAGIC.to_le_bytes(), &mut &header[8..12]);
    let version = take_u32(version).unwrap_or(0);
    if has_magic && header[24..28] == crc && version > FORMAT_VERSION {
        return Err(Error::newer_format(path, version));
    }
    if version == 0 || *header != encode_header(number, version) {
        let detail = "manifest header is corrupt or belongs to another file";
        return Err(Error::corruption(path, 0, detail));
    }
    Ok(version)
}

/// The contents of `CURRENT`.
#[derive(Clone, Copy, Debug)]
struct Current {
    number: FileNumber,
    durable_length: u64,
}

fn current(disk: &Arc<dyn Disk>, directory: &Path) -> Result<Option<Current>> {
    let path = directory.join(name::CURRENT);
    let Some(bytes) = read_file(disk, &path, CURRENT_BYTES_MAX)? else { return Ok(None) };
    let text = std::str::from_utf8(&bytes).unwrap_or("");
    let mut words = text.split(' ');
    let number = match words.next().and_then(name::parse) {
        Some(name::FileKind::Manifest(number)) => Some(number),
        _ => None,
    };
    let durable = words.next().and_then(|word| word.strip_prefix("durable=")?.parse().ok());
    let parsed =
        number.zip(durable).map(|(number, durable_length)| Current { number, durable_length });
    match parsed.filter(|parsed| text == encode_current(*parsed)) {
        Some(parsed) => Ok(Some(parsed)),
        None => {
            let detail = "invalid CURRENT file, expected \"MANIFEST-n durable=n crc32c=x\" with a \
                valid checksum";
            Err(Error::corruption(&path, 0, detail))
        }
    }
}

fn encode_current(current: Current) -> String {
    let path = name::manifest(Path::new(""), current.number);
    let text = format!("{} durable={}", path.display(), current.durable_length);
    format!("{text} crc32c={:08x}\n", crc32c::crc32c(text.as_bytes()))
}

/// Atomically replaces `CURRENT`.
fn set_current(disk: &Arc<dyn Disk>, directory: &Path, current: Current) -> Result<()> {
    let path = directory.join(name::CURRENT);
    let temp_path = name::temp_current(directory);
    let mode = OpenMode { exclusive: false, ..OpenMode::CREATE };
    let file = disk.open(&temp_path, mode).context("create", &temp_path)?;
    let text = encode_current(current);
    file.set_size(0).context("truncate", &temp_path)?;
    io::write_full(&*file, 0, text.as_bytes(), false).context("write", &temp_path)?;
    if !planted(Bug::CurrentNotSynced) {
        file.sync_data().context("sync", &temp_path)?;
    }
    disk.rename(&temp_path, &path).context("rename", &temp_path)?;
    if planted(Bug::CurrentDirectorySyncSkipped) {
        return Ok(());
    }
    // Always report `Error::Io`, even on a full disk: `NoSpace` would imply that the old manifest
    // is still current.
    disk.sync_directory(directory).map_err(|error| {
        let source = Arc::new(error);
        Error::Io { operation: "sync", path: directory.to_owned(), source }
    })
}

/// Returns the size above which a manifest that began with `snapshot_bytes` is rewritten, on a disk
/// that has `spare_bytes` for its growth.
pub(crate) fn rewrite_bytes(snapshot_bytes: u64, spare_bytes: u64) -> u64 {
    let readable_bytes = MANIFEST_BYTES_MAX.saturating_sub(snapshot_bytes) / 2;
    let growth_bytes =
        spare_bytes.max(snapshot_bytes / 2).min(readable_bytes.max(MANIFEST_BYTES_SOFT));
    MANIFEST_BYTES_SOFT.max(snapshot_bytes * 4).min(snapshot_bytes + growth_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_manifest_is_rewritten_while_it_can_still_be_read() {
        assert_eq!(rewrite_bytes(100 << 20, u64::MAX), 400 << 20);
        for snapshot_bytes in [300 << 20, 900 << 20] {
            let bytes = rewrite_bytes(snapshot_bytes, u64::MAX);
            assert!(snapshot_bytes < bytes && bytes < MANIFEST_BYTES_MAX);
        }
    }
}
