//! The encoding of the write-ahead log (WAL): frames, fragments, and the headers of the segment and
//! ring buffer files.
//!
//! The WAL is one byte stream, addressed by log sequence number (LSN) and divided into aligned 32
//! KiB *frames*. As in LevelDB's log format, a record is split into *fragments* that never cross a
//! frame boundary. Corruption therefore affects at most the records in its frame, and a reader can
//! resynchronize at the next frame.
//!
//! ```text
//! fragment:  crc u32 │ length u16 │ type u8 │ payload (length bytes)
//!            crc covers the context (epoch, LSN of the fragment), then length, type and payload
//!
//! type       payload
//! 1 Full     a whole record
//! 2 First    │ 3 Middle │ 4 Last: parts of a record
//! 5 SyncMark durable LSN u64: all bytes below it were durable before this fragment was written
//!            or a time mark: bit 63, and milliseconds on the expiry clock in the other bits
//! 6 Seal     nothing; the rest of the frame is unused, the next frame opens a new segment
//! 7 Cancel   nothing; revokes the preceding record, whose append returned an error
//!
//! record:    sequence u64 │ count u32 │ batch (format::batch)
//! frame:     fragments, then fewer than 7 zero bytes (or zeros to its end after a Seal)
//! ```
//!
//! Segments and the ring buffer are reused in place, so every checksum covers the *epoch*, which is
//! incremented at each open, and the LSN, which is never reused within an epoch. Stale bytes from
//! an earlier epoch, an earlier lap of the ring buffer or another file therefore never validate.
//! All valid copies of an LSN in one epoch are identical.
//!
//! The records between a time mark and the next were written within [`TIME_MARK_SPAN_MILLIS`] of
//! its time. That holds only while some keyspace has a TTL. A reader that does not know time marks
//! ignores them, because their value exceeds [`LSN_MAX`].
//!
//! A record whose append failed midway leaves First and Middle fragments without a Last. The next
//! Full or First fragment discards them.
//!
//! ```text
//! segment file:  header block (4096) │ frames from `base` on:  offset = 4096 + (LSN - base)
//!   magic "TRWALSEG" │ version u32 │ crc u32 │ epoch u64 │
//!   slot u64 │ ordinal u64 │ base u64 │ capacity u64 │ zeros
//! ring buffer:   header block (4096) │ `capacity` bytes:       offset = 4096 + LSN % capacity
//!   magic "TRWALRNG" │ version u32 │ crc u32 │ epoch u64 │
//!   0 u64 │ 0 u64 │ 0 u64 │ capacity u64 │ zeros
//!   at 512: durable LSN u64 │ crc u32 over the context (epoch, LSN) and nothing else
//! ```
//! A header's CRC covers the whole block, with the CRC field and the durable LSN field zeroed, in
//! the context (slot, 0). All nonzero header bytes are in the first 512-byte sector, so a torn
//! write leaves either the old or the new header.

use crate::base::checksum::context_checksum;
use crate::base::coding::{take_u32, take_u64};
use crate::base::format_version::DATA_FILE_VERSION;
use crate::base::limits::{BATCH_BYTES_MAX, FORMAT_VERSION, IO_ALIGN};
use crate::base::planted::{Bug, planted};

/// A log sequence number: a byte position in the WAL. It only increases over the lifetime of a
/// database.
pub type Lsn = u64;

/// Largest valid LSN; a larger one indicates corruption. Reaching it would take over a century at 1
/// GB/s.
pub const LSN_MAX: Lsn = 1 << 62;

/// Size of a frame. Fragments never cross a frame boundary.
pub const FRAME_BYTES: usize = 32 << 10;
/// Size of a fragment header.
pub const FRAGMENT_HEADER_BYTES: usize = 7;
/// Size of a record header: the sequence number and the operation count.
pub const RECORD_HEADER_BYTES: usize = 12;
/// Maximum size of a record.
pub const RECORD_BYTES_MAX: usize = RECORD_HEADER_BYTES + BATCH_BYTES_MAX;
/// Payload size of a [`FragmentKind::SyncMark`].
pub const SYNC_MARK_BYTES: usize = 8;
/// The bit that makes a [`FragmentKind::SyncMark`] a time mark.
pub const TIME_MARK_FLAG: u64 = 1 << 63;
/// The time after a time mark during which records need no new one.
pub const TIME_MARK_SPAN_MILLIS: u64 = 500;
/// Size of the header block of a segment or ring buffer file.
pub const WAL_HEADER_BYTES: usize = IO_ALIGN;
/// Offset of the durable LSN in the header block of the ring buffer file.
pub const DURABLE_LSN_OFFSET: usize = 512;
/// Size of the durable LSN and its checksum.
pub const DURABLE_LSN_BYTES: usize = 12;

const SEGMENT_MAGIC: &[u8; 8] = b"TRWALSEG";
const RING_MAGIC: &[u8; 8] = b"TRWALRNG";

const _: () = assert!(FRAME_BYTES.is_multiple_of(IO_ALIGN) && FRAME_BYTES <= u16::MAX as usize + 1);

/// The type of a fragment. The discriminants are stored on disk. 0 is invalid, so that zeroed space
/// never decodes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[repr(u8)]
pub enum FragmentKind {
    /// A whole record.
    Full = 1,
    /// The first part of a record.
    First = 2,
    /// A middle part of a record.
    Middle = 3,
    /// The last part of a record.
    Last = 4,
    /// Records the durable LSN or the time.
    SyncMark = 5,
    /// Ends the segment. The rest of the frame is unused.
    Seal = 6,
    /// Revokes the preceding record.
    Cancel = 7,
}

impl FragmentKind {
    fn from_u8(byte: u8) -> Option<FragmentKind> {
        use FragmentKind::{Cancel, First, Full, Last, Middle, Seal, SyncMark};
        [Full, First, Middle, Last, SyncMark, Seal, Cancel].into_iter().find(|k| *k as u8 == byte)
    }
}

/// A fragment with a valid checksum.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Fragment<'a> {
    /// The type of the fragment.
    pub kind: FragmentKind,
    /// The bytes after the fragment header.
    pub payload: &'a [u8],
}

impl Fragment<'_> {
    /// Returns the size of the fragment, including its header.
    pub fn total_bytes(&self) -> usize {
        FRAGMENT_HEADER_BYTES + self.payload.len()
    }

    /// Returns the durable LSN if this is a sync mark.
    pub fn durable_lsn(&self) -> Option<Lsn> {
        let mut payload = self.payload;
        let is_mark = self.kind == FragmentKind::SyncMark;
        take_u64(&mut payload).filter(|&durable| is_mark && durable <= LSN_MAX)
    }

    /// Returns the time in milliseconds if this is a time mark.
    pub fn time_millis(&self) -> Option<u64> {
        let mut payload = self.payload;
        let value = take_u64(&mut payload).filter(|_| self.kind == FragmentKind::SyncMark)?;
        value.checked_sub(TIME_MARK_FLAG)
    }
}

/// Rounds `lsn` up to a frame boundary.
#[inline]
pub fn frame_ceil(lsn: Lsn) -> Lsn {
    lsn.next_multiple_of(FRAME_BYTES as u64)
}

/// Returns the number of bytes from `lsn` to the end of its frame, from 1 byte to 32 KiB.
#[inline]
pub fn frame_remaining(lsn: Lsn) -> usize {
    FRAME_BYTES - (lsn % FRAME_BYTES as u64) as usize
}

/// Returns an upper bound on the WAL space that a record of `length` bytes needs. Includes fragment
/// headers, frame padding, a sync mark before the record and a Cancel after it.
#[inline]
pub fn framed_bytes_max(length: usize) -> usize {
    const OVERHEAD_BYTES: usize = 5 * FRAGMENT_HEADER_BYTES + SYNC_MARK_BYTES;
    length
        + OVERHEAD_BYTES
        + FRAGMENT_HEADER_BYTES * (1 + length / (FRAME_BYTES - FRAGMENT_HEADER_BYTES))
}

/// Fills in the header of a fragment that will be stored at `lsn`. `bytes` is the space for the
/// header, followed by the payload.
#[inline]
pub fn write_fragment_header(epoch: u64, lsn: Lsn, kind: FragmentKind, bytes: &mut [u8]) {
    debug_assert!(bytes.len() <= frame_remaining(lsn), "a fragment never crosses a frame");
    let length = (bytes.len() - FRAGMENT_HEADER_BYTES) as u16;
    bytes[4..6].copy_from_slice(&length.to_le_bytes());
    bytes[6] = kind as u8;
    let crc = context_checksum(epoch, lsn, &bytes[4..]);
    bytes[..4].copy_from_slice(&crc.to_le_bytes());
}

/// Decodes the fragment at the start of `bytes`, which hold the rest of the frame from `lsn`.
/// Returns `None` if there is no valid fragment.
#[inline]
pub fn decode_fragment(epoch: u64, lsn: Lsn, bytes: &[u8]) -> Option<Fragment<'_>> {
    let kind = FragmentKind::from_u8(*bytes.get(6)?)?;
    let length = usize::from(u16::from_le_bytes([bytes[4], bytes[5]]));
    let expected_length = match kind {
        FragmentKind::SyncMark => SYNC_MARK_BYTES,
        FragmentKind::Seal | FragmentKind::Cancel => 0,
        _ => length,
    };
    let end = FRAGMENT_HEADER_BYTES + length;
    if length != expected_length || end > bytes.len().min(frame_remaining(lsn)) {
        return None;
    }
    let crc = u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]);
    let crc_matches = crc == context_checksum(epoch, lsn, &bytes[4..end]);
    if !crc_matches && !planted(Bug::FragmentChecksumSkipped) {
        return None;
    }
    Some(Fragment { kind, payload: &bytes[FRAGMENT_HEADER_BYTES..end] })
}

/// Encodes a record header.
#[inline]
pub fn encode_record_header(sequence: u64, count: u32) -> [u8; RECORD_HEADER_BYTES] {
    let mut header = [0; RECORD_HEADER_BYTES];
    header[..8].copy_from_slice(&sequence.to_le_bytes());
    header[8..].copy_from_slice(&count.to_le_bytes());
    header
}

/// A decoded WAL record, which holds one write batch.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Record<'a> {
    /// Sequence number of the record's first operation.
    pub sequence: u64,
    /// Number of operations.
    pub count: u32,
    /// The encoded operations.
    pub batch: &'a [u8],
}

/// Reassembles fragments into records. Output lags by one fragment, because a record is final only
/// if the next fragment is not a Cancel.
#[derive(Debug, Default)]
pub struct Assembler {
    bytes: Vec<u8>,
    state: State,
}

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
enum State {
    #[default]
    Empty,
    Partial,
    Complete,
}

impl Assembler {
    /// Returns the pending record if it is complete and not revoked by `next`, the kind of the
    /// following fragment. Call this before each [`push`](Assembler::push), and with `None` at the
    /// end of the WAL.
    ///
    /// # Errors
    /// Fails if the record is too short for its header, which no writer produces.
    pub fn take_record(
        &mut self,
        next: Option<FragmentKind>,
    ) -> Result<Option<Record<'_>>, &'static str> {
        if self.state != State::Complete {
            return Ok(None);
        }
        self.state = State::Empty;
        if next == Some(FragmentKind::Cancel) {
            return Ok(None);
        }
        let mut input = &self.bytes[..];
        let header = take_u64(&mut input).zip(take_u32(&mut input));
        let (sequence, count) = header.ok_or("record is too short for its header")?;
        Ok(Some(Record { sequence, count, batch: input }))
    }

    /// Adds a fragment.
    ///
    /// # Errors
    /// Fails if a Middle or Last fragment has no First, or if the record exceeds the size limit. No
    /// writer produces either.
    pub fn push(&mut self, fragment: Fragment<'_>) -> Result<(), &'static str> {
        use FragmentKind::{Cancel, First, Full, Last, Middle, Seal, SyncMark};
        match fragment.kind {
            Full | First => self.bytes.clear(),
            Middle | Last if self.state != State::Partial => {
                return Err("Middle or Last fragment without a First fragment");
            }
            Middle | Last => {}
            Cancel => {
                self.state = State::Empty;
                return Ok(());
            }
            SyncMark | Seal => return Ok(()),
        }
        if self.bytes.len() + fragment.payload.len() > RECORD_BYTES_MAX {
            return Err("record exceeds the size limit");
        }
        self.bytes.extend_from_slice(fragment.payload);
        self.state =
            if matches!(fragment.kind, Full | Last) { State::Complete } else { State::Partial };
        Ok(())
    }

    /// Returns true if a record has been started but is not complete.
    pub fn has_partial_record(&self) -> bool {
        self.state == State::Partial
    }
}

/// Returns the largest durable LSN among the sync marks in `bytes`, which is all or part of a
/// frame. Tries every byte offset, because the fragments before a mark may be corrupt. `verify`
/// checks the candidate at an offset and returns its durable LSN.
pub fn find_durable_lsn(bytes: &[u8], verify: impl Fn(usize) -> Option<Lsn>) -> Option<Lsn> {
    const MARK_BYTES: usize = FRAGMENT_HEADER_BYTES + SYNC_MARK_BYTES;
    const SCAN_CHUNK_BYTES: usize = 64;
    let candidate_count = (bytes.len() + 1).saturating_sub(MARK_BYTES);
    // Match the constant part of a sync mark's header: length and type.
    let is_mark_header = |header: &[u8]| {
        (header[0] == SYNC_MARK_BYTES as u8)
            & (header[1] == 0)
            & (header[2] == FragmentKind::SyncMark as u8)
    };
    let mut durable_max = None;
    for chunk in (0..candidate_count).step_by(SCAN_CHUNK_BYTES) {
        let chunk_end = candidate_count.min(chunk + SCAN_CHUNK_BYTES);
        // Branch-free, so that the compiler vectorizes it. Recovery may scan a whole recycled
        // segment this way.
        let headers = bytes[chunk + 4..chunk_end + 6].windows(3);
        if headers.fold(false, |any, header| any | is_mark_header(header)) {
            let marks =
                (chunk..chunk_end).filter(|&offset| is_mark_header(&bytes[offset + 4..offset + 7]));
            durable_max = marks.filter_map(&verify).max().max(durable_max);
        }
    }
    durable_max
}

/// Header block of a segment file.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct SegmentHeader {
    /// The epoch in which the segment was written.
    pub epoch: u64,
    /// The number in the file name.
    pub slot: u64,
    /// Index of the segment within its epoch.
    pub ordinal: u64,
    /// LSN of the first byte after the header block.
    pub base: Lsn,
    /// Maximum number of WAL bytes in the segment.
    pub capacity: u64,
}

impl SegmentHeader {
    /// Encodes the header block.
    pub fn encode(&self) -> [u8; WAL_HEADER_BYTES] {
        let words = [self.epoch, self.slot, self.ordinal, self.base, self.capacity];
        encode_block(SEGMENT_MAGIC, self.slot, words)
    }

    /// Decodes the header block of the segment file with number `slot`.
    ///
    /// # Errors
    /// [`HeaderError`] if the block is invalid or has a newer format version.
    pub fn decode(slot: u64, block: &[u8]) -> Result<SegmentHeader, HeaderError> {
        let [epoch, stored_slot, ordinal, base, capacity] =
            decode_block(SEGMENT_MAGIC, slot, block)?;
        let aligned = [base, capacity].iter().all(|n| n.is_multiple_of(FRAME_BYTES as u64));
        if stored_slot != slot || !aligned || capacity == 0 || base > LSN_MAX || capacity > LSN_MAX
        {
            return Err(HeaderError::Invalid);
        }
        Ok(SegmentHeader { epoch, slot, ordinal, base, capacity })
    }
}

/// Header block of the ring buffer file.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct RingHeader {
    /// The epoch in which the file was written.
    pub epoch: u64,
    /// Size of the ring buffer, excluding the header block.
    pub capacity: u64,
}

impl RingHeader {
    /// Encodes the header block, without a durable LSN.
    pub fn encode(&self) -> [u8; WAL_HEADER_BYTES] {
        encode_block(RING_MAGIC, 0, [self.epoch, 0, 0, 0, self.capacity])
    }

    /// Decodes the header block.
    ///
    /// # Errors
    /// [`HeaderError`] if the block is invalid or has a newer format version.
    pub fn decode(block: &[u8]) -> Result<RingHeader, HeaderError> {
        let [epoch, _, _, _, capacity] = decode_block(RING_MAGIC, 0, block)?;
        if capacity == 0 || !capacity.is_multiple_of(FRAME_BYTES as u64) {
            return Err(HeaderError::Invalid);
        }
        Ok(RingHeader { epoch, capacity })
    }
}

/// Encodes the durable LSN for the ring buffer's header block.
pub fn encode_durable_lsn(epoch: u64, durable: Lsn) -> [u8; DURABLE_LSN_BYTES] {
    let mut bytes = [0; DURABLE_LSN_BYTES];
    bytes[..8].copy_from_slice(&durable.to_le_bytes());
    bytes[8..].copy_from_slice(&context_checksum(epoch, durable, &[]).to_le_bytes());
    bytes
}

/// Decodes the durable LSN from the ring buffer's header block. Returns `None` if it is absent or
/// torn.
pub fn decode_durable_lsn(epoch: u64, block: &[u8]) -> Option<Lsn> {
    let mut input = block.get(DURABLE_LSN_OFFSET..DURABLE_LSN_OFFSET + DURABLE_LSN_BYTES)?;
    let durable = take_u64(&mut input)?;
    (take_u32(&mut input)? == context_checksum(epoch, durable, &[]) && durable <= LSN_MAX)
        .then_some(durable)
}

/// An error from decoding a header block.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum HeaderError {
    /// The block is zeroed, torn or corrupt. The file is treated as empty.
    Invalid,
    /// The block is intact, but has this newer format version.
    NewerFormat(u32),
}

const VERSION_OFFSET: usize = 8;
const CRC_OFFSET: usize = 12;
const WORDS_OFFSET: usize = 16;

fn encode_block(magic: &[u8; 8], checksum_context: u64, words: [u64; 5]) -> [u8; WAL_HEADER_BYTES] {
    let mut block = [0; WAL_HEADER_BYTES];
    block[..8].copy_from_slice(magic);
    block[VERSION_OFFSET..CRC_OFFSET].copy_from_slice(&DATA_FILE_VERSION.to_le_bytes());
    for (field, word) in block[WORDS_OFFSET..].chunks_exact_mut(8).zip(words) {
        field.copy_from_slice(&word.to_le_bytes());
    }
    let crc = context_checksum(checksum_context, 0, &block);
    block[CRC_OFFSET..WORDS_OFFSET].copy_from_slice(&crc.to_le_bytes());
    block
}

fn decode_block(
    magic: &[u8; 8],
    checksum_context: u64,
    block: &[u8],
) -> Result<[u64; 5], HeaderError> {
    let mut copy: [u8; WAL_HEADER_BYTES] = block.try_into().map_err(|_| HeaderError::Invalid)?;
    let crc = [12, 13, 14, 15].map(|offset: usize| std::mem::take(&mut copy[offset]));
    copy[DURABLE_LSN_OFFSET..DURABLE_LSN_OFFSET + DURABLE_LSN_BYTES].fill(0);
    if copy[..8] != magic[..] || crc != context_checksum(checksum_context, 0, &copy).to_le_bytes() {
        return Err(HeaderError::Invalid);
    }
    let mut input = &copy[VERSION_OFFSET..CRC_OFFSET];
    match take_u32(&mut input) {
        Some(version) if version > FORMAT_VERSION => return Err(HeaderError::NewerFormat(version)),
        _ => {}
    }
    let mut input = &copy[WORDS_OFFSET..];
    let mut words = [0; 5];
    for word in &mut words {
        *word = take_u64(&mut input).ok_or(HeaderError::Invalid)?;
    }
    Ok(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fragment(epoch: u64, lsn: Lsn, kind: FragmentKind, payload: &[u8]) -> Vec<u8> {
        let mut bytes = vec![0; FRAGMENT_HEADER_BYTES];
        bytes.extend_from_slice(payload);
        write_fragment_header(epoch, lsn, kind, &mut bytes);
        bytes
    }

    #[test]
    fn fragment_from_another_lap_or_epoch_is_rejected() {
        let bytes = fragment(3, 4096, FragmentKind::Full, b"payload");
        let decoded = decode_fragment(3, 4096, &bytes).unwrap();
        assert_eq!((decoded.kind, decoded.payload), (FragmentKind::Full, &b"payload"[..]));
        assert_eq!(decode_fragment(4, 4096, &bytes), None);
        assert_eq!(decode_fragment(3, 4096 + (4 << 20), &bytes), None);
        assert_eq!(decode_fragment(3, 0, &[0; 64]), None);
    }

    #[test]
    fn fragment_bit_flips_and_truncation_are_detected() {
        let bytes = fragment(3, 4096, FragmentKind::Middle, &[0xa5; 100]);
        for bit in 0..bytes.len() * 8 {
            let mut copy = bytes.clone();
            copy[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode_fragment(3, 4096, &copy), None, "bit {bit}");
        }
        for length in 0..bytes.len() {
            assert_eq!(decode_fragment(3, 4096, &bytes[..length]), None, "truncated at {length}");
        }
        // A fragment must not cross the frame boundary, even if more bytes are available.
        let lsn = FRAME_BYTES as u64 - 20;
        let mut long = vec![0; 200];
        long[4..7].copy_from_slice(&[14, 0, 1]);
        let crc = context_checksum(3, lsn, &long[4..21]);
        long[..4].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(decode_fragment(3, lsn, &long), None);
    }

    #[test]
    fn header_bit_flips_are_detected() {
        let header =
            SegmentHeader { epoch: 9, slot: 4, ordinal: 2, base: 1 << 20, capacity: 1 << 20 };
        let block = header.encode();
        assert_eq!(SegmentHeader::decode(4, &block), Ok(header));
        assert_eq!(SegmentHeader::decode(5, &block), Err(HeaderError::Invalid));
        let durable_lsn = DURABLE_LSN_OFFSET * 8..(DURABLE_LSN_OFFSET + DURABLE_LSN_BYTES) * 8;
        for bit in (0..WAL_HEADER_BYTES * 8).filter(|bit| !durable_lsn.contains(bit)) {
            let mut copy = block;
            copy[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(SegmentHeader::decode(4, &copy), Err(HeaderError::Invalid), "bit {bit}");
        }
        let mut newer = block;
        newer[VERSION_OFFSET] = 77;
        newer[CRC_OFFSET..WORDS_OFFSET].fill(0);
        let crc = context_checksum(4, 0, &newer);
        newer[CRC_OFFSET..WORDS_OFFSET].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(SegmentHeader::decode(4, &newer), Err(HeaderError::NewerFormat(77)));
    }

    #[test]
    fn durable_lsn_keeps_ring_header_valid_and_is_ignored_if_torn() {
        let header = RingHeader { epoch: 5, capacity: 128 << 10 };
        let mut block = header.encode();
        assert_eq!(decode_durable_lsn(5, &block), None);
        let durable_lsn = encode_durable_lsn(5, 777);
        block[DURABLE_LSN_OFFSET..DURABLE_LSN_OFFSET + 5].copy_from_slice(&durable_lsn[..5]);
        assert_eq!(decode_durable_lsn(5, &block), None);
        block[DURABLE_LSN_OFFSET..DURABLE_LSN_OFFSET + DURABLE_LSN_BYTES]
            .copy_from_slice(&durable_lsn);
        assert_eq!(decode_durable_lsn(5, &block), Some(777));
        assert_eq!(decode_durable_lsn(6, &block), None);
        assert_eq!(RingHeader::decode(&block), Ok(header));
    }

    #[test]
    fn cancelled_and_incomplete_records_are_dropped() {
        use FragmentKind::{Cancel, First, Full, Last, Middle, SyncMark};
        let record = |text: &str| [&encode_record_header(1, 1)[..], text.as_bytes()].concat();
        let (one, two, three) = (record("one"), record("two"), record("three"));
        let steps: [(FragmentKind, &[u8]); 8] = [
            (Full, &one),
            (Full, &two),
            (Cancel, &[]),
            (First, &one),
            (Middle, &two),
            (First, &three[..5]),
            (Last, &three[5..]),
            (SyncMark, &[0; 8]),
        ];
        let mut assembler = Assembler::default();
        let mut batches = Vec::new();
        for (kind, payload) in steps {
            if let Some(record) = assembler.take_record(Some(kind)).unwrap() {
                batches.push(record.batch.to_vec());
            }
            assembler.push(Fragment { kind, payload }).unwrap();
        }
        assert_eq!(assembler.take_record(None), Ok(None));
        assert_eq!(batches, [b"one".to_vec(), b"three".to_vec()]);
        assert!(assembler.push(Fragment { kind: Last, payload: b"x" }).is_err());
        assembler.push(Fragment { kind: Full, payload: b"short" }).unwrap();
        assert!(assembler.take_record(None).is_err());
    }

    #[test]
    fn sync_mark_after_corruption_is_found_at_any_offset() {
        for offset in [0, 1, 500, FRAME_BYTES - 15] {
            let mut frame = vec![0xee; FRAME_BYTES];
            let mark = fragment(1, offset as u64, FragmentKind::SyncMark, &42u64.to_le_bytes());
            frame[offset..offset + mark.len()].copy_from_slice(&mark);
            let verify =
                |offset| decode_fragment(1, offset as u64, &frame[offset..])?.durable_lsn();
            assert_eq!(find_durable_lsn(&frame, verify), Some(42));
            let other = |offset| decode_fragment(2, offset as u64, &frame[offset..])?.durable_lsn();
            assert_eq!(find_durable_lsn(&frame, other), None);
        }
    }
}
