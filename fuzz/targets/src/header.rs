//! Fuzzes the header blocks of WAL segments and of the WAL ring buffer file, including the durable
//! LSN stored in the latter.
//!
//! ```text
//! input:  mode u8 │ slot u8 │ leading bytes of the block        odd modes fix the checksums
//! ```
//!
//! `slot` is the number in the segment's file name. If bit 2 of `mode` is set, the checksum is that
//! of a ring buffer header.
//!
//! Invariant: a header is rejected as invalid or as a newer format, or else it round-trips. Memory
//! use is one block.

use crate::input::Input;
use crate::{Target, fix_checksums};
use treering_lsm::base::limits::FORMAT_VERSION;
use treering_lsm::format::log::{
    DURABLE_LSN_BYTES, DURABLE_LSN_OFFSET, FRAME_BYTES, HeaderError, LSN_MAX, RingHeader,
    SegmentHeader, WAL_HEADER_BYTES, decode_durable_lsn, encode_durable_lsn,
};

pub(crate) const TARGET: Target = Target {
    name: "header",
    invariant: "a WAL header block is rejected or round-trips",
    run,
    seeds,
};

fn run(data: &[u8]) {
    let mut input = Input::new(data);
    let mode = input.u8();
    let slot = u64::from(input.u8());
    let mut block = input.rest().to_vec();
    // A header block is mostly zeros, so the input supplies only its start. Modes with bit 1 set
    // skip the padding, to test truncated blocks.
    if mode & 2 == 0 {
        block.resize(WAL_HEADER_BYTES, 0);
    }
    if !mode.is_multiple_of(2) {
        fix_checksums::wal_header(&mut block, if mode & 4 == 0 { slot } else { 0 });
    }
    match SegmentHeader::decode(slot, &block) {
        Ok(header) => {
            assert_eq!(header.slot, slot);
            assert!(header.base.is_multiple_of(FRAME_BYTES as u64) && header.base <= LSN_MAX);
            assert_eq!(SegmentHeader::decode(slot, &header.encode()), Ok(header));
        }
        Err(error) => check_error(error),
    }
    match RingHeader::decode(&block) {
        Ok(header) => {
            assert!(header.capacity > 0);
            assert_eq!(RingHeader::decode(&header.encode()), Ok(header));
            if let Some(durable_lsn) = decode_durable_lsn(header.epoch, &block) {
                let stored = &block[DURABLE_LSN_OFFSET..DURABLE_LSN_OFFSET + DURABLE_LSN_BYTES];
                assert_eq!(encode_durable_lsn(header.epoch, durable_lsn), *stored);
                assert!(durable_lsn <= LSN_MAX);
            }
        }
        Err(error) => check_error(error),
    }
}

fn check_error(error: HeaderError) {
    if let HeaderError::NewerFormat(version) = error {
        assert!(version > FORMAT_VERSION);
    }
}

fn seeds() -> Vec<Vec<u8>> {
    let segment =
        SegmentHeader { epoch: 3, slot: 2, ordinal: 1, base: 65536, capacity: 262_144 }.encode();
    let mut ring = RingHeader { epoch: 3, capacity: 131_072 }.encode();
    ring[DURABLE_LSN_OFFSET..DURABLE_LSN_OFFSET + DURABLE_LSN_BYTES]
        .copy_from_slice(&encode_durable_lsn(3, 70_000));
    vec![
        [&[0, 2][..], &segment[..64]].concat(),
        [&[1, 2][..], &segment[..64]].concat(),
        [&[0, 0][..], &ring[..524]].concat(),
        [&[5, 0][..], &ring[..524]].concat(),
        [&[2, 2][..], &segment[..100]].concat(),
    ]
}
