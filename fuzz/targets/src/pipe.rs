//! Fuzzes the framing of streaming calls, which `Pipe` and the links between nodes share, and the
//! hand-written parsers of `Pipe` requests.
//!
//! ```text
//! input:  chunk size u8 │ chunks between pauses u8 │ largest small message u8
//!         │ largest admitted message u8, in units of 4 bytes │ stream
//! ```
//!
//! Invariant: however the stream is cut into chunks, the reader returns its messages up to the
//! first invalid one, and fails unless the stream ends after a message. A request is rejected or
//! round-trips, and the hand-written parsers agree with prost. Memory use is in proportion to the
//! input.

use crate::input::Input;
use crate::{Target, memory, round_trip};
use bytes::Bytes;
use prost::Message;
use treering_client::proto::{DeleteRequest, GetRequest, PutRequest, ReadOptions, ScanRequest};
use treering_client::wire::{Operation, PipeRequest};
use treering_server::service::fuzz::{read_stream, reencode_request};

pub(crate) const TARGET: Target = Target {
    name: "pipe",
    invariant: "a stream yields the same messages in any chunks, and its parsers agree with prost",
    run: |data| _ = accepts(data),
    seeds,
};

const PREFIX_BYTES: usize = 5;
/// The reader returns this much of a message that it skips.
const HEAD_BYTES: usize = 11;

pub(crate) fn accepts(data: &[u8]) -> bool {
    let mut input = Input::new(data);
    let [chunk_bytes, run_count] = [input.u8(), input.u8()].map(|it| 1 + usize::from(it));
    let (small_bytes_max, admitted_bytes_max) = (input.u8().into(), 4 * usize::from(input.u8()));
    let stream = Bytes::copy_from_slice(input.rest());
    let runs = stream.chunks(chunk_bytes * run_count).map(|run| run.chunks(chunk_bytes));
    let chunks = runs.flat_map(|run| run.map(|it| stream.slice_ref(it)).chain([Bytes::new()]));
    memory::in_proportion(data.len(), || {
        let (found, is_complete) =
            read_stream(chunks.collect(), small_bytes_max, admitted_bytes_max);
        let (messages, rest) = split(&stream);
        let expected = messages.iter().map(|message| {
            let is_skipped = message.len() > small_bytes_max.max(admitted_bytes_max);
            if is_skipped { &message[..message.len().min(HEAD_BYTES)] } else { message }
        });
        assert_eq!(found, expected.collect::<Vec<_>>());
        assert_eq!(is_complete, rest.is_empty());
        let reencode = |message: &Bytes| Some(reencode_request(message)?.split_off(PREFIX_BYTES));
        let accepted = messages.iter().filter(|it| round_trip::is_accepted(it, reencode));
        accepted.count() == messages.len() && is_complete
    })
}

/// The model of the reader. Returns the valid messages, and the bytes after them.
fn split(mut stream: &[u8]) -> (Vec<&[u8]>, &[u8]) {
    let mut messages = Vec::new();
    while let Some(([0, length @ ..], rest)) = stream.split_first_chunk::<PREFIX_BYTES>()
        && let Some((message, rest)) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)
    {
        messages.push(message);
        stream = rest;
    }
    (messages, stream)
}

fn seeds() -> Vec<Vec<u8>> {
    let key = Bytes::from_static(b"oak");
    let get = GetRequest { key: key.clone(), ..GetRequest::default() };
    let options = Some(ReadOptions { level: 2, timeout_ms: 5000, ..ReadOptions::default() });
    let operations = [
        Operation::Get(get.clone()),
        Operation::Get(GetRequest { keyspace: "trees".into(), sort: "7".into(), options, ..get }),
        Operation::Put(PutRequest {
            key: key.clone(),
            value: vec![7; 200].into(),
            ..<_>::default()
        }),
        Operation::Delete(DeleteRequest { key, ..DeleteRequest::default() }),
        Operation::Scan(ScanRequest::default()),
    ];
    let messages = [0, 1, 300, u64::MAX, 5].into_iter().zip(operations).map(|(id, operation)| {
        let request = PipeRequest { id, operation: Some(operation) };
        reencode_request(&request.encode_to_vec()).expect("the request is valid")
    });
    let messages: Vec<Vec<u8>> = messages.collect();
    let mut seeds = Vec::new();
    for limits in [[0, 0, 255, 255], [6, 2, 20, 255], [255, 255, 20, 0]] {
        seeds.push([&limits[..], &messages[1]].concat());
        seeds.push([&limits[..], &messages.concat()].concat());
    }
    // More empty messages than a burst holds.
    seeds.push([&[255; 4][..], &[0; 260 * PREFIX_BYTES]].concat());
    seeds
}
