//! Tests range deletes against a model, across flushes, compactions, snapshots, crashes and
//! reopens. Also checks their cost in memory and I/O.
//!
//! A range delete is stored as a range tombstone, first in a memtable and after a flush in the
//! manifest. Unlike in RocksDB, tables contain no range tombstones.

use crate::common::{Random, open, other_options, tiny_options};
use std::collections::BTreeMap;
use std::future::Future;
use std::ops::Bound;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use treering_lsm::io::sim::{LossModel, SimDisk};
use treering_lsm::{
    Db, Durability, Error, Isolation, Keyspace, ReadOptions, Snapshot, WriteBatch, WriteOptions,
};

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

fn key(random: &mut Random, key_count: u64) -> Vec<u8> {
    format!("key{:04}", random.below(key_count)).into_bytes()
}

/// Returns a random range with any kind of bounds. Most ranges are short.
fn range(random: &mut Random, key_count: u64) -> (Bound<Vec<u8>>, Bound<Vec<u8>>) {
    let from = random.below(key_count);
    let to = from + if random.one_in(4) { random.below(key_count) } else { random.below(12) };
    let bound = |random: &mut Random, number: u64| {
        let key = format!("key{number:04}").into_bytes();
        match random.below(12) {
            0 => Bound::Unbounded,
            1..4 => Bound::Excluded(key),
            _ => Bound::Included(key),
        }
    };
    // Equal bounds of which one or both are excluded form an empty range, not an inverted one.
    (bound(random, from), bound(random, to))
}

fn slices(range: &(Bound<Vec<u8>>, Bound<Vec<u8>>)) -> (Bound<&[u8]>, Bound<&[u8]>) {
    (range.0.as_ref().map(Vec::as_slice), range.1.as_ref().map(Vec::as_slice))
}

fn apply_range_delete(model: &mut Map, range: &(Bound<Vec<u8>>, Bound<Vec<u8>>)) {
    model.retain(|key, _| !std::ops::RangeBounds::<[u8]>::contains(&slices(range), &key[..]));
}

fn block_on<T>(future: impl Future<Output = T>, db: &Db) -> T {
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(value) => return value,
            Poll::Pending => {
                db.step().unwrap();
                std::thread::yield_now();
            }
        }
    }
}

fn assert_matches_model(
    keyspace: &Keyspace,
    db: &Db,
    model: &Map,
    snapshot: Option<&Snapshot>,
    context: &str,
) {
    let options = ReadOptions { snapshot: snapshot.cloned(), ..ReadOptions::default() };
    let forward: Map = keyspace
        .range(.., &options)
        .unwrap()
        .map(|e| e.unwrap())
        .map(|(k, v)| (k, v.to_vec()))
        .collect();
    assert_eq!(&forward, model, "{context}: forward");
    let backward: Vec<Vec<u8>> =
        keyspace.range(.., &options).unwrap().rev().map(|e| e.unwrap().0).collect();
    assert!(backward.iter().eq(model.keys().rev()), "{context}: backward");
    let keys: Vec<Vec<u8>> =
        (0..400).step_by(7).map(|n| format!("key{n:04}").into_bytes()).collect();
    let slices: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
    crate::common::assert_cached_reads_match(keyspace, &slices, &options);
    for (key, actual) in slices.iter().zip(keyspace.multi_get(&slices, &options)) {
        let expected = model.get(*key).map(Vec::as_slice);
        assert_eq!(actual.unwrap().as_deref(), expected, "{context}: multi_get");
        assert_eq!(
            keyspace.get_with(key, &options).unwrap().as_deref(),
            expected,
            "{context}: get"
        );
    }
    for key in &slices[..8] {
        let actual = block_on(keyspace.get_async(key, &options), db).unwrap();
        assert_eq!(actual.as_deref(), model.get(*key).map(Vec::as_slice), "{context}: get_async");
    }
    let mut cursor = keyspace.cursor(&options).unwrap();
    for key in &slices {
        let actual = cursor.seek(key).unwrap().then(|| cursor.key().to_vec());
        assert_eq!(
            actual.as_ref(),
            model.range(key.to_vec()..).next().map(|(k, _)| k),
            "{context}: seek"
        );
        let actual = cursor.seek_for_prev(key).unwrap().then(|| cursor.key().to_vec());
        let expected = model.range(..=key.to_vec()).next_back().map(|(k, _)| k);
        assert_eq!(actual.as_ref(), expected, "{context}: seek_for_prev");
    }
}

#[test]
fn range_deletes_match_model() {
    let mut max_range_tombstones = 0;
    for seed in 0..16u64 {
        let (disk, mut random) = (SimDisk::new(seed), Random::new(seed));
        let mut db = open(&disk, &tiny_options()).unwrap();
        db.create_keyspace("other", other_options()).unwrap();
        let mut models = [Map::new(), Map::new()];
        let mut snapshots: Vec<(Snapshot, [Map; 2])> = Vec::new();
        let key_count = 1 + random.below(400);
        for step in 0..1500 {
            let mut keyspaces = [db.default_keyspace().clone(), db.keyspace("other").unwrap()];
            let keyspace_index = random.below(2) as usize;
            let context = format!("seed {seed} step {step}");
            match random.below(100) {
                0..60 => {
                    let key = key(&mut random, key_count);
                    let value = vec![b'v'; random.below(120) as usize];
                    keyspaces[keyspace_index].put(&key, &value).unwrap();
                    models[keyspace_index].insert(key, value);
                }
                60..66 => {
                    let key = key(&mut random, key_count);
                    keyspaces[keyspace_index].delete(&key).unwrap();
                    models[keyspace_index].remove(&key);
                }
                66..76 => {
                    let range = range(&mut random, key_count);
                    match keyspaces[keyspace_index].delete_range(slices(&range)) {
                        Ok(()) => apply_range_delete(&mut models[keyspace_index], &range),
                        Err(error) => panic!("{context}: {range:?}: {error}"),
                    }
                }
                76..80 => {
                    // Within a batch, later operations override earlier ones, including range
                    // deletes.
                    let (a, b) = (key(&mut random, key_count), key(&mut random, key_count));
                    let range = range(&mut random, key_count);
                    let mut batch = WriteBatch::new();
                    batch.put(&keyspaces[keyspace_index], &a, b"before").unwrap();
                    batch.delete_range(&keyspaces[keyspace_index], slices(&range)).unwrap();
                    batch.put(&keyspaces[keyspace_index], &b, b"after").unwrap();
                    db.write(&batch, &WriteOptions::default()).unwrap();
                    models[keyspace_index].insert(a, b"before".to_vec());
                    apply_range_delete(&mut models[keyspace_index], &range);
                    models[keyspace_index].insert(b, b"after".to_vec());
                }
                80 => db.flush().unwrap(),
                81 if random.one_in(3) => db.compact().unwrap(),
                82..90 => {
                    db.step().unwrap();
                }
                90 if snapshots.len() < 4 => snapshots.push((db.snapshot(), models.clone())),
                91 if !snapshots.is_empty() => {
                    let index = random.below(snapshots.len() as u64) as usize;
                    snapshots.remove(index);
                }
                92 if random.one_in(4) => {
                    snapshots.clear();
                    keyspaces = [keyspaces[0].clone(), keyspaces[0].clone()];
                    drop(keyspaces);
                    let closes_cleanly = random.one_in(2);
                    if closes_cleanly {
                        db.close().unwrap()
                    } else {
                        drop(db)
                    }
                    db = open(&disk, &tiny_options()).unwrap();
                }
                93..95 => assert_matches_model(
                    &keyspaces[keyspace_index],
                    &db,
                    &models[keyspace_index],
                    None,
                    &context,
                ),
                95 => {
                    for (snapshot, models) in &snapshots {
                        assert_matches_model(
                            &keyspaces[keyspace_index],
                            &db,
                            &models[keyspace_index],
                            Some(snapshot),
                            &context,
                        );
                    }
                }
                _ => {}
            }
            max_range_tombstones = max_range_tombstones.max(db.stats().keyspaces[0].range_deletes);
        }
        snapshots.clear();
        db.compact().unwrap();
        db.verify().unwrap();
        for (number, name) in ["default", "other"].iter().enumerate() {
            assert_matches_model(
                &db.keyspace(name).unwrap(),
                &db,
                &models[number],
                None,
                "at the end",
            );
        }
        let remaining: usize = db.stats().keyspaces.iter().map(|k| k.range_deletes).sum();
        assert_eq!(remaining, 0, "seed {seed}: range tombstones remain after a full compaction");
    }
    assert!(max_range_tombstones > 20, "{max_range_tombstones}");
}

fn contents(db: &Db) -> Map {
    let range = db.default_keyspace().range(.., &ReadOptions::default()).unwrap();
    range.map(|entry| entry.unwrap()).map(|(key, value)| (key, value.to_vec())).collect()
}

fn numbered_key(n: u64) -> Vec<u8> {
    format!("key{n:06}").into_bytes()
}

fn filled_db(disk: &SimDisk, count: u64) -> Db {
    let db = open(disk, &tiny_options()).unwrap();
    for n in 0..count {
        // Use incompressible values.
        let mut random = Random::new(n);
        let value: Vec<u8> = (0..100).map(|_| random.next_u64() as u8).collect();
        db.put(&numbered_key(n), &value).unwrap();
    }
    db.compact().unwrap();
    db
}

#[test]
fn fully_covered_tables_are_dropped_without_reads() {
    let disk = SimDisk::new(1);
    let db = filled_db(&disk, 5000);
    let table_count =
        |db: &Db| db.stats().keyspaces[0].levels.iter().map(|level| level.files).sum::<u64>();
    let tables_before = table_count(&db);
    assert!(tables_before > 10);
    let snapshot = db.snapshot();
    db.delete_range(..&numbered_key(4000)[..]).unwrap();
    db.flush().unwrap();
    db.wait_for_compactions().unwrap();
    assert_eq!(table_count(&db), tables_before, "tables were dropped while a snapshot needed them");
    drop(snapshot);
    let read_bytes_before = db.stats().compaction_read_bytes;
    db.wait_for_compactions().unwrap();
    assert_eq!(
        db.stats().compaction_read_bytes,
        read_bytes_before,
        "dropping covered tables must not read them"
    );
    assert!(
        table_count(&db) <= tables_before / 5 + 2,
        "{} of {tables_before} tables remain",
        table_count(&db)
    );
    assert_eq!(contents(&db).len(), 1000);
    // The dropped tables must stay dropped after a reopen.
    drop(db);
    let db = open(&disk, &tiny_options()).unwrap();
    assert_eq!(contents(&db).len(), 1000);
    assert_eq!(
        db.stats().keyspaces[0].range_deletes,
        1,
        "one partially covered table still needs the range tombstone"
    );
    db.compact().unwrap();
    assert_eq!(db.stats().keyspaces[0].range_deletes, 0);
}

#[test]
fn puts_after_a_range_delete_survive_compaction_and_reopen() {
    // Compaction into the last level zeroes sequence numbers. Such entries must still count as
    // newer than a range tombstone that remains in the manifest.
    for seed in 0..30 {
        let (disk, mut random) = (SimDisk::new(seed), Random::new(seed));
        let mut db = filled_db(&disk, 300);
        let mut model = contents(&db);
        for round in 0..12 {
            let from = random.below(250);
            let (from, to) = (numbered_key(from), numbered_key(from + random.below(120)));
            db.delete_range(&from[..]..&to[..]).unwrap();
            model.retain(|key, _| *key < from || *key >= to);
            for _ in 0..random.below(40) {
                let key = numbered_key(random.below(300));
                db.put(&key, &[round; 40]).unwrap();
                model.insert(key, vec![round; 40]);
            }
            match random.below(4) {
                0 => db.compact().unwrap(),
                1 => db.flush().unwrap(),
                2 => db.wait_for_compactions().unwrap(),
                _ => {}
            }
            if random.one_in(2) {
                drop(db);
                db = open(&disk, &tiny_options()).unwrap();
            }
            assert_eq!(contents(&db), model, "seed {seed} round {round}");
        }
    }
}

#[test]
#[ignore = "ci"]
fn many_range_deletes_trigger_flushes_and_are_eventually_discarded() {
    let disk = SimDisk::new(1);
    let db = filled_db(&disk, 3000);
    let flushes = db.stats().flush_count;
    for n in 0..3000 {
        db.delete_range(&numbered_key(n)[..]..=&numbered_key(n)[..]).unwrap();
    }
    assert!(db.stats().memtable_bytes < 4 << 20);
    // Range tombstones count towards the memtable's size, although they are stored outside its
    // arena.
    assert!(db.stats().flush_count > flushes + 10);
    assert!(contents(&db).is_empty());
    db.flush().unwrap();
    db.wait_for_compactions().unwrap();
    assert!(contents(&db).is_empty());
    db.compact().unwrap();
    assert_eq!(db.stats().keyspaces[0].range_deletes, 0);
    assert_eq!(db.stats().keyspaces[0].levels.iter().map(|level| level.files).sum::<u64>(), 0);
}

#[test]
fn transactions_conflict_with_overlapping_range_deletes() {
    let disk = SimDisk::new(1);
    let db = filled_db(&disk, 100);
    for flushed in [false, true] {
        // A concurrent range delete covers a key that the transaction writes.
        let mut transaction = db.transaction(Isolation::Snapshot);
        transaction.put(db.default_keyspace(), &numbered_key(5), b"mine").unwrap();
        db.delete_range(&numbered_key(3)[..]..&numbered_key(9)[..]).unwrap();
        if flushed {
            db.flush().unwrap();
        }
        assert!(
            matches!(transaction.commit(&WriteOptions::default()), Err(Error::Conflict { .. })),
            "flushed: {flushed}"
        );
        // A concurrent range delete conflicts only if it overlaps a range that the transaction
        // read.
        for (from, to, conflict) in
            [(15, 30, true), (20, 21, true), (40, 50, false), (30, 31, false)]
        {
            let mut transaction = db.transaction(Isolation::Serializable);
            let (lower, upper) = (numbered_key(10), numbered_key(30));
            let range = transaction.range(db.default_keyspace(), &lower[..]..&upper[..]).unwrap();
            let count = range.filter(|entry| entry.is_ok()).count();
            assert!(count > 0);
            transaction.put(db.default_keyspace(), b"zz", b"1").unwrap();
            db.delete_range(&numbered_key(from)[..]..&numbered_key(to)[..]).unwrap();
            if flushed {
                db.flush().unwrap();
            }
            let result = transaction.commit(&WriteOptions::default());
            assert_eq!(result.is_err(), conflict, "{from} to {to}, flushed: {flushed}: {result:?}");
            for n in 0..100 {
                db.put(&numbered_key(n), b"again").unwrap();
            }
        }
    }
}

#[test]
fn invalid_and_empty_ranges_have_no_effect() {
    let disk = SimDisk::new(1);
    let db = filled_db(&disk, 10);
    let sequence = db.snapshot().sequence();
    let range = |from: &'static str, to: &'static str| from.as_bytes()..to.as_bytes();
    db.delete_range(range("k", "k")).unwrap();
    db.delete_range(range("", "")).unwrap();
    match db.delete_range(range("z", "a")) {
        Err(Error::InvalidOption { option: "range", detail }) => {
            assert!(detail.contains("before it begins"), "{detail}");
        }
        other => panic!("{other:?}"),
    }
    let long = vec![b'k'; (64 << 10) + 2];
    assert!(matches!(db.delete_range(..&long[..]), Err(Error::KeyTooLarge { .. })));
    assert_eq!(db.snapshot().sequence(), sequence);
    let mut batch = WriteBatch::new();
    batch.delete_range(db.default_keyspace(), range("k", "k")).unwrap();
    assert!(batch.delete_range(db.default_keyspace(), range("l", "k")).is_err());
    assert!(batch.is_empty());
    // Delete the longest key, whose exclusive upper bound is one byte longer than any valid key.
    let longest = vec![b'k'; 64 << 10];
    db.put(&longest, b"1").unwrap();
    db.delete_range(&longest[..]..=&longest[..]).unwrap();
    assert!(db.get(&longest).unwrap().is_none());
    drop(db);
    let db = open(&disk, &tiny_options()).unwrap();
    assert!(db.get(&longest).unwrap().is_none());
    db.delete_range(..).unwrap();
    assert!(contents(&db).is_empty());
}

#[test]
fn scanning_deleted_entries_triggers_their_compaction() {
    for by_range in [false, true] {
        let entries = |db: &Db| db.default_keyspace().estimate(..).unwrap().entries;
        let disk = SimDisk::new(1);
        let mut options = tiny_options();
        options.write_buffer_bytes = Some(1 << 20);
        options.memory_limit = 8 << 20;
        options.default_keyspace.level0_tables = 8;
        let db = open(&disk, &options).unwrap();
        for n in 0..8000 {
            db.put(&numbered_key(n), b"v").unwrap();
        }
        db.compact().unwrap();
        for n in 0..6000 {
            if by_range {
                // Put the covered keys in the same memtable as the range tombstone and a newer
                // entry, so that the scan cannot skip that whole memtable.
                db.put(&numbered_key(n), b"w").unwrap();
            } else {
                db.delete(&numbered_key(n)).unwrap();
            }
        }
        if by_range {
            db.delete_range(..&numbered_key(6000)[..]).unwrap();
            db.put(&numbered_key(7999), b"w").unwrap();
        }
        db.wait_for_compactions().unwrap();
        assert!(entries(&db) >= 8000, "compacted before any scan: {} entries", entries(&db));
        let mut cursor = db.default_keyspace().cursor(&ReadOptions::default()).unwrap();
        assert!(cursor.seek_to_first().unwrap());
        assert_eq!(cursor.key(), numbered_key(6000));
        drop(cursor);
        db.wait_for_compactions().unwrap();
        assert!(entries(&db) <= 2001, "by_range {by_range}: {} entries remain", entries(&db));
        assert_eq!(contents(&db).len(), 2000);
    }
}

#[test]
fn discarded_range_delete_does_not_reappear() {
    // A discarded range tombstone must be removed from the manifest before a newer entry's sequence
    // number is zeroed. Otherwise it would take effect again when a compaction merges two tables
    // outside the range into one that spans it.
    let disk = SimDisk::new(1);
    let mut options = tiny_options();
    options.default_keyspace.level0_tables = 2;
    let db = open(&disk, &options).unwrap();
    let keyspace = db.default_keyspace().clone();
    let mut random = Random::new(1);
    for n in 0..600 {
        let value: Vec<u8> = (0..120).map(|_| random.next_u64() as u8).collect();
        keyspace.put(format!("q{n:05}").as_bytes(), &value).unwrap();
    }
    keyspace.compact_range(None).unwrap();
    for [first, second] in [[b"a", b"c"], [b"x", b"z"]] {
        keyspace.put(first, b"1").unwrap();
        keyspace.put(second, b"1").unwrap();
        keyspace.flush().unwrap();
    }
    keyspace.delete_range(&b"m"[..]..&b"n"[..]).unwrap();
    keyspace.flush().unwrap();
    assert_eq!(
        db.stats().keyspaces[0].range_deletes,
        0,
        "a range tombstone that overlaps no table must be discarded"
    );
    keyspace.put(b"m1", b"precious").unwrap();
    keyspace.flush().unwrap();
    keyspace.compact_range(Some((b"m", b"n"))).unwrap();
    while db.step().unwrap() {}
    assert_eq!(keyspace.get(b"m1").unwrap().as_deref(), Some(&b"precious"[..]));
    drop((keyspace, db));
    let db = open(&disk, &options).unwrap();
    assert_eq!(db.stats().keyspaces[0].range_deletes, 0);
    assert_eq!(db.get(b"m1").unwrap().as_deref(), Some(&b"precious"[..]));
}

#[test]
fn nested_range_deletes_are_coalesced() {
    let disk = SimDisk::new(1);
    let db = filled_db(&disk, 2000);
    // Nested ranges in separate flushes are coalesced.
    for n in 1..400 {
        db.delete_range(..&numbered_key(n)[..]).unwrap();
        db.flush().unwrap();
    }
    assert!(db.stats().keyspaces[0].range_deletes <= 1);
    // So are nested ranges in one batch, because no reader can see a partial batch.
    let mut batch = WriteBatch::new();
    for n in 400..1900 {
        batch.delete_range(db.default_keyspace(), ..&numbered_key(n)[..]).unwrap();
    }
    db.write(&batch, &WriteOptions::default()).unwrap();
    // Keeping every sequence number in every fragment would take 9 MB.
    let memory_used = db.stats().memory_used;
    assert!(memory_used < 4 << 20, "{memory_used}");
    assert_eq!(contents(&db).len(), 101);
    for _ in 0..3 {
        let image = disk.after_kill();
        let db = open(&image, &tiny_options()).unwrap();
        assert_eq!(contents(&db).len(), 101);
        assert!(db.stats().keyspaces[0].range_deletes <= 1);
    }
}

#[test]
fn range_deletes_overlapping_only_level0_do_not_accumulate() {
    let disk = SimDisk::new(1);
    let mut options = tiny_options();
    options.write_buffer_bytes = Some(1 << 20);
    options.memory_limit = 16 << 20;
    let db = open(&disk, &options).unwrap();
    db.put(b"a", b"1").unwrap();
    db.put(b"z", b"1").unwrap();
    db.flush().unwrap();
    let mut max_range_tombstones = 0;
    for n in 0..30_000u64 {
        let (from, to) = (format!("k{n:06}a"), format!("k{n:06}b"));
        db.delete_range(from.as_bytes()..to.as_bytes()).unwrap();
        if n % 2000 == 0 {
            db.flush().unwrap();
            db.wait_for_compactions().unwrap();
            max_range_tombstones = max_range_tombstones.max(db.stats().keyspaces[0].range_deletes);
        }
    }
    assert!((4000..16_000).contains(&max_range_tombstones), "{max_range_tombstones}");
    assert_eq!(contents(&db).len(), 2);
}

#[test]
fn covered_tables_are_dropped_after_snapshot_release() {
    let directory = tempfile::tempdir().unwrap();
    let db = Db::open(directory.path(), tiny_options()).unwrap();
    for n in 0..100 {
        db.put(&numbered_key(n), b"v").unwrap();
    }
    db.flush().unwrap();
    let snapshot = db.snapshot();
    db.delete_range(..).unwrap();
    db.flush().unwrap();
    db.wait_for_compactions().unwrap();
    drop(snapshot);
    db.wait_for_compactions().unwrap();
    let table_count: u64 = db.stats().keyspaces[0].levels.iter().map(|level| level.files).sum();
    assert_eq!(table_count, 0);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn range_deletes_survive_crashes_per_durability_mode() {
        let mut lossy_recoveries = 0;
        for seed in 0..40 {
            let (disk, mut random) = (SimDisk::new(seed), Random::new(seed));
            let db = open(&disk, &tiny_options()).unwrap();
            // Track the state after each write, and the index of the last synced state.
            let (mut states, mut synced) = (vec![Map::new()], 0);
            for number in 0..300u64 {
                let mut state = states.last().unwrap().clone();
                let sync = random.one_in(6);
                let durability = Some(if sync { Durability::Sync } else { Durability::Buffered });
                let options = WriteOptions { durability };
                let keyspace = db.default_keyspace();
                if random.one_in(5) {
                    let range = range(&mut random, 300);
                    let mut batch = WriteBatch::new();
                    batch.delete_range(keyspace, slices(&range)).unwrap();
                    batch.put(keyspace, b"mark", &number.to_le_bytes()).unwrap();
                    db.write(&batch, &options).unwrap();
                    apply_range_delete(&mut state, &range);
                } else {
                    let key = key(&mut random, 300);
                    let value = vec![b'x'; random.below(300) as usize];
                    let mut batch = WriteBatch::new();
                    batch.put(keyspace, &key, &value).unwrap();
                    batch.put(keyspace, b"mark", &number.to_le_bytes()).unwrap();
                    db.write(&batch, &options).unwrap();
                    state.insert(key, value);
                }
                state.insert(b"mark".to_vec(), number.to_le_bytes().to_vec());
                states.push(state);
                if sync {
                    synced = states.len() - 1;
                }
                match random.below(12) {
                    0 => db.flush().unwrap(),
                    1..3 => drop(db.step().unwrap()),
                    _ => {}
                }
                if !random.one_in(20) {
                    continue;
                }
                for model in [LossModel::DropAll, LossModel::Random, LossModel::KeepPrefix] {
                    let image = disk.after_power_cut(seed * 1000 + number, model);
                    let recovered = contents(&open(&image, &tiny_options()).unwrap());
                    let survived = states.iter().rposition(|state| *state == recovered);
                    let survived = survived.unwrap_or_else(|| {
                        panic!("seed {seed}: the recovered state never existed")
                    });
                    assert!(
                        survived >= synced,
                        "seed {seed}: {survived} writes survived, but {synced} were synced"
                    );
                    lossy_recoveries += u32::from(survived < states.len() - 1);
                }
                let recovered = contents(&open(&disk.after_kill(), &tiny_options()).unwrap());
                assert_eq!(recovered, *states.last().unwrap(), "seed {seed}: after a kill");
            }
        }
        assert!(lossy_recoveries > 50, "{lossy_recoveries}");
    }
}
