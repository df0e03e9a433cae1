//! Fuzzes the reader for change files, which store the commits that the change feed returns.
//!
//! ```text
//! input:  mode u8 │ first sequence number u64 (for the file name) │ file contents
//!         odd modes fix the checksums
//! ```
//!
//! Invariant: reading yields either frames or an error with the file's path, and does not modify
//! the file. The frames of a fully readable file round-trip through the writer. A frame's payload
//! either decodes completely or is rejected. Memory use is bounded by the file size.

use crate::archive::{DIRECTORY, Files, create_disk, read_files};
use crate::input::Input;
use crate::{Target, fix_checksums};
use std::path::Path;
use std::sync::Arc;
use treering_lsm::base::key::{KeyspaceId, SEQUENCE_MAX};
use treering_lsm::file::change_file::{ChangeReader, write};
use treering_lsm::file::name;
use treering_lsm::format::batch::{BatchBuilder, BatchReader};
use treering_lsm::format::change::{FrameHeader, FrameKind, put_ingested, take_ingested};
use treering_lsm::io::{Disk, read_whole};
use treering_lsm::{Error, Result};

pub(crate) const TARGET: Target = Target {
    name: "changes",
    invariant: "a change file yields frames that round-trip, or an error with the file's path",
    run,
    seeds,
};

type Frames = Vec<(FrameHeader, Vec<u8>)>;

fn run(data: &[u8]) {
    let mut input = Input::new(data);
    let mode = input.u8();
    let first_sequence = input.u64() & SEQUENCE_MAX;
    let mut bytes = input.rest().to_vec();
    if !mode.is_multiple_of(2) {
        fix_checksums::changes(&mut bytes);
    }
    let name = name::changes(Path::new(""), first_sequence).to_string_lossy().into_owned();
    let files = Files::from([(name, bytes)]);
    let disk = create_disk(&files);
    let handle: Arc<dyn Disk> = Arc::new(disk.clone());
    let result = read_frames(&handle, first_sequence);
    assert_eq!(read_files(&disk), files, "reading modified the file");
    match result {
        Ok(frames) => check(&frames),
        Err(Error::Corruption { path, detail, .. }) => {
            assert!(path.starts_with(DIRECTORY) && !detail.is_empty());
        }
        Err(Error::NewerFormat { path, .. }) => assert!(path.starts_with(DIRECTORY)),
        Err(other) => panic!("expected a corruption error, got: {other}"),
    }
}

fn read_frames(disk: &Arc<dyn Disk>, first_sequence: u64) -> Result<Frames> {
    let mut reader = ChangeReader::open(disk, Path::new(DIRECTORY), first_sequence)?;
    assert!(reader.last_sequence() <= SEQUENCE_MAX);
    let mut frames = Frames::new();
    while let Some((header, payload)) = reader.next_frame()? {
        assert_eq!(header.length as usize, payload.len());
        frames.push((header, payload.to_vec()));
    }
    Ok(frames)
}

fn check(frames: &Frames) {
    for (header, payload) in frames {
        assert!(header.last_sequence() <= SEQUENCE_MAX);
        match header.kind {
            FrameKind::Batch => {
                let is_valid = BatchReader::new(payload, header.count).all(|item| item.is_ok());
                let decoded =
                    BatchReader::new(payload, header.count).take_while(|item| item.is_ok());
                assert!(!is_valid || decoded.count() == header.count as usize);
            }
            FrameKind::Ingest => {
                let mut rest = &payload[..];
                while !rest.is_empty() {
                    let length_before = rest.len();
                    if take_ingested(&mut rest).is_none() {
                        break;
                    }
                    assert!(
                        rest.len() < length_before,
                        "decoding an ingested range consumed no input"
                    );
                }
            }
            FrameKind::Lost | FrameKind::Void => {}
            FrameKind::End => panic!("the reader returned the End frame"),
        }
    }
    let Some((header, _)) = frames.first() else { return };
    let disk: Arc<dyn Disk> = Arc::new(create_disk(&Files::new()));
    let rewritten = frames.iter().map(|(header, payload)| (*header, &payload[..]));
    write(&disk, Path::new(DIRECTORY), rewritten).expect("no faults are injected");
    let rewritten = read_frames(&disk, header.sequence).expect("a newly written file is valid");
    assert_eq!(rewritten, *frames);
}

/// Returns the bytes of a change file that contains `frames`.
fn encode_file(frames: &[(FrameKind, u64, u32, &[u8])]) -> Vec<u8> {
    let disk: Arc<dyn Disk> = Arc::new(create_disk(&Files::new()));
    let header = |kind, sequence, count, payload: &[u8]| FrameHeader {
        kind,
        sequence,
        count,
        length: payload.len() as u32,
    };
    let frames = frames
        .iter()
        .map(|&(kind, sequence, count, bytes)| (header(kind, sequence, count, bytes), bytes));
    let first_sequence = frames.clone().next().map_or(0, |(header, _)| header.sequence);
    write(&disk, Path::new(DIRECTORY), frames).expect("no faults are injected");
    let path = name::changes(Path::new(DIRECTORY), first_sequence);
    read_whole(&*disk, &path, u64::MAX).expect("the file was just written")
}

fn seeds() -> Vec<Vec<u8>> {
    let mut batch = BatchBuilder::new();
    batch.push_put(KeyspaceId(0), b"oak", b"600 years").expect("fits");
    batch.push_delete(KeyspaceId(1), b"yew").expect("fits");
    batch.push_merge(KeyspaceId(0), b"count", &[1]).expect("fits");
    batch.push_delete_range(KeyspaceId(1), b"a", b"b").expect("fits");
    let mut ingested = Vec::new();
    put_ingested(&mut ingested, KeyspaceId(0), b"ash", b"elm");
    put_ingested(&mut ingested, KeyspaceId(1), b"", b"z");
    let (batch, empty) = (batch.bytes(), &[][..]);
    let files = [
        (7, encode_file(&[(FrameKind::Batch, 7, 4, batch)])),
        (
            100,
            encode_file(&[
                (FrameKind::Lost, 100, 20, empty),
                (FrameKind::Batch, 120, 4, batch),
                (FrameKind::Ingest, 124, 1, &ingested),
                (FrameKind::Batch, 125, 4, batch),
            ]),
        ),
        (1, encode_file(&[(FrameKind::Ingest, 1, 1, &ingested)])),
    ];
    let mut seeds = Vec::new();
    for (first_sequence, bytes) in files {
        for mode in [0, 1] {
            let input =
                |bytes: &[u8]| [&[mode][..], &u64::to_le_bytes(first_sequence), bytes].concat();
            seeds.push(input(&bytes));
            seeds.push(input(&bytes[..bytes.len() - 5]));
        }
    }
    seeds
}
