//! Reads one replica from a node's database.

use crate::base::ids::{KeyspaceId, TabletId};
use crate::base::token::Tablets;
use crate::quorum::offline::{NodeStore, ReadError};
use crate::raft::batch::{Batch, Effect};
use crate::raft::commit::Address;
use crate::raft::consensus::{Entry, Position};
use crate::raft::layout::{self, Applied, Slot, StoredGroup, decode_record};
use crate::request::{Version, VersionedValue};
use crate::storage::{Key, Span};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;

pub(super) type Result<T> = std::result::Result<T, ReadError>;
/// Records by their stored key. `None` is a deletion.
pub(super) type Writes = BTreeMap<Bytes, Option<Bytes>>;

/// A complete replica of one tablet in a node's database.
#[derive(Debug)]
pub struct StoredReplica<'a> {
    store: &'a NodeStore,
    pub(super) address: Address,
    last: Position,
    /// The versions at which the log starts, up to which it is applied, and at which it ends.
    pub(super) log_start: Version,
    pub(super) applied_version: Version,
    pub(super) version: Version,
    /// The writes of the entries that are not applied yet.
    pub(super) unapplied: Writes,
    /// The resident data at the end of the log.
    pub(super) resident: BTreeMap<Slot, Bytes>,
    /// The tablet has taken part in a transaction across tablets.
    pub(super) has_transacted: bool,
}

pub(super) fn state_name(keyspace: KeyspaceId) -> String {
    format!("{keyspace}.graves")
}

fn read_state<T: DeserializeOwned>(
    store: &NodeStore,
    keyspace: KeyspaceId,
    key: &[u8],
) -> Result<Option<T>> {
    let stored = store.scan(&state_name(keyspace), &Span::prefix(key))?.next().transpose()?;
    let decode = |(_, bytes): (Bytes, Bytes)| {
        layout::decode_state(&bytes).ok_or_else(|| store.error("malformed Raft state"))
    };
    stored.map(decode).transpose()
}

/// Calls `visit` with the position of each log entry from index `first` on, and with its batch.
fn read_log(
    store: &NodeStore,
    Address { keyspace, tablet }: Address,
    first: u64,
    mut visit: impl FnMut(Position, Option<Batch<'_>>) -> Result<()>,
) -> Result<()> {
    let malformed = || store.error("malformed Raft log");
    for stored in store.scan(&state_name(keyspace), &layout::log_span(tablet, first, u64::MAX))? {
        let (key, bytes) = stored?;
        let (index, _) = layout::split_key(&key).ok_or_else(malformed)?;
        let entry = Entry::decode(index, &bytes).ok_or_else(malformed)?;
        let data = Some(&entry.data).filter(|data| !entry.is_config && !data.is_empty());
        visit(entry.position, data.map(|it| Batch::decode(it).ok_or_else(malformed)).transpose()?)?;
    }
    Ok(())
}

impl<'a> StoredReplica<'a> {
    /// Returns the node's replica, or `None` if it has none or was still receiving a snapshot.
    pub fn open(
        store: &'a NodeStore,
        keyspace: KeyspaceId,
        tablet: TabletId,
    ) -> Result<Option<StoredReplica<'a>>> {
        let group = read_state(store, keyspace, &layout::group_key(tablet))?;
        let Some(StoredGroup::Replica(state, _)) = group else { return Ok(None) };
        let applied: Option<Applied> = read_state(store, keyspace, &layout::applied_key(tablet))?;
        let (applied, mut resident) = (applied.unwrap_or_default(), BTreeMap::new());
        for stored in store.scan(&state_name(keyspace), &layout::resident_span(tablet))? {
            let (key, item) = stored?;
            resident.extend(layout::split_slot_key(&key).map(|slot| (slot, item)));
        }
        let mut replica = StoredReplica {
            store,
            address: Address { keyspace, tablet },
            last: applied.position,
            log_start: state.truncated_version,
            applied_version: applied.version,
            version: applied.version,
            unapplied: Writes::new(),
            has_transacted: resident.contains_key(&Slot::TRANSACTED_UNTIL),
            resident,
        };
        read_log(
            store,
            replica.address,
            replica.last.index.saturating_add(1),
            |position, batch| {
                if position.index != replica.last.index + 1 {
                    return Err(store.error("malformed Raft log"));
                }
                replica.last = position;
                batch.iter().for_each(|batch| replica.apply(batch));
                Ok(())
            },
        )?;
        let is_complete = !state.lacks_data && replica.last.index >= state.consistent_index;
        Ok(is_complete.then_some(replica))
    }

    /// Returns the largest tablet count that a node's groups have reached.
    pub fn stored_tablets(_: &NodeStore, _: KeyspaceId, first: Tablets) -> Result<Tablets> {
        Ok(first)
    }

    /// Returns the node's replica that has the records of `tablet`, which is one of `tablets`.
    pub fn open_covering(
        store: &'a NodeStore,
        keyspace: KeyspaceId,
        first: Tablets,
        tablets: Tablets,
        tablet: TabletId,
    ) -> Result<Option<StoredReplica<'a>>> {
        match tablets == first {
            true => StoredReplica::open(store, keyspace, tablet),
            false => Err(store.error("the keyspace has split")),
        }
    }

    fn apply(&mut self, batch: &Batch<'_>) {
        self.version = batch.version;
        for effect in batch.effects() {
            match effect {
                Effect::Put { key, record } => drop(self.unapplied.insert(key, Some(record))),
                Effect::Delete { key, .. } => drop(self.unapplied.insert(key, None)),
                Effect::Set { slot, item } => {
                    self.has_transacted |= slot >= Slot::INTENTS;
                    self.resident.insert(slot, item);
                }
                Effect::Clear { slot } => drop(self.resident.remove(&slot)),
                _ => {}
            }
        }
    }

    /// Calls `visit` with each batch of the log, including those that are applied.
    pub(super) fn for_each_batch(
        &self,
        mut visit: impl FnMut(Batch<'_>) -> Result<()>,
    ) -> Result<()> {
        read_log(self.store, self.address, 0, |_, batch| batch.map_or(Ok(()), &mut visit))
    }

    /// Decodes an item of the resident data.
    pub(super) fn decode<T: DeserializeOwned>(&self, item: &[u8]) -> Result<T> {
        postcard::from_bytes(item).map_err(|_| self.store.error("malformed transaction record"))
    }

    /// Returns the replica with the most recent log.
    pub fn most_recent(replicas: impl IntoIterator<Item = Self>) -> Option<Self> {
        replicas.into_iter().max_by_key(|replica| replica.last)
    }

    /// Calls `visit` with each key and its value, which may have expired, in key order. `tablets`
    /// is the setting of the keyspace. Stops at the first error.
    pub fn read<E: From<ReadError>>(
        self,
        tablets: Tablets,
        mut visit: impl FnMut(Key, VersionedValue) -> std::result::Result<(), E>,
    ) -> std::result::Result<(), E> {
        let StoredReplica { store, address: Address { keyspace, tablet }, unapplied, .. } = self;
        let mut emit = |key: Bytes, record: Option<Bytes>| {
            let Some(record) = record else { return Ok(()) };
            let key = Key::from_stored(key).map_err(|error| store.error(error))?;
            visit(key, decode_record(record).ok_or_else(|| store.error("malformed record"))?)
        };
        let mut unapplied = unapplied.into_iter().peekable();
        for stored in store.scan(&keyspace.to_string(), &Span::tablet(tablets, tablet))? {
            let (key, record) = stored?;
            while let Some((earlier, record)) = unapplied.next_if(|(next, _)| *next < key) {
                emit(earlier, record)?;
            }
            let replaced = unapplied.next_if(|(next, _)| *next == key);
            emit(key, replaced.map_or(Some(record), |(_, record)| record))?;
        }
        unapplied.try_for_each(|(key, record)| emit(key, record))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::batch::BatchBuilder;
    use crate::raft::layout::ReplicaState;
    use treering_lsm::{Db, KeyspaceOptions, Options};

    const KEYSPACE: KeyspaceId = KeyspaceId(1);
    const TABLET: TabletId = TabletId(0);

    fn value(text: &'static str) -> VersionedValue {
        VersionedValue { value: text.into(), version: Version(1), expires: None }
    }

    /// Creates a replica that has applied the keys "b" to "d", and logged `writes` in `term`.
    fn node(
        state: ReplicaState,
        term: u64,
        writes: &[(&str, Option<&'static str>)],
    ) -> (NodeStore, tempfile::TempDir) {
        let directory = tempfile::tempdir().unwrap();
        let db = Db::open(directory.path(), Options::default()).unwrap();
        let [records, log] = [KEYSPACE.to_string(), state_name(KEYSPACE)]
            .map(|name| db.create_keyspace(&name, KeyspaceOptions::default()).unwrap());
        let key = |sort: &str| Key::new(b"p", sort.as_bytes()).unwrap();
        let mut record = Vec::new();
        layout::put_record_head(&mut record, &value(""));
        for sort in ["b", "c", "d"] {
            records.put(key(sort).stored(), &[&record[..], b"old"].concat()).unwrap();
        }
        let group = StoredGroup::Replica(state, Default::default());
        log.put(&layout::group_key(TABLET), &layout::encode_state(&group)).unwrap();
        for (index, (sort, text)) in (1..).zip(writes) {
            let (mut batch, mut bytes) = (BatchBuilder::new(0), Vec::new());
            batch.write(key(sort).stored(), text.map(value).as_ref(), Version(1));
            let data = batch.finish(Version(1), &mut Default::default());
            let position = Position { term, index };
            Entry { position, is_config: false, data }.encode(&mut bytes);
            log.put(&layout::log_key(TABLET, index), &bytes).unwrap();
        }
        (NodeStore::new(db, "node".to_owned()), directory)
    }

    #[test]
    fn whole_log_of_the_most_recent_complete_replica_is_applied() {
        let writes = [("a", Some("new")), ("b", None), ("d", Some("new")), ("e", Some("new"))];
        let nodes = [
            node(ReplicaState::default(), 2, &writes),
            node(ReplicaState::default(), 1, &[("z", Some("deposed")); 5]),
            node(ReplicaState { lacks_data: true, ..Default::default() }, 3, &writes[..1]),
            node(ReplicaState { consistent_index: 2, ..Default::default() }, 3, &writes[..1]),
        ];
        let replicas =
            nodes.iter().filter_map(|it| StoredReplica::open(&it.0, KEYSPACE, TABLET).unwrap());
        let mut found = Vec::new();
        let visit = |key: Key, value: VersionedValue| {
            found.push([key.parts().unwrap().1, &value.value].concat());
            Result::Ok(())
        };
        StoredReplica::most_recent(replicas)
            .unwrap()
            .read(Tablets::new(1).unwrap(), visit)
            .unwrap();
        assert_eq!(found, [b"anew", b"cold", b"dnew", b"enew"]);
    }
}
