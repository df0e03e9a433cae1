//! Fuzzes the decoder for the table footer.
//!
//! ```text
//! input:  mode u8 │ offset of the footer u32 │ footer        odd modes fix the checksum
//! ```
//!
//! Invariant: the footer is rejected as corrupt or as a newer format, or else it round-trips and
//! every section that it references lies inside the file. Decoding allocates no memory.

use crate::input::Input;
use crate::{Target, fix_checksums};
use treering_lsm::base::limits::FORMAT_VERSION;
use treering_lsm::format::footer::{FOOTER_BYTES, Footer, FooterError, TABLE_BYTES_MAX};

pub(crate) const TARGET: Target = Target {
    name: "footer",
    invariant: "a footer is rejected, or round-trips and references only ranges inside the file",
    run,
    seeds,
};

fn run(data: &[u8]) {
    let mut input = Input::new(data);
    let mode = input.u8();
    let offset = u64::from(input.u32()) % (TABLE_BYTES_MAX - FOOTER_BYTES as u64);
    let mut bytes = input.rest().to_vec();
    if !mode.is_multiple_of(2) {
        fix_checksums::footer(&mut bytes, offset);
    }
    match Footer::decode(&bytes, offset) {
        Ok(footer) => {
            for section in [&footer.filter, &footer.index, &footer.properties] {
                assert!(footer.tail_offset <= section.start && section.start <= section.end);
                assert!(section.end <= offset);
            }
            assert!(footer.data_end <= footer.tail_offset);
            assert_eq!(Footer::decode(&footer.encode(offset), offset), Ok(footer));
        }
        Err(FooterError::NewerFormat(version)) => assert!(version > FORMAT_VERSION),
        Err(FooterError::Corrupt(detail)) => assert!(!detail.is_empty()),
    }
}

fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for (offset, partitioned) in [(6100u32, false), (200, true), (1 << 31, false)] {
        let footer_offset = u64::from(offset);
        let footer = Footer {
            table_id: 9,
            partitioned,
            filter: footer_offset - 100..footer_offset - 100,
            index: footer_offset - 100..footer_offset - 60,
            properties: footer_offset - 60..footer_offset,
            data_end: footer_offset - 150,
            tail_offset: footer_offset - 128,
        };
        for mode in [0, 1] {
            seeds
                .push([&[mode][..], &offset.to_le_bytes(), &footer.encode(footer_offset)].concat());
        }
    }
    seeds
}
