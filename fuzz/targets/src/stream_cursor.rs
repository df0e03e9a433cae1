//! Fuzzes the cursors of change streams.
//!
//! ```text
//! input:  mode u8 │ cursor
//!         mode bit 0 fixes the cursor's header and checksum, and bits 1 and 2 are the log2 of the
//!         tablet count
//! ```
//!
//! Invariant: a cursor is rejected, or its stream ends with a gap or at a consistent point. Each
//! cursor that it returns is accepted. Memory use is in proportion to the input.

use crate::input::Input;
use crate::nodes::{self, KEYSPACE};
use crate::{Target, memory};
use bytes::Bytes;
use treering_replication::bulk::{ChangeStream, StreamOptions, StreamStart};
use treering_replication::cluster::RAFT;
use treering_replication::sim::TestCluster;
use xxhash_rust::xxh3::xxh3_64;

pub(crate) const TARGET: Target = Target {
    name: "stream_cursor",
    invariant: "the cursor of a change stream is rejected, or leads to a gap or a consistent point",
    run: |data| _ = accepts(data),
    seeds,
};

const FIXES_CURSOR: u8 = 1;
/// The length of a cursor's format, selection hash and scope.
const HEADER_BYTES: usize = 17;
/// The limit for each token range. A cursor can have more of them than the keyspace has tablets.
const REQUEST_COUNT_MAX: usize = 25;

fn cluster(mode: u8) -> TestCluster {
    nodes::cluster_with_tablets(RAFT, 1 << (mode >> 1 & 3))
}

fn open(cluster: &TestCluster, cursor: &[u8]) -> Option<ChangeStream> {
    let mut options = StreamOptions::default();
    (options.start, options.cursor) = (StreamStart::Scan, Bytes::copy_from_slice(cursor));
    ChangeStream::new(1, cluster.cluster.keyspace(KEYSPACE).ok()?.settings(), options).ok()
}

/// Runs the stream after `cursor` until it ends, and passes its cursors to `visit`.
fn read(cluster: &mut TestCluster, cursor: &[u8], mut visit: impl FnMut(Bytes)) -> Option<()> {
    let mut stream = open(cluster, cursor)?;
    for _ in 0..REQUEST_COUNT_MAX * stream.tablet_count().max(8) {
        let has_failed = stream.next_request(1).is_some_and(|(id, request)| {
            stream.consume(id, cluster.execute(1, KEYSPACE, request)).is_err()
        });
        if has_failed || stream.is_done() {
            return Some(());
        }
        if let Some(page) = stream.take_page() {
            assert!(open(cluster, &page.cursor).is_some());
            visit(page.cursor);
        }
    }
    panic!("the stream does not end: {stream:?}");
}

fn valid_cursors(cluster: &mut TestCluster) -> Vec<Bytes> {
    let mut cursors = Vec::new();
    read(cluster, &[], |cursor| cursors.push(cursor)).expect("a stream needs no cursor");
    cursors
}

pub(crate) fn accepts(data: &[u8]) -> bool {
    let mut input = Input::new(data);
    let (mode, mut cursor) = (input.u8(), input.rest().to_vec());
    let mut cluster = cluster(mode);
    if let Some((body, checksum)) = cursor.split_last_chunk_mut()
        && body.len() >= HEADER_BYTES
        && mode & FIXES_CURSOR != 0
    {
        let valid = valid_cursors(&mut cluster);
        body[..HEADER_BYTES].copy_from_slice(&valid[0][..HEADER_BYTES]);
        *checksum = (xxh3_64(body) as u32).to_le_bytes();
    }
    memory::in_proportion(data.len(), || read(&mut cluster, &cursor, drop).is_some())
}

fn seeds() -> Vec<Vec<u8>> {
    let of_mode = |mode| {
        let mut cursors = valid_cursors(&mut cluster(mode));
        cursors.dedup();
        cursors.into_iter().map(move |cursor| [&[mode], &cursor[..]].concat())
    };
    [FIXES_CURSOR, 2 | FIXES_CURSOR].into_iter().flat_map(of_mode).collect()
}
