//! The keys of a keyspace with tables. Integers are big-endian.
//!
//! All tables share 4096 partitions, the *slots*, whose tokens are evenly spaced. Each bucket of a
//! table is in one slot, and holds a range of the 32-bit hashes of hash keys.
//!
//! ```text
//! sort keys in a slot                                           value
//! 'd' table u64, 0 u32, KEY                                     item
//! 'd' table u64, index u32, KEY of the index, KEY               projected item
//! 'd' table u64, TTL u32, seconds u64, KEY                      key attributes
//! 'f' the last byte of table ids                                fence: an epoch
//! 'p' table u64, 0 u32, KEY                                     `Pending`
//! 's' table u64, stream u32, GENERATION                         last sequence number of a shard
//! 's' table u64, stream u32, GENERATION, sequence number u64    `StreamRecord`
//! 't' client token                                              hash of the request
//!
//! KEY = XXH3 of HASH >> 32, HASH, PART of each range attribute
//! HASH = PART of each hash attribute
//! PART = the ordered bytes, with 00 as 00 FF, and then 00 01
//! GENERATION = nothing for the first shards, or FF and the number of ancestors u8
//!
//! sort keys in the partition "catalog"
//! 'e'                                                           epoch
//! 'g' due time u64, prefix                                      `Garbage`
//! 'r'                                                           present during a restore
//! 's' table name, 00, creation time u64                         `StreamDefinition`
//! 't' table name                                                `Definition`
//! ```

use super::key::{
    HASH_KEY_BYTES_MAX, KEY_ATTRIBUTE_COUNT_MAX, KeyRange, KeySchema, RANGE_KEY_BYTES_MAX,
};
use super::schema::{
    BUCKET_COUNT_DEFAULT, BUCKET_COUNT_MAX, Buckets, Index, PartId, Schema, Stream,
};
use super::shards::Shard;
use crate::value::{Item, Value};
use std::ops::{Bound, Range};
use std::sync::LazyLock;
use treering_replication::base::token::Token;
use treering_replication::storage::{KEY_BYTES_MAX, Key, Span};
use xxhash_rust::xxh3::xxh3_64;

pub(crate) const DATA: u8 = b'd';
pub(crate) const PENDING: u8 = b'p';
pub(crate) const STREAM: u8 = b's';
/// The size of a kind, a table id and a part id.
const PREFIX_BYTES: usize = 13;
const TERMINATOR: [u8; 2] = [0, 1];
/// The number of hashes.
pub(crate) const HASH_COUNT: u64 = 1 << 32;

/// For each slot, the smallest decimal number with a token in it.
static PARTITIONS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let mut partitions = vec![String::new(); BUCKET_COUNT_MAX as usize];
    let (mut number, mut missing_count) = (0_u32, BUCKET_COUNT_MAX);
    while missing_count > 0 {
        let name = number.to_string();
        let partition = &mut partitions[Slot::of_token(Token::of(name.as_bytes())).0 as usize];
        if partition.is_empty() {
            (*partition, missing_count) = (name, missing_count - 1);
        }
        number += 1;
    }
    partitions
});

fn new_key(partition: &[u8], sort: &[u8]) -> Key {
    // An index entry also has the key of its item, and escaping can double each part.
    const PAIR_BYTES_MAX: usize = 2 * (HASH_KEY_BYTES_MAX + RANGE_KEY_BYTES_MAX);
    const { assert!((KEY_ATTRIBUTE_COUNT_MAX + 1) * PAIR_BYTES_MAX + 128 <= KEY_BYTES_MAX) };
    Key::new(partition, sort).expect("validation limits the size of every part of a key")
}

pub(crate) fn sort_key(key: &Key) -> &[u8] {
    key.parts().map_or(&[], |(_, sort)| sort)
}

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Slot(u32);

impl Slot {
    pub(crate) fn of_token(token: Token) -> Slot {
        Slot((token.0 >> (64 - BUCKET_COUNT_MAX.ilog2())) as u32)
    }

    pub(crate) fn of(key: &Key) -> Slot {
        Slot::of_token(key.token())
    }

    pub(crate) fn token(self) -> Token {
        Token::of(PARTITIONS[self.0 as usize].as_bytes())
    }

    pub(crate) fn key(self, sort: &[u8]) -> Key {
        new_key(PARTITIONS[self.0 as usize].as_bytes(), sort)
    }

    pub(crate) fn prefix(self, sort: &[u8]) -> Span {
        Span::prefix(self.key(sort).stored())
    }

    pub(crate) fn span(self, start: &[u8], end: &[u8]) -> Span {
        Span { start: self.key(start).into(), end: Some(self.key(end).into()) }
    }
}

/// Appends a part of a key, without its terminator.
fn put_part(sort: &mut Vec<u8>, value: &Value) {
    let mut number = Vec::new();
    let bytes = match value {
        Value::S(text) => text.as_bytes(),
        Value::B(bytes) => bytes,
        Value::N(it) => {
            it.put_ordered(&mut number);
            &number
        }
        _ => unreachable!("the type of a key is validated"),
    };
    for run in bytes.split_inclusive(|byte| *byte == 0) {
        sort.extend_from_slice(run);
        sort.extend(run.ends_with(&[0]).then_some(0xff));
    }
}

/// Appends the start of a `KEY`, and returns its hash. `values` must cover the hash key.
fn put_values<'a>(
    sort: &mut Vec<u8>,
    key: &KeySchema,
    values: impl Iterator<Item = &'a Value>,
) -> u32 {
    let (start, mut hash) = (sort.len(), 0);
    sort.extend([0; 4]);
    for (position, value) in values.enumerate() {
        put_part(sort, value);
        sort.extend(TERMINATOR);
        if position + 1 == key.hash().len() {
            hash = (xxh3_64(&sort[start + 4..]) >> 32) as u32;
        }
    }
    sort[start..start + 4].copy_from_slice(&hash.to_be_bytes());
    hash
}

/// Appends a `KEY` and returns its hash, unless `item` has no valid key.
fn put_key(sort: &mut Vec<u8>, key: &KeySchema, item: &Item) -> Option<u32> {
    let values = key.attributes().filter_map(|it| item.get(&it.0.name));
    key.fits(item).then(|| put_values(sort, key, values))
}

/// Returns the hash in the key of an item or an index entry.
pub(crate) fn hash_in(key: &Key) -> Option<u32> {
    Some(u32::from_be_bytes(*sort_key(key).get(PREFIX_BYTES..)?.first_chunk()?))
}

/// Returns the table id in the key of an item or a `Pending` record.
pub(crate) fn table_id_in(key: &Key) -> Option<u64> {
    Some(u64::from_be_bytes(*sort_key(key).get(1..)?.first_chunk()?))
}

/// Converts between the keys of an item and its `Pending` record.
pub(crate) fn with_kind(key: &Key, kind: u8) -> Key {
    Slot::of(key).key(&[&[kind], &sort_key(key)[1..]].concat())
}

/// Returns the key of a stream record, given that of its shard.
pub(crate) fn record_key(shard: &Key, sequence: u64) -> Key {
    Slot::of(shard).key(&[sort_key(shard), &sequence.to_be_bytes()].concat())
}

/// Returns the records of a shard from the sequence number `first`, without later generations.
pub(crate) fn record_span(shard: &Key, first: u64) -> Span {
    Span { start: record_key(shard, first).into(), end: Some(record_key(shard, 1 << 63).into()) }
}

pub(crate) fn token_key(token: &str) -> Key {
    Slot::of_token(Token::of(token.as_bytes())).key(&[b"t", token.as_bytes()].concat())
}

impl Buckets {
    pub(crate) fn slot(self, bucket: u32) -> Slot {
        // Small tables take different ones of the slots that tables of the default size use.
        let choice = self.table_id as u32 % (BUCKET_COUNT_DEFAULT / self.count).max(1);
        let offset = choice * (BUCKET_COUNT_MAX / BUCKET_COUNT_DEFAULT);
        Slot(bucket * (BUCKET_COUNT_MAX / self.count) + offset)
    }

    pub(crate) fn slots(self) -> impl Iterator<Item = Slot> {
        (0..self.count).map(move |bucket| self.slot(bucket))
    }

    fn bucket_of(self, hash: u64) -> u32 {
        (hash * u64::from(self.count) / HASH_COUNT) as u32
    }

    fn slot_of(self, hash: u32) -> Slot {
        self.slot(self.bucket_of(hash.into()))
    }

    /// Returns the start of the sort keys of one part, or of all.
    pub(crate) fn prefix(self, kind: u8, part: Option<PartId>) -> Vec<u8> {
        let mut sort = Vec::with_capacity(96);
        sort.push(kind);
        sort.extend(self.table_id.to_be_bytes());
        part.into_iter().for_each(|part| sort.extend(part.0.to_be_bytes()));
        sort
    }

    pub(crate) fn fence(self, slot: Slot) -> Key {
        slot.key(&[b'f', self.table_id as u8])
    }

    /// Returns the key of a shard. It is in the first of the shard's adjacent buckets.
    pub(crate) fn shard_key(self, stream: Stream, shard: Shard) -> Key {
        let mut sort = self.prefix(STREAM, Some(stream.id));
        if shard.generation() > 0 {
            sort.extend([0xff, shard.generation() as u8]);
        }
        self.slot(shard.index * (self.count / shard.count)).key(&sort)
    }

    pub(crate) fn shard_key_of(self, stream: Stream, item: &Key) -> Key {
        self.shard_key(stream, stream.open_shard(Slot::of(item).0, BUCKET_COUNT_MAX))
    }

    /// Returns the keys that start with the values `leading`, and continue with one in `range`.
    pub(crate) fn query_span(
        self,
        part: PartId,
        key: &KeySchema,
        leading: &[Value],
        range: &KeyRange,
    ) -> Span {
        let mut prefix = self.prefix(DATA, Some(part));
        let slot = self.slot_of(put_values(&mut prefix, key, leading.iter()));
        let with = |value, suffix: &[u8]| {
            let mut sort = prefix.clone();
            put_part(&mut sort, value);
            sort.extend_from_slice(suffix);
            sort
        };
        let (low, high) = match range {
            KeyRange::Prefix(value) => return slot.prefix(&with(value, &[])),
            KeyRange::Between(low, high) => (low, high),
        };
        let mut span = slot.prefix(&prefix);
        // 00 02 follows all keys with the value, and precedes those with longer values.
        let bound =
            |value, is_after: bool| slot.key(&with(value, &[0, 1 + u8::from(is_after)])).into();
        if let Bound::Included(value) | Bound::Excluded(value) = low {
            span.start = bound(value, matches!(low, Bound::Excluded(_)));
        }
        if let Bound::Included(value) | Bound::Excluded(value) = high {
            span.end = Some(bound(value, matches!(high, Bound::Included(_))));
        }
        span
    }

    /// Returns the span in each bucket for a range of hashes, which must not be empty.
    pub(crate) fn scan_spans(self, part: PartId, hashes: Range<u64>) -> impl Iterator<Item = Span> {
        let prefix = self.prefix(DATA, Some(part));
        let start = [&prefix[..], &(hashes.start as u32).to_be_bytes()].concat();
        let end = match u32::try_from(hashes.end) {
            Ok(end) => [&prefix[..], &end.to_be_bytes()].concat(),
            Err(_) => self.prefix(DATA, Some(PartId(part.0 + 1))),
        };
        let buckets = self.bucket_of(hashes.start)..=self.bucket_of(hashes.end - 1);
        buckets.map(move |bucket| self.slot(bucket).span(&start, &end))
    }

    pub(crate) fn expiry_prefix(self, ttl: PartId, seconds: u64) -> Vec<u8> {
        let mut sort = self.prefix(DATA, Some(ttl));
        sort.extend(seconds.to_be_bytes());
        sort
    }
}

impl Schema {
    /// Returns the key of `item` in the table or in an index, unless it has no valid one.
    pub(crate) fn key_in(&self, index: Option<&Index>, item: &Item) -> Option<Key> {
        let mut sort = self.buckets.prefix(DATA, Some(index.map_or(PartId::ITEMS, |it| it.id)));
        let hash = put_key(&mut sort, index.map_or(&self.key, |it| &it.key), item)?;
        if index.is_some() {
            put_key(&mut sort, &self.key, item)?;
        }
        Some(self.buckets.slot_of(hash).key(&sort))
    }

    pub(crate) fn expiry_key(&self, ttl: PartId, seconds: u64, item: &Item) -> Option<Key> {
        let mut sort = self.buckets.expiry_prefix(ttl, seconds);
        let hash = put_key(&mut sort, &self.key, item)?;
        Some(self.buckets.slot_of(hash).key(&sort))
    }
}

/// The keys of the catalog.
pub(crate) mod catalog {
    use super::{Key, Span, new_key};
    use treering_client::unstable::dynamodb_catalog::{EPOCH, PARTITION, RESTORE_MARKER};

    fn key(parts: &[&[u8]]) -> Key {
        new_key(PARTITION, &parts.concat())
    }

    pub(crate) fn epoch() -> Key {
        key(&[EPOCH])
    }

    pub(crate) fn garbage(due_ms: u64, prefix: &[u8]) -> Key {
        key(&[b"g", &due_ms.to_be_bytes(), prefix])
    }

    pub(crate) fn restore_marker() -> Key {
        key(&[RESTORE_MARKER])
    }

    pub(crate) fn stream(table: &str, created_ms: u64) -> Key {
        key(&[b"s", table.as_bytes(), &[0], &created_ms.to_be_bytes()])
    }

    pub(crate) fn streams(table: Option<&str>) -> Span {
        let prefix = table.map_or_else(|| key(&[b"s"]), |it| key(&[b"s", it.as_bytes(), &[0]]));
        Span::prefix(prefix.stored())
    }

    pub(crate) fn table(name: &str) -> Key {
        key(&[b"t", name.as_bytes()])
    }
}
