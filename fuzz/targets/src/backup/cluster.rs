//! The files of `treering backup --cluster`.

use crate::{memory, round_trip};
use bytes::Bytes;
use std::io::{self, Read};
use treering_cli::fuzz::{encode_entries, read_data_file, reencode_manifest};
use treering_client::proto::{Value, scan_response::Entry};

/// A data file that expands to this size is skipped, because it only tests zstd.
const UNCOMPRESSED_BYTES_MAX: u64 = 256 << 10;
const TRAILER_BYTES: usize = 9;

fn with_trailer(body: &[u8]) -> Vec<u8> {
    [body, format!("{:08x}\n", crc32c::crc32c(body)).as_bytes()].concat()
}

pub(super) fn accepts_manifest(bytes: &[u8], fixes_checksum: bool) -> bool {
    let fixed = with_trailer(&bytes[..bytes.len().saturating_sub(TRAILER_BYTES)]);
    let bytes = if fixes_checksum { &fixed } else { bytes };
    memory::in_proportion(bytes.len(), || {
        round_trip::is_accepted(bytes, |it| reencode_manifest(it))
    })
}

pub(super) fn compress(bytes: &[u8]) -> Vec<u8> {
    zstd::bulk::compress(bytes, 1).expect("compressing in memory cannot fail")
}

pub(super) fn accepts_data_file(bytes: &[u8], compresses: bool) -> bool {
    let file = if compresses { compress(bytes) } else { bytes.to_vec() };
    let decoder = zstd::Decoder::new(&file[..]).expect("creating a decoder reads nothing");
    let mut decoder = decoder.take(UNCOMPRESSED_BYTES_MAX);
    let is_intact = io::copy(&mut decoder, &mut io::sink()).is_ok();
    if decoder.limit() == 0 {
        return false;
    }
    memory::in_proportion((UNCOMPRESSED_BYTES_MAX - decoder.limit()) as usize, || {
        let Ok(mut entries) = read_data_file(&file) else { return false };
        assert!(is_intact, "a corrupt frame was accepted");
        let again = read_data_file(&compress(&encode_entries(&entries)));
        entries.iter_mut().for_each(|entry| entry.context.clear());
        assert_eq!(again.ok(), Some(entries));
        true
    })
}

pub(super) fn manifest() -> Vec<u8> {
    let text = r#"treering cluster backup 1
        {"cluster": "forest", "cluster_id": 7, "epoch": 12, "started_ms": 1790000000000,
         "keyspaces": [{
            "definition": {"id": 1, "name": "trees", "engine": "quorum", "replicas": 0,
                "datacenters": {"east": 3}, "tablets": 8, "last_writer_wins": false,
                "sloppy": true},
            "absent_nodes": [2],
            "files": [{"number": 1, "node": null, "tablets": {"start": 0, "end": 8},
                "entries": 2, "bytes": 90, "crc32c": 305419896}]}]}"#;
    reencode_manifest(&with_trailer(text.as_bytes())).expect("the manifest is valid")
}

/// Returns the contents of a data file before compression.
pub(super) fn entries() -> Vec<u8> {
    let value = |value: &'static str, expires_ms| Value {
        value: value.into(),
        written_ms: 1 << 40,
        expires_ms,
        version: 0,
    };
    let entry = |sort: &'static str, values| Entry {
        key: Bytes::from_static(b"tree"),
        sort: sort.into(),
        values,
        ..Entry::default()
    };
    let siblings = vec![value("leaf", 1 << 41), value("", 0)];
    encode_entries(&[entry("", vec![value("acorn", 0)]), entry("oak", siblings)])
}
