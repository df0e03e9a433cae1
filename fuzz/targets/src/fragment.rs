//! Fuzzes the WAL encoding, in which records are split into fragments within 32 KiB frames
//! (RocksDB's log blocks). The epoch increases each time the database is opened, and every checksum
//! covers it.
//!
//! ```text
//! input:  mode u8 │ epoch u8 │ frame u8 │ WAL bytes, starting at that frame
//!         odd modes fix the checksums
//! ```
//!
//! Invariants:
//! - Decoding consecutive fragments terminates, and each fragment re-encodes to the same bytes.
//! - Fragments are assembled into records in order, or rejected.
//! - The search for a frame's durable LSN agrees with a brute-force search at every byte offset.
//!
//! Memory use is one copy of the input.

use crate::input::Input;
use crate::{Target, fix_checksums};
use treering_lsm::format::batch::BatchReader;
use treering_lsm::format::log::{
    Assembler, FRAGMENT_HEADER_BYTES, FRAME_BYTES, FragmentKind, decode_fragment,
    encode_record_header, find_durable_lsn, frame_ceil, frame_remaining, write_fragment_header,
};

pub(crate) const TARGET: Target = Target {
    name: "fragment",
    invariant: "decoding WAL fragments terminates, and their records are assembled or rejected",
    run,
    seeds,
};

fn run(data: &[u8]) {
    let mut input = Input::new(data);
    let mode = input.u8();
    let epoch = u64::from(input.u8());
    let start = u64::from(input.u8()) * FRAME_BYTES as u64;
    let mut bytes = input.rest().to_vec();
    if !mode.is_multiple_of(2) {
        fix_checksums::fragments(&mut bytes, epoch, start);
    }
    check_fragments(&bytes, epoch, start);
    for (number, frame) in bytes.chunks(FRAME_BYTES).enumerate() {
        let lsn = start + (number * FRAME_BYTES) as u64;
        let durable_lsn_at = |offset: usize| {
            decode_fragment(epoch, lsn + offset as u64, &frame[offset..])?.durable_lsn()
        };
        assert_eq!(
            find_durable_lsn(frame, durable_lsn_at),
            (0..frame.len()).filter_map(durable_lsn_at).max()
        );
    }
}

fn check_fragments(bytes: &[u8], epoch: u64, start: u64) {
    let mut lsn = start;
    let mut assembler = Assembler::default();
    let mut recovered_bytes = 0;
    loop {
        if frame_remaining(lsn) < FRAGMENT_HEADER_BYTES {
            lsn = frame_ceil(lsn);
        }
        let offset = (lsn - start) as usize;
        let Some(fragment) = bytes.get(offset..).and_then(|rest| decode_fragment(epoch, lsn, rest))
        else {
            break;
        };
        let stored = &bytes[offset..offset + fragment.total_bytes()];
        assert!(stored.len() <= frame_remaining(lsn));
        let mut reencoded = stored.to_vec();
        write_fragment_header(epoch, lsn, fragment.kind, &mut reencoded);
        assert_eq!(reencoded, stored);
        let Ok(record) = assembler.take_record(Some(fragment.kind)) else { return };
        if let Some(record) = record {
            recovered_bytes += record.batch.len();
            BatchReader::new(record.batch, record.count).for_each(drop);
        }
        if assembler.push(fragment).is_err() {
            return;
        }
        lsn += fragment.total_bytes() as u64;
        if fragment.kind == FragmentKind::Seal {
            lsn = frame_ceil(lsn);
        }
    }
    // The input may end in the middle of a record.
    let _last_record = assembler.take_record(None);
    assert!(recovered_bytes <= bytes.len());
}

/// Encodes consecutive WAL fragments with the given kinds and payloads, starting at `frame`.
fn wal_bytes(epoch: u8, frame: u8, parts: &[(FragmentKind, Vec<u8>)]) -> Vec<u8> {
    let start = u64::from(frame) * FRAME_BYTES as u64;
    let mut bytes: Vec<u8> = Vec::new();
    for (kind, payload) in parts {
        let lsn = start + bytes.len() as u64;
        let mut fragment = vec![0; FRAGMENT_HEADER_BYTES];
        fragment.extend_from_slice(payload);
        write_fragment_header(epoch.into(), lsn, *kind, &mut fragment);
        bytes.extend_from_slice(&fragment);
    }
    bytes
}

fn seeds() -> Vec<Vec<u8>> {
    use FragmentKind::{Cancel, First, Full, Last, Middle, Seal, SyncMark};
    let record = |sequence: u64| {
        [&encode_record_header(sequence, 1)[..], &[1, 0, 1, 2, b'k', b'v', b'v']].concat()
    };
    let sync_mark = 40_000u64.to_le_bytes().to_vec();
    let wals = [
        wal_bytes(
            3,
            1,
            &[(Full, record(7)), (SyncMark, sync_mark.clone()), (Full, record(8)), (Seal, vec![])],
        ),
        wal_bytes(3, 1, &[(First, record(7)), (Middle, vec![9; 300]), (Last, vec![1; 20])]),
        wal_bytes(0, 0, &[(Full, record(1)), (Cancel, vec![]), (First, vec![]), (Full, record(2))]),
        wal_bytes(1, 2, &[(Full, vec![5; 32_700]), (SyncMark, sync_mark)]),
    ];
    let mut seeds = Vec::new();
    for (header, wal_bytes) in [[3, 1], [3, 1], [0, 0], [1, 2]].iter().zip(wals) {
        for mode in [0, 1] {
            seeds.push([&[mode], &header[..], &wal_bytes].concat());
        }
    }
    seeds
}
