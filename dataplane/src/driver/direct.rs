//! Direct reads: the fast path for point reads that the local replica can serve from memory on its
//! own.
//!
//! Direct reads bypass the state machine and its locks. They run in batches on the thread that
//! received them, concurrently with other threads.

use super::runner::Driver;
use crate::base::planted::{Bug, planted};
use treering_replication::base::ids::{KeyspaceId, TabletId};
use treering_replication::base::token::Tablets;
use treering_replication::request::Level;
use treering_replication::storage::{ColumnFamily, Key};
use treering_replication::version::RecordView;

/// Maximum size of a record that is read directly. A direct read copies the record before memory is
/// reserved for its response. Larger records go through the state machine, which reserves first.
pub const DIRECT_BYTES_MAX: usize = 15 << 10;
/// Estimated size of an encoded key, for preallocation.
const ESTIMATED_KEY_BYTES: usize = 48;

/// A point read.
#[derive(Clone, Copy, Debug)]
pub struct Get<'a> {
    /// The partition key.
    pub key: &'a [u8],
    /// The sort key within the partition.
    pub sort: &'a [u8],
    /// The consistency level.
    pub level: Level,
}

impl Driver {
    /// Returns the result of `read` if, throughout the call, this node serves the reads of a
    /// quorum tablet from a complete replica, and the keyspace is divided into `tablets`.
    pub fn read_complete_tablet<T>(
        &self,
        keyspace: KeyspaceId,
        tablets: Tablets,
        tablet: TabletId,
        read: impl FnOnce() -> T,
    ) -> Option<T> {
        // A split closes the handle, and the states of the next one are not comparable.
        let (reads, count) = self.routes.load().direct_reads.get(&keyspace)?.clone();
        let key = tablets.tokens(tablet).start().to_be_bytes();
        let state = || reads.begin(&key, Level::ONE).filter(|_| count == tablets);
        let (before, result) = (state()?, read());
        (state()? == before).then_some(result)
    }

    /// Serves those of `gets` that do not need the state machine.
    ///
    /// Calls `on_result` with the index and the record of each served read, in any order. The
    /// caller must submit all other reads, including invalid ones, as normal requests.
    pub fn read_directly<'a>(
        &self,
        keyspace: KeyspaceId,
        gets: impl ExactSizeIterator<Item = Get<'a>>,
        mut on_result: impl FnMut(usize, &RecordView<'_>),
    ) {
        let routes = self.routes.load();
        let Some((direct_reads, tablets)) = routes.direct_reads.get(&keyspace) else { return };
        let mut key_buffer = Vec::with_capacity(ESTIMATED_KEY_BYTES * gets.len());
        let mut started_reads = Vec::with_capacity(gets.len());
        for (index, Get { key, sort, level }) in gets.enumerate() {
            let is_weakened = planted(Bug::DirectReadAtQuorum) && level == Level::Quorum;
            let level = if is_weakened { Level::ONE } else { level };
            let start = key_buffer.len();
            let key = Key::put(key, sort, &mut key_buffer).ok();
            match key.and_then(|()| direct_reads.begin(&key_buffer[start..], level)) {
                Some(token) => started_reads.push((start..key_buffer.len(), index, level, token)),
                None => key_buffer.truncate(start),
            }
        }
        if started_reads.is_empty() {
            return;
        }
        let now_ms = self.cluster_time_ms();
        let keys: Vec<&[u8]> =
            started_reads.iter().map(|(key, ..)| &key_buffer[key.clone()]).collect();
        let mut traffic = self.load.direct_reads();
        let mut traffic = traffic.keyspace(keyspace, *tablets);
        self.store.read_from_memory(ColumnFamily::Records(keyspace), &keys, |position, record| {
            let (_, index, level, token) = started_reads[position];
            if record.is_none_or(|record| record.len() <= DIRECT_BYTES_MAX)
                && let Some(view) =
                    &direct_reads.end(token, keys[position], level, record, now_ms.unwrap_or(0))
                // If the cluster time is unknown, a value with a TTL is left to the state machine,
                // which delays the read until the time is known.
                && (now_ms.is_some() || view.expires.is_none())
            {
                traffic.record(keys[position], record.map_or(0, <[u8]>::len));
                on_result(index, view);
            }
        });
    }
}
