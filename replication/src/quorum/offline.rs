//! Reads the databases of nodes that are not running, such as node backups, and merges their
//! records.
//!
//! The databases may be of different ages. A [`Watermark`] states which writes *its own* database
//! has seen, so it is never applied to another. A key that is missing from a database was purged if
//! that database's watermark covers the write, and had not arrived yet otherwise.

use super::leaves::Levels;
use super::replica::HeldEntry;
use super::system_keys;
use crate::base::ids::{KeyspaceId, NodeId, RangeId, TabletId};
use crate::base::time::Timestamp;
use crate::base::token::{Tablets, Token};
use crate::cluster::{Cluster, Settings};
use crate::request::codec;
use crate::storage::{Key, Span};
use crate::version::{Conflict, Dot, Incarnation, Put, Record, Sibling, Watermark};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::ops::Bound;
use treering_lsm::{Db, ReadOptions};

/// The keyspace of the database that holds [`ColumnFamily::System`](crate::storage::ColumnFamily).
const SYSTEM: &str = "system";
/// The keys of the node's copy of the cluster state: a checkpoint, followed by its deltas.
const CLUSTER_PREFIX: &[u8] = b"cluster";
/// The node in the dots of deferred writes, which have none yet. No watermark covers it.
const NO_NODE: NodeId = NodeId(u64::MAX);

/// A database is unreadable or holds malformed data.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{name}: {detail}")]
pub struct ReadError {
    name: String,
    detail: String,
}

type Result<T> = std::result::Result<T, ReadError>;

/// The database of one node.
#[derive(Debug)]
pub struct NodeStore {
    db: Db,
    name: String,
}

/// Records in key order, and the watermarks of the writes that they reflect. A key may repeat.
pub struct RecordSource<'a> {
    records: Box<dyn Iterator<Item = Result<(Key, HeldEntry)>> + 'a>,
    /// The records were held by a substitute. Otherwise only `HeldEntry::record` is set.
    is_held: bool,
    watermarks: RangeMap<Watermark>,
}

/// Values of tablets of any count. A token has the value of the narrowest one that contains it.
#[derive(Default)]
struct RangeMap<T> {
    /// `None` if the node has not stored the keyspace's settings. No token has a value then.
    levels: Option<Levels>,
    values: BTreeMap<RangeId, T>,
}

impl<T> RangeMap<T> {
    /// Returns the highest count that has a value.
    fn finest(&self) -> Option<Tablets> {
        let ranges = self.levels?.ranges;
        self.values.keys().rev().find_map(|range| Some(ranges.locate(*range)?.0))
    }

    fn get(&self, token: Token) -> Option<&T> {
        let (ranges, finest) = (self.levels?.ranges, self.finest()?);
        let narrowest = ranges.id(finest, finest.of(token));
        std::iter::successors(Some(narrowest), |range| ranges.parent(*range))
            .find_map(|range| self.values.get(&range))
    }
}

impl NodeStore {
    /// Wraps a database, which may be read-only. `name` identifies it in errors.
    pub fn new(db: Db, name: String) -> NodeStore {
        NodeStore { db, name }
    }

    /// Returns the last cluster state that the node stored.
    pub fn cluster(&self) -> Result<Cluster> {
        let mut entries = self.scan(SYSTEM, &Span::prefix(CLUSTER_PREFIX))?;
        let (_, checkpoint) = entries.next().ok_or_else(|| self.error("no cluster state"))??;
        let cluster = Cluster::decode(&checkpoint).map_err(|error| self.error(error))?;
        entries.try_fold(cluster, |cluster, entry| {
            cluster.apply_delta(&entry?.1).map_err(|error| self.error(error))
        })
    }

    /// Returns the tablets whose records are incomplete, because they were being rebuilt. They have
    /// the numbers of this node's own [cluster state](Self::cluster).
    pub fn rebuilding_tablets(&self, keyspace: KeyspaceId) -> Result<BTreeSet<TabletId>> {
        // A value marks the end of an inherited rebuild.
        let span = system_keys::rebuild_markers(keyspace);
        let markers = self.range_map(keyspace, &span, |value| Ok(value.is_empty()))?;
        let Some((levels, finest)) = markers.levels.zip(markers.finest()) else {
            return Ok(BTreeSet::new());
        };
        // The node may have split before it stored the cluster state.
        let finest = finest.max(levels.tablets);
        let tokens = finest.all().map(|tablet| Token(*finest.tokens(tablet).start()));
        let rebuilding = tokens.filter(|token| markers.get(*token) == Some(&true));
        Ok(rebuilding.map(|token| levels.tablets.of(token)).collect())
    }

    /// Returns a keyspace's keys in order, with input for [`Record::decode_stored`] or, for the
    /// `local` engine, values.
    pub fn entries(
        &self,
        keyspace: KeyspaceId,
    ) -> Result<impl Iterator<Item = Result<(Key, Bytes)>>> {
        Ok(self.scan(&keyspace.to_string(), &Span::prefix(&[]))?.map(|entry| {
            let (key, value) = entry?;
            Ok((Key::from_stored(key).map_err(|error| self.error(error))?, value))
        }))
    }

    /// Returns all records that the node holds for a keyspace, as input for [`merge`].
    ///
    /// `is_latest` is false if a later copy of the node is merged too. That copy has every deferred
    /// write that is still undelivered.
    pub fn sources(&self, keyspace: KeyspaceId, is_latest: bool) -> Result<Vec<RecordSource<'_>>> {
        let mut sources = vec![self.replica_records(keyspace)?, self.held_records(keyspace)?];
        if is_latest {
            sources.push(self.deferred_writes(keyspace)?);
        }
        Ok(sources)
    }

    fn replica_records(&self, keyspace: KeyspaceId) -> Result<RecordSource<'_>> {
        let decode = |value: &[u8]| Watermark::decode(value).map_err(|error| self.error(error));
        let watermarks = self.range_map(keyspace, &system_keys::watermarks(keyspace), decode)?;
        let records = self.entries(keyspace)?.map(|entry| {
            let (key, value) = entry?;
            let record = Record::decode_stored(&value).map_err(|error| self.error(error))?;
            Ok((key, HeldEntry { replaces_before: Timestamp(0), record }))
        });
        Ok(RecordSource { records: Box::new(records), is_held: false, watermarks })
    }

    fn held_records(&self, keyspace: KeyspaceId) -> Result<RecordSource<'_>> {
        let span = system_keys::held_records(keyspace, &Span::prefix(&[]));
        let records = self.scan(SYSTEM, &span)?.map(|entry| {
            let (key, value) = entry?;
            let key = Key::from_stored(system_keys::key_of_held_record(&key));
            let entry = HeldEntry::decode(&value).ok_or_else(|| self.error("malformed record"))?;
            Ok((key.map_err(|error| self.error(error))?, entry))
        });
        Ok(RecordSource {
            records: Box::new(records),
            is_held: true,
            watermarks: RangeMap::default(),
        })
    }

    /// Converts each entry of a deferred write to the record that its delivery would create. The
    /// merge recognizes a delivered write by its operation id. Only the keys are kept in memory.
    fn deferred_writes(&self, keyspace: KeyspaceId) -> Result<RecordSource<'_>> {
        let decode = |bytes: &[u8]| codec::decode_write(bytes).map_err(|error| self.error(error));
        let mut index = BTreeSet::new();
        for entry in self.scan(SYSTEM, &system_keys::deferred_writes(keyspace))? {
            let (location, write) = entry?;
            let entries = decode(&write)?.entries.into_iter().enumerate();
            index.extend(entries.map(|(position, entry)| (entry.key, location.clone(), position)));
        }
        let records = index.into_iter().map(move |(key, location, position)| {
            let stored = self.scan(SYSTEM, &Span::prefix(&location))?.next();
            let mut write = decode(&stored.ok_or_else(|| self.error("the database changed"))??.1)?;
            let (entry, operation) = (write.entries.swap_remove(position), write.operation);
            let sibling = Sibling {
                dot: Dot {
                    incarnation: Incarnation { node: NO_NODE, birth: operation.0 },
                    counter: 1,
                },
                time: write.deferred_at.unwrap_or_default(),
                operation,
                is_again: false,
                expires: entry.expires,
                value: entry.value,
            };
            let mut record = Record::default();
            record.put(Put { sibling, seen: entry.seen }, Conflict::Siblings);
            Ok((key, HeldEntry { replaces_before: Timestamp(0), record }))
        });
        Ok(RecordSource {
            records: Box::new(records),
            is_held: false,
            watermarks: RangeMap::default(),
        })
    }

    /// Scans a keyspace of the database. One that was never created is empty.
    pub(crate) fn scan<'a>(
        &'a self,
        keyspace: &str,
        span: &Span,
    ) -> Result<impl Iterator<Item = Result<(Bytes, Bytes)>> + use<'a>> {
        let end = span.end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let options = ReadOptions { fill_cache: false, ..ReadOptions::default() };
        let range = match self.db.keyspace(keyspace) {
            Err(treering_lsm::Error::KeyspaceNotFound { .. }) => None,
            found => Some(
                found
                    .and_then(|it| it.range((Bound::Included(&span.start[..]), end), &options))
                    .map_err(|error| self.error(error))?,
            ),
        };
        Ok(range.into_iter().flatten().map(|entry| {
            let (key, value) = entry.map_err(|error| self.error(error))?;
            Ok((Bytes::from(key), Bytes::copy_from_slice(&value)))
        }))
    }

    /// Reads the system keys in `span`, each of which names a range of `keyspace`.
    fn range_map<T>(
        &self,
        keyspace: KeyspaceId,
        span: &Span,
        decode: impl Fn(&[u8]) -> Result<T>,
    ) -> Result<RangeMap<T>> {
        let mut values = BTreeMap::new();
        for entry in self.scan(SYSTEM, span)? {
            let (key, value) = entry?;
            let range = system_keys::range_of(&key);
            values
                .insert(range.ok_or_else(|| self.error("malformed system key"))?, decode(&value)?);
        }
        let cluster = (!values.is_empty()).then(|| self.cluster()).transpose()?;
        let levels = cluster.and_then(|it| it.keyspace(keyspace).ok().map(Levels::of));
        Ok(RangeMap { levels, values })
    }

    pub(crate) fn error(&self, detail: impl Display) -> ReadError {
        ReadError { name: self.name.clone(), detail: detail.to_string() }
    }
}

/// Merges the sources as anti-entropy would, and calls `visit` with each key's record in key order.
/// A record may have no live value. Stops at the first error.
pub fn merge<E: From<ReadError>>(
    mut sources: Vec<RecordSource<'_>>,
    settings: &Settings,
    mut visit: impl FnMut(Key, Record) -> std::result::Result<(), E>,
) -> std::result::Result<(), E> {
    let heads = sources.iter_mut().map(|source| source.records.next().transpose());
    let mut heads = heads.collect::<Result<Vec<_>>>()?;
    let no_watermark = Watermark::NONE;
    while let Some(key) = heads.iter().flatten().map(|(key, _)| key).min().cloned() {
        // `merged` reflects the sources so far, and so has seen what any of them has seen.
        let (mut merged, mut seen) = (Record::default(), Watermark::NONE);
        let mut handed_back = Vec::new();
        for (source, head) in sources.iter_mut().zip(&mut heads) {
            let mut held = Record::default();
            while let Some((_, entry)) = head.take_if(|(next_key, _)| *next_key == key) {
                let HeldEntry { replaces_before, record } = entry;
                if source.is_held {
                    handed_back.push((record.clone(), replaces_before));
                }
                match held.is_empty() {
                    true => held = record,
                    false => held.merge(&record, settings.conflict, &no_watermark, &no_watermark),
                }
                *head = source.records.next().transpose()?;
            }
            let watermark = source.watermarks.get(key.token()).unwrap_or(&no_watermark);
            merged.merge(&held, settings.conflict, &seen, watermark);
            seen.merge(watermark);
        }
        for (record, replaces_before) in handed_back {
            merged.order_blind_writes(&record, replaces_before);
        }
        visit(key, merged)?;
    }
    Ok(())
}
