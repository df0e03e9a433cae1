//! Reads one replica from a node's database.

use crate::base::ids::{KeyspaceId, RangeId, TabletId};
use crate::base::token::{Ranges, Tablets};
use crate::quorum::offline::{NodeStore, ReadError};
use crate::raft::consensus::{Entry, Position};
use crate::raft::state::batch::{Batch, Effect};
use crate::raft::state::commit::Address;
use crate::raft::state::layout::{self, Applied, Slot, StoredGroup, decode_record};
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
    /// The tablet to read, which is only a part of the group if that has not split yet.
    tablet: TabletId,
    last: Position,
    applied_index: u64,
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

fn has_ended(store: &NodeStore, keyspace: KeyspaceId, range: RangeId) -> Result<bool> {
    let group = read_state(store, keyspace, &layout::group_key(range))?;
    Ok(matches!(group, Some(StoredGroup::Ended(_))))
}

/// Calls `visit` with the position of each log entry from index `first` on, and with its batch.
fn read_log(
    store: &NodeStore,
    Address { keyspace, range }: Address,
    first: u64,
    mut visit: impl FnMut(Position, Option<Batch<'_>>) -> Result<()>,
) -> Result<()> {
    let malformed = || store.error("malformed Raft log");
    for stored in store.scan(&state_name(keyspace), &layout::log_span(range, first, u64::MAX))? {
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
    /// Fails if the tablet has split; see [`StoredReplica::open_covering`].
    pub fn open(
        store: &'a NodeStore,
        keyspace: KeyspaceId,
        tablet: TabletId,
    ) -> Result<Option<StoredReplica<'a>>> {
        StoredReplica::open_group(store, Address { keyspace, range: RangeId(tablet.0) }, tablet)
    }

    /// Returns the largest tablet count that a node's groups have reached, which may be ahead of
    /// its stored cluster state. The keyspace was created with the `first` tablets.
    pub fn stored_tablets(
        store: &NodeStore,
        keyspace: KeyspaceId,
        first: Tablets,
    ) -> Result<Tablets> {
        let (mut tablets, mut groups) = (first, Vec::from_iter((0..first.count()).map(RangeId)));
        loop {
            for range in std::mem::take(&mut groups) {
                if has_ended(store, keyspace, range)? {
                    groups.extend(Ranges { first }.children(range).into_iter().flatten());
                }
            }
            match tablets.doubled() {
                Some(doubled) if !groups.is_empty() => tablets = doubled,
                _ => return Ok(tablets),
            }
        }
    }

    /// Like [`StoredReplica::open`], for one of `tablets` in a keyspace that was created with the
    /// `first` tablets. The node may not have split that far. Fails if it has split further.
    ///
    /// # Panics
    /// If `tablet` is not one of `tablets`.
    pub fn open_covering(
        store: &'a NodeStore,
        keyspace: KeyspaceId,
        first: Tablets,
        tablets: Tablets,
        tablet: TabletId,
    ) -> Result<Option<StoredReplica<'a>>> {
        let mut count = first;
        loop {
            let ancestor = TabletId(tablets.overlapping(tablet, count).start);
            let range = Ranges { first }.id(count, ancestor);
            match count.doubled().filter(|doubled| *doubled <= tablets) {
                Some(doubled) if has_ended(store, keyspace, range)? => count = doubled,
                _ => return StoredReplica::open_group(store, Address { keyspace, range }, tablet),
            }
        }
    }

    fn open_group(
        store: &'a NodeStore,
        address @ Address { keyspace, range }: Address,
        tablet: TabletId,
    ) -> Result<Option<StoredReplica<'a>>> {
        let (state, split_version) = match read_state(store, keyspace, &layout::group_key(range))? {
            Some(StoredGroup::Replica(state, _)) => (state, Version(0)),
            Some(StoredGroup::Child(state, _, inherited)) => (state, inherited.version),
            Some(StoredGroup::Ended(_)) => {
                let detail = format!("tablet {} has split; open its halves instead", tablet.0);
                return Err(store.error(detail));
            }
            _ => return Ok(None),
        };
        let applied: Option<Applied> = read_state(store, keyspace, &layout::applied_key(range))?;
        let (applied, mut resident) = (applied.unwrap_or_default(), BTreeMap::new());
        for stored in store.scan(&state_name(keyspace), &layout::resident_span(range))? {
            let (key, item) = stored?;
            resident.extend(layout::split_slot_key(&key).map(|slot| (slot, item)));
        }
        let mut replica = StoredReplica {
            store,
            address,
            tablet,
            last: applied.position,
            applied_index: applied.position.index,
            log_start: state.truncated_version.max(split_version),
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

    /// Returns the index and the version at which the group's own entries start. A snapshot also
    /// brings the entries of its ancestors.
    pub(super) fn own_log_start(&self) -> Result<(u64, Version)> {
        let mut start = (0, self.log_start);
        read_log(self.store, self.address, 0, |Position { index, .. }, batch| {
            if let Some(end) = batch.filter(|it| index <= self.applied_index && it.end().is_some())
            {
                start = (index.saturating_add(1), end.version);
            }
            Ok(())
        })?;
        Ok(start)
    }

    /// Calls `visit` with each batch of the log from index `first` on, even if it is applied.
    pub(super) fn for_each_batch(
        &self,
        first: u64,
        mut visit: impl FnMut(Batch<'_>) -> Result<()>,
    ) -> Result<()> {
        read_log(self.store, self.address, first, |_, batch| batch.map_or(Ok(()), &mut visit))
    }

    /// Decodes an item of the resident data.
    pub(super) fn decode<T: DeserializeOwned>(&self, item: &[u8]) -> Result<T> {
        postcard::from_bytes(item).map_err(|_| self.store.error("malformed transaction record"))
    }

    /// Returns the replica with the most recent log. One that has split follows all that have not.
    pub fn most_recent(replicas: impl IntoIterator<Item = Self>) -> Option<Self> {
        replicas.into_iter().max_by_key(|replica| (replica.address.range, replica.last))
    }

    /// Calls `visit` with each key and its value, which may have expired, in key order. `tablets`
    /// is the count to which the opened tablet belongs. Stops at the first error.
    pub fn read<E: From<ReadError>>(
        self,
        tablets: Tablets,
        mut visit: impl FnMut(Key, VersionedValue) -> std::result::Result<(), E>,
    ) -> std::result::Result<(), E> {
        let StoredReplica { store, address: Address { keyspace, .. }, tablet, unapplied, .. } =
            self;
        let span = Span::tablet(tablets, tablet);
        let mut emit = |key: Bytes, record: Option<Bytes>| {
            let Some(record) = record else { return Ok(()) };
            let key = Key::from_stored(key).map_err(|error| store.error(error))?;
            visit(key, decode_record(record).ok_or_else(|| store.error("malformed record"))?)
        };
        let mut unapplied = unapplied.into_iter().filter(|(key, _)| span.contains(key)).peekable();
        for stored in store.scan(&keyspace.to_string(), &span)? {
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
    use crate::raft::state::batch::BatchBuilder;
    use crate::raft::state::layout::ReplicaState;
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
        log.put(&layout::group_key(RangeId(0)), &layout::encode_state(&group)).unwrap();
        for (index, (sort, text)) in (1..).zip(writes) {
            let (mut batch, mut bytes) = (BatchBuilder::new(0), Vec::new());
            batch.write(key(sort).stored(), text.map(value).as_ref(), Version(1));
            let data = batch.finish(Version(1), &mut Default::default());
            let position = Position { term, index };
            Entry { position, is_config: false, data }.encode(&mut bytes);
            log.put(&layout::log_key(RangeId(0), index), &bytes).unwrap();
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
