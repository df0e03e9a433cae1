//! Decodes change files, which retain commits for the change feed, as specified in
//! docs/internals/format.md.

use super::Entry;
use super::bytes::{Reader, crc};
use super::wal::decode_operations;

/// The contents of the change files decoded so far.
#[derive(Debug, Default)]
pub struct ChangeFileSummary {
    pub files: usize,
    /// Frame counts, indexed by kind: 1 batch, 2 ingest, 3 end, 4 lost (commits that a crash rolled
    /// back), 5 void (sequence numbers that no commit used).
    pub frames: [usize; 6],
    /// The operations of all batches.
    pub entries: Vec<Entry>,
}

/// Decodes and checks the change file that starts at `first_sequence`, and adds its contents to
/// `summary`.
pub fn decode_change_file(first_sequence: u64, bytes: &[u8], summary: &mut ChangeFileSummary) {
    let mut reader = Reader::new("change file", bytes);
    assert_eq!(reader.take(8), b"TRCHANGE");
    reader.version();
    reader.expect_zeros(4);
    assert_eq!(reader.u64(), first_sequence);
    let covered = &bytes[..reader.position];
    assert_eq!(reader.u32(), crc(first_sequence, 0, &[covered]));
    reader.expect_zeros(4);
    let (mut last_sequence, mut frames_read) = (None, 0);
    loop {
        let offset = reader.position;
        let checksum = reader.u32();
        let length = reader.u32() as usize;
        let (kind, sequence, count_field) = (reader.u8(), reader.u64(), reader.u32());
        let payload = reader.take(length);
        assert_eq!(
            checksum,
            crc(first_sequence, offset as u64, &[&bytes[offset + 4..reader.position]])
        );
        summary.frames[usize::from(kind)] += 1;
        if kind == 3 {
            assert!(
                length == 0 && Some(sequence) == last_sequence && count_field == frames_read,
                "invalid end frame"
            );
            break;
        }
        assert!(
            last_sequence
                .map_or(sequence == first_sequence, |last_sequence| sequence > last_sequence),
            "sequence numbers must ascend"
        );
        match kind {
            1 => {
                let header = [&sequence.to_le_bytes()[..], &count_field.to_le_bytes()].concat();
                decode_operations(&[&header, payload].concat(), &mut summary.entries);
            }
            2 => {
                assert_eq!(count_field, 1);
                let mut files = Reader::new("ingest", payload);
                while files.position < payload.len() {
                    files.varint();
                    assert!(
                        files.length_prefixed() <= files.length_prefixed(),
                        "the smallest key must not exceed the largest"
                    );
                }
                files.finish();
            }
            4 | 5 => assert!(length == 0 && count_field > 0),
            other => panic!("unknown frame kind {other}"),
        }
        (last_sequence, frames_read) =
            (Some(sequence + u64::from(count_field) - 1), frames_read + 1);
    }
    reader.finish();
    summary.files += 1;
}
