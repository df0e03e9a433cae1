//! Fuzzes the messages of the quorum engine, control messages, and the cluster state that control
//! messages carry.
//!
//! ```text
//! input:  kind u8 │ mode u8 │ encoding
//!         0: a message of the quorum engine, 1: a control message; the mode selects the nodes
//!         2: a cluster state, 3: a delta, 4: a placement; mode bit 0 fixes the checksum, and
//!         bit 1 is its seed
//! ```
//!
//! Invariant: each is rejected or round-trips. A message or state that is accepted crashes no node
//! of a cluster with requests in flight. Memory use is in proportion to the input.

use crate::input::Input;
use crate::nodes::{self, CONTROL, KEYSPACE};
use crate::{Target, fix_checksums, memory, round_trip};
use bytes::Bytes;
use std::sync::LazyLock;
use treering_replication::base::coding::{Reencode, put_varint};
use treering_replication::cluster::Cluster;
use treering_replication::placement::Placement;
use treering_replication::protocol::Engine;
use treering_replication::quorum::Quorum;

pub(crate) const TARGET: Target = Target {
    name: "peer",
    invariant: "a peer message or cluster state is rejected or round-trips, and crashes no node",
    run: |data| _ = accepts(data),
    seeds,
};

const QUORUM_MESSAGE: u8 = 0;
const CONTROL_MESSAGE: u8 = 1;
const STATE: u8 = 2;
const DELTA: u8 = 3;
const PLACEMENT: u8 = 4;
const FIXES_CHECKSUM: u8 = 1;
/// The tag of the control message that carries a whole cluster state.
const STATE_VARIANT: u8 = 3;

/// The state to which deltas apply.
static BASE: LazyLock<Cluster> = LazyLock::new(|| nodes::cluster("quorum").cluster);

pub(crate) fn accepts(data: &[u8]) -> bool {
    let mut input = Input::new(data);
    let (kind, mode) = (input.u8() % (PLACEMENT + 1), input.u8());
    let mut bytes = input.rest().to_vec();
    if kind >= STATE && mode & FIXES_CHECKSUM != 0 {
        fix_checksums::xxh3_trailer(&mut bytes, mode >> 1 & 1);
    }
    memory::in_proportion(data.len(), || match kind {
        QUORUM_MESSAGE => {
            let classify = Quorum::new().message_classifier().expect("the engine is sharded");
            classify(&Bytes::copy_from_slice(&bytes));
            let is_accepted = round_trip::is_accepted(&bytes, Reencode::quorum_message);
            is_accepted.then(|| nodes::deliver("quorum", mode, KEYSPACE, &bytes)).is_some()
        }
        CONTROL_MESSAGE => {
            let is_accepted = round_trip::is_accepted(&bytes, Reencode::control_message);
            is_accepted.then(|| nodes::deliver("quorum", mode, CONTROL, &bytes)).is_some()
        }
        STATE => Cluster::decode(&bytes).map(check_state).is_ok(),
        DELTA => BASE.clone().apply_delta(&bytes).map(check_state).is_ok(),
        _ => round_trip::is_accepted(&bytes, |it| Placement::decode(it).ok()?.encode().ok()),
    })
}

/// Checks the round trips of `state`, and sends it from one node to another.
fn check_state(state: Cluster) {
    let (encoded, mut message) = (state.encode(), vec![STATE_VARIANT]);
    put_varint(&mut message, encoded.len() as u64);
    message.extend(&encoded);
    nodes::deliver("quorum", 1, CONTROL, &message);
    assert_eq!(Cluster::decode(&encoded).ok().as_ref(), Some(&state));
    assert_eq!(BASE.clone().apply_delta(&state.encode_delta(&BASE)).ok(), Some(state));
}

fn seeds() -> Vec<Vec<u8>> {
    const HEARTBEAT_WITH_ECHO: u8 = 7;
    // The byte after the tag 1 is the variant of a postcard message.
    let quorum =
        nodes::messages("quorum", KEYSPACE, |body| (body[0], (body[0] == 1).then(|| body[1])));
    let control = nodes::messages("quorum", CONTROL, |body| body[0]);
    assert!(control.iter().any(|it| it[1] == HEARTBEAT_WITH_ECHO), "no seed has an echo");
    let mut seeds = Vec::new();
    seeds.extend(quorum.iter().map(|message| [&[QUORUM_MESSAGE], &message[..]].concat()));
    seeds.extend(control.iter().map(|message| [&[CONTROL_MESSAGE], &message[..]].concat()));
    let mut add = |kind, bytes: Vec<u8>| seeds.push([vec![kind, FIXES_CHECKSUM], bytes].concat());
    let moved = nodes::history("quorum", |_| {}).cluster;
    for state in [&BASE, &moved, &nodes::cluster("raft").cluster] {
        add(STATE, state.encode());
        add(DELTA, state.encode_delta(&BASE));
    }
    let placement = moved.keyspace(KEYSPACE).expect("the keyspace exists").goal();
    add(PLACEMENT, placement.encode().expect("the placement is small"));
    seeds
}
