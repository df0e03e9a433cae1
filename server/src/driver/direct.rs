//! Reads that this replica answers alone and out of memory, many at a time: they begin and end on the thread that they came in on, while others do the same.

use super::Driver;
use treering_replication::base::ids::KeyspaceId;
use treering_replication::engine::Level;
use treering_replication::store::{Key, Table};
use treering_replication::version::Glance;

/// What is found here is copied. A larger record is left to the node, which hands it on where it lies.
pub const DIRECT_BYTES_MAX: usize = 8 << 10;
/// Room that is made for a key before it is known.
const KEY_BYTES: usize = 48;

/// A read of one key.
#[derive(Clone, Copy, Debug)]
pub struct Get<'a> {
    /// Where the entry lives.
    pub key: &'a [u8],
    /// Which one it is there.
    pub sort: &'a [u8],
    /// How many replicas are to be heard.
    pub level: Level,
}

impl Driver {
    /// Calls `answer` with the place of each read that needs no step of the node, and what it has found, in any order. For the others the node is to be asked, also for those that make no sense.
    pub fn read_directly<'a>(
        &self,
        keyspace: KeyspaceId,
        gets: impl ExactSizeIterator<Item = Get<'a>>,
        mut answer: impl FnMut(usize, &Glance<'_>),
    ) {
        let Some(reads) = self.direct_reads.read().get(&keyspace).cloned() else { return };
        let mut stored = Vec::with_capacity(KEY_BYTES * gets.len());
        let mut begun = Vec::with_capacity(gets.len());
        for (at, Get { key, sort, level }) in gets.enumerate() {
            let start = stored.len();
            let key = Key::put(key, sort, &mut stored).ok();
            match key.and_then(|()| reads.begin(&stored[start..], level)) {
                Some(word) => begun.push((start..stored.len(), at, level, word)),
                None => stored.truncate(start),
            }
        }
        if begun.is_empty() {
            return;
        }
        let now_ms = self.cluster_time_ms();
        let keys: Vec<&[u8]> = begun.iter().map(|(key, ..)| &stored[key.clone()]).collect();
        self.store.visit_cached(Table::Records(keyspace), &keys, |place, record| {
            let (_, at, level, word) = begun[place];
            if record.is_none_or(|record| record.len() <= DIRECT_BYTES_MAX)
                && let Some(glance) = &reads.end(word, keys[place], level, record, now_ms.unwrap_or(0))
                // The node holds a read of a value with a TTL until the cluster time is known.
                && (now_ms.is_some() || glance.expires.is_none())
            {
                answer(at, glance);
            }
        });
    }
}
