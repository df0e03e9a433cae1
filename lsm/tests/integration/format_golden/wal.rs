//! Decodes the WAL as specified in docs/internals/format.md.
//!
//! The WAL is a byte stream addressed by LSN and divided into 32 KiB frames. Each record (a write
//! batch) is stored as one or more checksummed fragments, which never cross a frame boundary. The
//! stream is stored in segment files (`.wal`), and its most recent part also in a ring buffer
//! (`RING`). Each open of the database starts a new epoch. Checksums cover the epoch and the LSN,
//! so stale bytes never validate. The durable LSN is the position below which the WAL is known to
//! have been synced.
//!
//! Fragment types: 1 full, 2 first, 3 middle, 4 last, 5 sync mark, 6 seal, 7 cancel.

use super::bytes::{Reader, crc};
use super::{Entry, Files};

const HEADER_BYTES: usize = 4096;
const FRAME_BYTES: usize = 32 << 10;
const BLOCK_BYTES: usize = 4096;

struct Segment<'a> {
    epoch: u64,
    base_lsn: u64,
    data: &'a [u8],
}

struct Ring<'a> {
    epoch: u64,
    durable_lsn: u64,
    data: &'a [u8],
}

/// The operations in the WAL, and statistics on which parts of the format they cover.
#[derive(Debug, Default)]
pub struct WalSummary {
    pub entries: Vec<Entry>,
    /// Fragment counts by type, in both the current epoch and the segments of earlier epochs.
    pub fragments: [usize; 8],
    pub end: u64,
    pub durable_lsn: u64,
}

fn decode_header(label: &str, magic: &[u8], owner: u64, bytes: &[u8]) -> Option<[u64; 5]> {
    let mut block = bytes[..HEADER_BYTES].to_vec();
    if block.iter().all(|&byte| byte == 0) {
        return None; // A preallocated segment that has not been used yet.
    }
    let mut reader = Reader::new(label, &bytes[..HEADER_BYTES]);
    assert_eq!(reader.take(8), magic);
    reader.version();
    let checksum = reader.u32();
    let words = [reader.u64(), reader.u64(), reader.u64(), reader.u64(), reader.u64()];
    reader.expect_zeros(512 - reader.position);
    reader.take(12);
    reader.expect_zeros(HEADER_BYTES - reader.position);
    reader.finish();
    block[12..16].fill(0);
    block[512..524].fill(0);
    assert_eq!(checksum, crc(owner, 0, &[&block]), "{label}: header checksum mismatch");
    Some(words)
}

fn decode_segment<'a>(file_number: u64, bytes: &'a [u8]) -> Option<Segment<'a>> {
    assert_eq!(bytes.len() % BLOCK_BYTES, 0, "a segment must consist of whole blocks");
    assert!(
        bytes[512..524].iter().all(|&byte| byte == 0),
        "only the ring buffer may store a durable LSN"
    );
    let [epoch, stored_number, _ordinal, base_lsn, capacity] =
        decode_header("segment", b"TRWALSEG", file_number, bytes)?;
    assert_eq!(stored_number, file_number);
    assert!(
        base_lsn % FRAME_BYTES as u64 == 0 && capacity % FRAME_BYTES as u64 == 0 && capacity > 0
    );
    assert!((bytes.len() - HEADER_BYTES) as u64 <= capacity);
    Some(Segment { epoch, base_lsn, data: &bytes[HEADER_BYTES..] })
}

fn decode_ring(bytes: &[u8]) -> Ring<'_> {
    let words = decode_header("ring", b"TRWALRNG", 0, bytes);
    let [epoch, zero1, zero2, zero3, capacity] = words.expect("the ring buffer must have a header");
    assert_eq!([zero1, zero2, zero3], [0; 3]);
    assert_eq!(
        capacity as usize,
        bytes.len() - HEADER_BYTES,
        "the ring buffer's size must match its capacity"
    );
    let mut reader = Reader::new("durable LSN", &bytes[512..524]);
    let (durable_lsn, checksum) = (reader.u64(), reader.u32());
    if checksum != crc(epoch, durable_lsn, &[]) {
        assert_eq!(
            (durable_lsn, checksum),
            (0, 0),
            "a durable LSN without a valid checksum must be all zeros"
        );
    }
    Ring { epoch, durable_lsn, data: &bytes[HEADER_BYTES..] }
}

/// Decodes the fragment at `lsn`, which starts at `bytes[0]`. Returns its type and payload, or
/// `None` if it is invalid or extends past the end of the frame.
fn decode_fragment(epoch: u64, lsn: u64, bytes: &[u8]) -> Option<(u8, &[u8])> {
    let remaining = FRAME_BYTES - (lsn % FRAME_BYTES as u64) as usize;
    let bytes = &bytes[..bytes.len().min(remaining)];
    let checksum = u32::from_le_bytes(bytes.get(..4)?.try_into().unwrap());
    let length = u16::from_le_bytes(bytes.get(4..6)?.try_into().unwrap()) as usize;
    let kind = *bytes.get(6)?;
    let payload = bytes.get(7..7 + length)?;
    (1..=7).contains(&kind).then_some(())?;
    (checksum == crc(epoch, lsn, &[&bytes[4..7 + length]])).then_some((kind, payload))
}

/// Returns the LSN of the fragment that follows one at `lsn` with `length` payload bytes. That is
/// the start of the next frame after a seal, or if the current frame has no room for a header.
fn next_fragment_lsn(lsn: u64, kind: u8, length: usize) -> u64 {
    let next = lsn + 7 + length as u64;
    let remaining = FRAME_BYTES as u64 - next % FRAME_BYTES as u64;
    if remaining < 7 || kind == 6 && remaining < FRAME_BYTES as u64 {
        next + remaining
    } else {
        next
    }
}

/// Returns the possible contents of the frame that contains `lsn`, from `lsn` on: the segment's
/// copy, the ring buffer's copy, and each mix of leading segment blocks with trailing ring blocks.
fn frame_candidates(segments: &[Segment<'_>], ring: Option<&Ring<'_>>, lsn: u64) -> Vec<Vec<u8>> {
    let frame_offset = (lsn % FRAME_BYTES as u64) as usize;
    let frame_lsn = lsn - frame_offset as u64;
    let segment_bytes =
        segments.iter().rev().find(|segment| segment.base_lsn <= lsn).map(|segment| {
            let start_offset = ((frame_lsn - segment.base_lsn) as usize).min(segment.data.len());
            &segment.data[start_offset..segment.data.len().min(start_offset + FRAME_BYTES)]
        });
    let segment_bytes = segment_bytes.unwrap_or(&[]);
    let mut candidates = vec![segment_bytes.to_vec()];
    if let Some(ring) = ring {
        let start_offset = frame_lsn as usize % ring.data.len();
        let mut mixed = ring.data[start_offset..start_offset + FRAME_BYTES].to_vec();
        candidates.push(mixed.clone());
        for block in (0..segment_bytes.len()).step_by(BLOCK_BYTES) {
            mixed[block..block + BLOCK_BYTES]
                .copy_from_slice(&segment_bytes[block..block + BLOCK_BYTES]);
            candidates.push(mixed.clone());
        }
    }
    candidates.retain(|bytes| bytes.len() > frame_offset);
    candidates.iter().map(|bytes| bytes[frame_offset..].to_vec()).collect()
}

/// Decodes the write batch in `record` and appends its operations to `entries`.
pub fn decode_operations(record: &[u8], entries: &mut Vec<Entry>) {
    let mut reader = Reader::new("record", record);
    let first = reader.u64();
    let count = reader.u32();
    for index in 0..u64::from(count) {
        let kind = reader.u8();
        let keyspace = reader.varint();
        let key_length = reader.varint() as usize;
        let value_length = match kind {
            0 => 0,
            1..=3 => reader.varint() as usize,
            other => panic!("unknown operation kind {other}"),
        };
        let key = reader.take(key_length).to_vec();
        let value = reader.take(value_length).to_vec();
        entries.push(Entry { keyspace, key, sequence: first + index, kind, value });
    }
    reader.finish();
}

/// Asserts that no valid fragment of `epoch` starts anywhere in `bytes`. `lsn` maps an offset in
/// `bytes` to its LSN.
fn assert_no_valid_fragment(label: &str, epoch: u64, bytes: &[u8], lsn: impl Fn(usize) -> u64) {
    for offset in 0..bytes.len() {
        // A fragment can start only where the type byte is valid.
        if bytes.get(offset + 6).is_some_and(|kind| (1..=7).contains(kind)) {
            assert_eq!(
                decode_fragment(epoch, lsn(offset), &bytes[offset..]),
                None,
                "{label}: unexpected valid fragment at offset {offset}"
            );
        }
    }
}

/// Decodes and checks the WAL of `epoch` from the LSN `start`. The last three arguments come from
/// the manifest.
pub fn decode(files: &Files, epoch: u64, start: u64, manifest_durable_lsn: u64) -> WalSummary {
    let mut summary = WalSummary::default();
    let mut segments = Vec::new();
    for (name, bytes) in files {
        if let Some(file_number) = name.strip_suffix(".wal") {
            let decoded = decode_segment(file_number.parse().unwrap(), bytes);
            assert!(
                decoded.is_some() || bytes.iter().all(|&byte| byte == 0),
                "{name}: a segment without a header must be all zeros"
            );
            segments.extend(decoded);
        }
    }
    let ring_file = files.get("RING").map(|bytes| decode_ring(bytes));
    summary.durable_lsn =
        ring_file.as_ref().map_or(0, |ring| ring.durable_lsn).max(manifest_durable_lsn);
    let ring_file = ring_file.filter(|ring| ring.epoch == epoch);
    let (mut current_segments, old_segments): (Vec<_>, Vec<_>) =
        segments.into_iter().partition(|segment| segment.epoch == epoch);
    current_segments.sort_by_key(|segment| segment.base_lsn);
    old_segments.iter().for_each(|segment| check_old_segment(segment, &mut summary));

    // Follow the chain of valid fragments, and rebuild its exact bytes in `canonical`.
    let start = start.next_multiple_of(FRAME_BYTES as u64);
    let mut canonical = Vec::new();
    let mut lsn = start;
    let mut record: Option<Vec<u8>> = None;
    let mut complete_record: Option<Vec<u8>> = None;
    loop {
        let copies = frame_candidates(&current_segments, ring_file.as_ref(), lsn);
        let decoded = copies.iter().find_map(|bytes| decode_fragment(epoch, lsn, bytes));
        let Some((kind, payload)) = decoded else { break };
        summary.fragments[usize::from(kind)] += 1;
        let cancelled = kind == 7;
        complete_record
            .take()
            .filter(|_| !cancelled)
            .iter()
            .for_each(|r| decode_operations(r, &mut summary.entries));
        match kind {
            1 => (record, complete_record) = (None, Some(payload.to_vec())),
            2 => record = Some(payload.to_vec()),
            3 | 4 => {
                let mut bytes =
                    record.take().expect("a middle or last fragment must follow a first fragment");
                bytes.extend_from_slice(payload);
                if kind == 3 { record = Some(bytes) } else { complete_record = Some(bytes) }
            }
            5 => {
                let mut mark = Reader::new("sync mark", payload);
                // With bit 63 set, the value is a time instead.
                let durable_lsn = Some(mark.u64()).filter(|value| value >> 63 == 0);
                summary.durable_lsn = summary.durable_lsn.max(durable_lsn.unwrap_or(0));
                mark.finish();
            }
            _ => assert!(payload.is_empty(), "seal and cancel fragments must be empty"),
        }
        let next = next_fragment_lsn(lsn, kind, payload.len());
        let image = encode_fragment(epoch, lsn, kind, payload);
        canonical.extend_from_slice(&image);
        canonical.resize((next - start) as usize, 0);
        lsn = next;
    }
    complete_record.iter().for_each(|bytes| decode_operations(bytes, &mut summary.entries));
    assert!(
        lsn >= summary.durable_lsn,
        "the WAL ends at {lsn}, before its durable LSN {}",
        summary.durable_lsn
    );
    summary.end = lsn;
    check_all_bytes(&current_segments, ring_file.as_ref(), epoch, start, &canonical);
    summary
}

fn encode_fragment(epoch: u64, lsn: u64, kind: u8, payload: &[u8]) -> Vec<u8> {
    let mut bytes = vec![0; 4];
    bytes.extend_from_slice(&(payload.len() as u16).to_le_bytes());
    bytes.push(kind);
    bytes.extend_from_slice(payload);
    let checksum = crc(epoch, lsn, &[&bytes[4..]]);
    bytes[..4].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

/// Asserts that every byte of the current epoch's segments and of the ring buffer either matches
/// the fragment chain or is unused. Unused bytes are the padding of the last written block,
/// preallocated space, and data from an earlier use of the file.
fn check_all_bytes(
    current_segments: &[Segment<'_>],
    ring: Option<&Ring<'_>>,
    epoch: u64,
    start: u64,
    canonical: &[u8],
) {
    for (index, segment) in current_segments.iter().enumerate() {
        let next_base_lsn = current_segments.get(index + 1).map_or(u64::MAX, |next| next.base_lsn);
        let expected_byte =
            |lsn: u64| (lsn >= start).then(|| canonical.get((lsn - start) as usize))?;
        let mut live = 0;
        for (offset, byte) in segment.data.iter().enumerate() {
            let lsn = segment.base_lsn + offset as u64;
            if lsn >= next_base_lsn || lsn >= start && expected_byte(lsn) != Some(byte) {
                break;
            }
            live = offset + 1;
        }
        assert_no_valid_fragment("segment", epoch, &segment.data[live..], |offset| {
            segment.base_lsn + (live + offset) as u64
        });
    }
    let Some(ring) = ring else { return };
    let end = start + canonical.len() as u64;
    let capacity = ring.data.len() as u64;
    let live = start.max(end.saturating_sub(capacity))..end;
    for lsn in live.clone() {
        let byte = canonical[(lsn - start) as usize];
        assert_eq!(
            ring.data[(lsn % capacity) as usize],
            byte,
            "the ring buffer differs at LSN {lsn}"
        );
    }
    // The rest of the ring buffer must hold no fragment that would be valid after the WAL's end.
    let unused_bytes = capacity - (live.end - live.start);
    let bytes: Vec<u8> =
        (0..unused_bytes).map(|offset| ring.data[((end + offset) % capacity) as usize]).collect();
    assert_no_valid_fragment("ring", epoch, &bytes, |offset| end + offset as u64);
}

/// Checks a segment of an earlier epoch, using the epoch in its own header.
fn check_old_segment(segment: &Segment<'_>, summary: &mut WalSummary) {
    let mut lsn = segment.base_lsn;
    loop {
        let offset = (lsn - segment.base_lsn) as usize;
        let Some(rest) = segment.data.get(offset..) else { break };
        let Some((kind, payload)) = decode_fragment(segment.epoch, lsn, rest) else { break };
        summary.fragments[usize::from(kind)] += 1;
        let next = next_fragment_lsn(lsn, kind, payload.len());
        let gap = &rest[7 + payload.len()..rest.len().min((next - lsn) as usize)];
        assert!(gap.iter().all(|&byte| byte == 0), "the padding up to the next frame must be zero");
        lsn = next;
    }
    let rest = segment.data.get((lsn - segment.base_lsn) as usize..).unwrap_or(&[]);
    assert_no_valid_fragment("old segment", segment.epoch, rest, |offset| lsn + offset as u64);
}
