//! Fuzzes the messages of the Raft engine and its log entries. Forwarded requests carry session
//! tokens and the positions of watches, which are plain numbers for clients. The cluster has a
//! change stream and open transactions across tablets.
//!
//! ```text
//! input:  0 │ route u8 │ message        the route selects the sender and the receiver
//!         1 │ log entry
//! ```
//!
//! Invariant: each is rejected or round-trips. A message that is accepted crashes no node of a
//! cluster with requests in flight. Memory use is in proportion to the input.

use crate::input::Input;
use crate::nodes::{self, KEYSPACE};
use crate::{Target, memory, round_trip};
use std::collections::BTreeMap;
use treering_replication::base::coding::Reencode;
use treering_replication::cluster::RAFT;
use treering_replication::storage::ColumnFamily;

pub(crate) const TARGET: Target = Target {
    name: "raft",
    invariant: "a Raft message or log entry is rejected or round-trips, and crashes no node",
    run: |data| _ = accepts(data),
    seeds,
};

const MESSAGE: u8 = 0;
const LOG_ENTRY: u8 = 1;
/// The messages of the commit protocol, of a copy of the log, and of a split and its tail.
const EXTENDED_VARIANTS: [u8; 7] = [6, 7, 8, 9, 10, 11, 12];

pub(crate) fn accepts(data: &[u8]) -> bool {
    let mut input = Input::new(data);
    memory::in_proportion(data.len(), || {
        if input.u8() % 2 == LOG_ENTRY {
            return round_trip::is_accepted(input.rest(), Reencode::raft_log_entry);
        }
        let (route, message) = (input.u8(), input.rest());
        let is_accepted = round_trip::is_accepted(message, Reencode::raft_message);
        is_accepted.then(|| nodes::deliver(RAFT, route, KEYSPACE, message)).is_some()
    })
}

fn seeds() -> Vec<Vec<u8>> {
    // The kind follows the tablet. Messages of different sizes have different contents.
    let messages = nodes::messages(RAFT, KEYSPACE, |body| (body[1], body[2], body.len().ilog2()));
    for variant in EXTENDED_VARIANTS {
        assert!(
            messages.iter().any(|it| it[2..4] == [1, variant]),
            "no seed has variant {variant}"
        );
    }
    let mut entries = BTreeMap::new();
    nodes::history(RAFT, |cluster| {
        for (key, entry) in nodes::stored(cluster, ColumnFamily::EngineState(KEYSPACE)).concat() {
            // The key of a log entry has the kind 2 after its tablet.
            if key[4] == 2 {
                entries.entry((entry[1], entry.len().isqrt())).or_insert(entry);
            }
        }
    });
    let messages = messages.into_iter().map(|message| [vec![MESSAGE], message].concat());
    messages.chain(entries.values().map(|entry| [&[LOG_ENTRY], &entry[..]].concat())).collect()
}
