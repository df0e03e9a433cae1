//! Tests compaction filters against a model, and in combination with snapshots, transactions and
//! filter panics. Also tests guard keys, which are user-defined keys at which tables are split.

use crate::common::{Random, open, tiny_options};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use treering_lsm::file::table_reader::TableReader;
use treering_lsm::io::Disk;
use treering_lsm::io::sim::{LossModel, SimDisk};
use treering_lsm::{
    CompactionFilter, Db, Error, FilterDecision, FilterEntry, Isolation, KeyspaceOptions, Options,
    ReadOptions, WriteOptions,
};

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

/// A filter that acts on the first byte of the value: `x` removes the entry, `c` is replaced with
/// `d`, and `p` causes a panic.
#[derive(Debug, Default)]
struct FirstByteFilter {
    calls: AtomicU64,
    is_disabled: AtomicBool,
}

impl CompactionFilter for FirstByteFilter {
    fn filter(&self, entry: &FilterEntry<'_>) -> FilterDecision {
        self.calls.fetch_add(1, Ordering::Relaxed);
        assert!((1..7).contains(&entry.level));
        match entry.value.first() {
            _ if self.is_disabled.load(Ordering::Relaxed) => FilterDecision::Keep,
            Some(b'x') => FilterDecision::Remove,
            Some(b'c') => FilterDecision::Replace([b"d", &entry.value[1..]].concat()),
            Some(b'p') => panic!("intentional panic"),
            _ => FilterDecision::Keep,
        }
    }
}

fn filtered_options(filter: &Arc<FirstByteFilter>) -> Options {
    let mut options = tiny_options();
    let filter: Arc<dyn CompactionFilter> = Arc::<FirstByteFilter>::clone(filter);
    options.compaction_filters.push(("default".to_owned(), filter));
    options
}

fn contents(db: &Db, options: &ReadOptions) -> Map {
    let entries = db.default_keyspace().range(.., options).unwrap();
    entries.map(|entry| entry.map(|(key, value)| (key, value.to_vec())).unwrap()).collect()
}

/// Compares the database with `model`. Each key must have its latest value, either as written or as
/// changed by the filter. A key may be missing only if the filter removes its latest value.
fn assert_matches_model(db: &Db, model: &Map, seed: u64) {
    let actual = contents(db, &ReadOptions::default());
    for (key, value) in &actual {
        let written =
            model.get(key).unwrap_or_else(|| panic!("seed {seed}: a deleted key reappeared"));
        let is_replaced = value[0] == b'd' && written[0] == b'c' && value[1..] == written[1..];
        assert!(is_replaced || value == written, "seed {seed}: an older version reappeared");
    }
    for (key, value) in model {
        assert!(actual.contains_key(key) || value[0] == b'x', "seed {seed}: a key was lost");
    }
}

#[test]
fn filter_removes_and_replaces_without_resurrecting_old_versions() {
    for seed in 0..16 {
        let (disk, mut random) = (SimDisk::new(seed), Random::new(seed));
        let filter = Arc::new(FirstByteFilter::default());
        let mut db = open(&disk, &filtered_options(&filter)).unwrap();
        let mut model = BTreeMap::new();
        let mut snapshots: Vec<(ReadOptions, Map)> = Vec::new();
        for step in 0..3000u64 {
            let key = format!("key{:03}", random.below(200)).into_bytes();
            match random.below(200) {
                0..4 => db.flush().unwrap(),
                4..24 => drop(db.step().unwrap()),
                24 => db.compact().unwrap(),
                25 => {
                    let snapshot = db.snapshot();
                    let options =
                        ReadOptions { snapshot: Some(snapshot), ..ReadOptions::default() };
                    let at_snapshot = contents(&db, &options);
                    snapshots.push((options, at_snapshot));
                    if snapshots.len() > 3 {
                        snapshots.swap_remove(random.below(3) as usize);
                    }
                }
                26..50 => {
                    db.delete(&key).unwrap();
                    model.remove(&key);
                }
                50 => {
                    db.delete_range(&b"key050"[..]..b"key060").unwrap();
                    model.retain(|key: &Vec<u8>, _| {
                        key[..] < b"key050"[..] || key[..] >= b"key060"[..]
                    });
                }
                _ => {
                    let first_byte = [b'k', b'x', b'c', b'k'][random.below(4) as usize];
                    let value =
                        [&[first_byte][..], step.to_string().as_bytes(), &[b'-'; 60]].concat();
                    db.put(&key, &value).unwrap();
                    model.insert(key, value);
                }
            }
            if step % 300 == 299 {
                assert_matches_model(&db, &model, seed);
                for (options, at_snapshot) in &snapshots {
                    assert_eq!(
                        &contents(&db, options),
                        at_snapshot,
                        "seed {seed}: the contents of a snapshot changed"
                    );
                }
            }
            if step % 1000 == 999 {
                snapshots.clear();
                drop(db);
                let image = disk.after_power_cut(seed, LossModel::KeepPrefix);
                assert_matches_model(
                    &open(&image, &filtered_options(&filter)).unwrap(),
                    &model,
                    seed,
                );
                db = open(&disk, &filtered_options(&filter)).unwrap();
            }
        }
        snapshots.clear();
        db.compact().unwrap();
        db.verify().unwrap();
        let actual = contents(&db, &ReadOptions::default());
        assert!(actual.values().all(|value| !matches!(value[0], b'x' | b'c')), "seed {seed}");
        let expected = model.iter().filter(|(_, value)| value[0] != b'x').map(|(key, _)| key);
        assert!(actual.keys().eq(expected), "seed {seed}");
        assert!(filter.calls.load(Ordering::Relaxed) > 0);
        let removed_count =
            db.stats().keyspaces[0].levels.iter().map(|l| l.filter_removed).sum::<u64>();
        assert!(removed_count > 0, "seed {seed}");
    }
}

#[test]
fn filter_skips_entries_visible_to_a_snapshot() {
    let (disk, filter) = (SimDisk::new(1), Arc::new(FirstByteFilter::default()));
    let db = open(&disk, &filtered_options(&filter)).unwrap();
    db.put(b"a", b"x old").unwrap();
    let snapshot = db.snapshot();
    db.put(b"b", b"x new").unwrap();
    db.compact().unwrap();
    assert_eq!(filter.calls.load(Ordering::Relaxed), 1);
    assert!(db.get(b"a").unwrap().is_some() && db.get(b"b").unwrap().is_none());
    // A transaction that starts after the removal can write the removed key without a conflict.
    let mut transaction = db.transaction(Isolation::Snapshot);
    transaction.put(db.default_keyspace(), b"b", b"mine").unwrap();
    transaction.commit(&WriteOptions::default()).unwrap();
    drop(snapshot);
    db.compact().unwrap();
    assert!(db.get(b"a").unwrap().is_none());
    assert_eq!(db.get(b"b").unwrap().as_deref(), Some(&b"mine"[..]));
}

#[test]
fn merged_values_are_passed_to_the_filter() {
    // When a compaction merges operands into a value, it passes the result to the filter.
    let (disk, filter) = (SimDisk::new(1), Arc::new(FirstByteFilter::default()));
    let mut options = filtered_options(&filter);
    options.default_keyspace.merge_operator = Some("append".to_owned());
    let db = open(&disk, &options).unwrap();
    for (key, value) in [(b"a", b"x"), (b"b", b"c"), (b"c", b"k")] {
        db.put(key, value).unwrap();
        db.flush().unwrap();
        db.default_keyspace().merge(key, b"+").unwrap();
        db.flush().unwrap();
    }
    let snapshot = db.snapshot();
    db.compact().unwrap();
    assert_eq!(
        contents(&db, &ReadOptions::default()).len(),
        3,
        "entries visible to a snapshot should not be filtered"
    );
    drop(snapshot);
    for key in [b"a", b"b", b"c"] {
        db.default_keyspace().merge(key, b"+").unwrap();
    }
    db.compact().unwrap();
    let expected = [(b"b".to_vec(), b"d++".to_vec()), (b"c".to_vec(), b"k++".to_vec())];
    assert_eq!(contents(&db, &ReadOptions::default()), BTreeMap::from(expected));
    db.compact().unwrap();
    db.verify().unwrap();
    let last_level = &db.stats().keyspaces[0].levels[6];
    assert!(last_level.tombstones_dropped > 0, "{last_level:?}");
}

#[test]
fn snapshot_taken_during_filtering_stays_consistent() {
    // The compaction is repeated without the filter.
    #[derive(Debug, Default)]
    struct SnapshottingFilter {
        db_and_snapshot: std::sync::Mutex<Option<(Db, Option<treering_lsm::Snapshot>)>>,
    }
    impl CompactionFilter for SnapshottingFilter {
        fn filter(&self, _: &FilterEntry<'_>) -> FilterDecision {
            // A filter must not call into the database. This call simulates another thread.
            if let Some((db, snapshot)) = &mut *self.db_and_snapshot.lock().unwrap() {
                snapshot.get_or_insert_with(|| db.snapshot());
            }
            FilterDecision::Remove
        }
    }
    let (disk, filter) = (SimDisk::new(1), Arc::new(SnapshottingFilter::default()));
    let mut options = tiny_options();
    let dyn_filter: Arc<dyn CompactionFilter> = Arc::<SnapshottingFilter>::clone(&filter);
    options.compaction_filters.push(("default".to_owned(), dyn_filter));
    let db = open(&disk, &options).unwrap();
    db.put(b"a", b"1").unwrap();
    *filter.db_and_snapshot.lock().unwrap() = Some((db.clone(), None));
    db.compact().unwrap();
    assert_eq!(db.stats().filter_redone, 1);
    let (_, snapshot) = filter.db_and_snapshot.lock().unwrap().take().unwrap();
    let read_options = ReadOptions { snapshot, ..ReadOptions::default() };
    let value = db.default_keyspace().get_with(b"a", &read_options).unwrap();
    assert_eq!(value.as_deref(), Some(&b"1"[..]));
    drop(read_options);
    db.put(b"b", b"1").unwrap();
    db.compact().unwrap();
    assert!(db.get(b"a").unwrap().is_none() && db.get(b"b").unwrap().is_none());
    let files = table_count(&disk);
    let live_tables: u64 = db.stats().keyspaces[0].levels.iter().map(|level| level.files).sum();
    while db.step().unwrap() {}
    assert!(
        files as u64 >= live_tables && table_count(&disk) as u64 == live_tables,
        "an orphaned table remains"
    );
}

fn table_count(disk: &SimDisk) -> usize {
    let names = disk.list(Path::new("/db")).unwrap();
    names.iter().filter(|name| name.ends_with(".sst")).count()
}

#[test]
fn filter_panic_keeps_the_entry_and_compaction_continues() {
    let (disk, filter) = (SimDisk::new(1), Arc::new(FirstByteFilter::default()));
    let db = open(&disk, &filtered_options(&filter)).unwrap();
    db.put(b"a", b"panics").unwrap();
    db.put(b"b", b"x").unwrap();
    std::panic::set_hook(Box::new(|_| {}));
    db.compact().unwrap();
    let _silent_hook = std::panic::take_hook();
    assert_eq!(db.get(b"a").unwrap().as_deref(), Some(&b"panics"[..]));
    assert!(db.get(b"b").unwrap().is_none());
    assert_eq!(db.stats().filter_failures, 1);
}

#[test]
fn filters_are_per_keyspace_and_duplicates_are_rejected() {
    let (disk, filter) = (SimDisk::new(1), Arc::new(FirstByteFilter::default()));
    let mut options = filtered_options(&filter);
    let db = open(&disk, &options).unwrap();
    let other = db.create_keyspace("other", tiny_options().default_keyspace).unwrap();
    other.put(b"a", b"x").unwrap();
    db.compact().unwrap();
    assert!(other.get(b"a").unwrap().is_some());
    drop((db, other));
    options.compaction_filters.push(options.compaction_filters[0].clone());
    let error = open(&disk, &options).unwrap_err();
    assert!(matches!(error, Error::InvalidOption { option: "compaction_filters", .. }));
    // Register a filter for a keyspace that does not exist yet, and none for the default keyspace.
    let dyn_filter: Arc<dyn CompactionFilter> = Arc::<FirstByteFilter>::clone(&filter);
    options.compaction_filters = vec![("late".to_owned(), dyn_filter)];
    let db = open(&disk, &options).unwrap();
    let late = db.create_keyspace("late", KeyspaceOptions::default()).unwrap();
    late.put(b"a", b"x").unwrap();
    db.put(b"a", b"x").unwrap();
    db.compact().unwrap();
    assert!(late.get(b"a").unwrap().is_none() && db.get(b"a").unwrap().is_some());
}

/// Finishes all background work, and returns true if no table spans a guard key.
fn tables_split_at_guards(db: &Db, disk: &SimDisk, guards: &[Vec<u8>]) -> bool {
    while db.step().unwrap() {}
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let names = disk.list(Path::new("/db")).unwrap();
    let tables: Vec<_> = names.iter().filter(|name| name.ends_with(".sst")).collect();
    assert!(tables.len() > 3);
    tables.iter().all(|name| {
        let info = TableReader::info_from_file(&disk, &Path::new("/db").join(name)).unwrap();
        !guards.iter().any(|guard| info.smallest < *guard && *guard <= info.largest)
    })
}

#[test]
fn no_table_spans_a_guard_key() {
    for seed in 0..6 {
        let (disk, mut random) = (SimDisk::new(seed), Random::new(seed));
        let db = open(&disk, &tiny_options()).unwrap();
        let keyspace = db.default_keyspace();
        let guards: Vec<Vec<u8>> = (1..9).map(|n| format!("key{n}").into_bytes()).collect();
        keyspace.set_guard_keys(&guards).unwrap();
        for number in 0..4000u64 {
            let key = format!("key{:04}", random.below(10_000));
            keyspace.put(key.as_bytes(), &number.to_le_bytes().repeat(12)).unwrap();
        }
        db.wait_for_compactions().unwrap();
        assert!(tables_split_at_guards(&db, &disk, &guards));
        // The range between two guard keys consists of whole tables, so deleting it drops those
        // tables without rewriting any.
        let stats_before = db.stats();
        keyspace.delete_range(&b"key3"[..]..b"key4").unwrap();
        db.flush().unwrap();
        db.wait_for_compactions().unwrap();
        let stats_after = db.stats();
        let last_level_tables = |stats: &treering_lsm::Stats| stats.keyspaces[0].levels[6].files;
        assert!(
            last_level_tables(&stats_after) < last_level_tables(&stats_before),
            "{stats_before}{stats_after}"
        );
        assert_eq!(
            stats_after.keyspaces[0].range_deletes, 0,
            "seed {seed}: the range tombstone only partially covers a table"
        );
        drop(db);
        let db = open(&disk, &tiny_options()).unwrap();
        assert_eq!(
            db.default_keyspace().guard_keys(),
            guards,
            "guard keys should persist across a reopen"
        );
        db.default_keyspace().set_guard_keys([b"key55"]).unwrap();
        db.compact().unwrap();
        assert!(tables_split_at_guards(&db, &disk, &[b"key55".to_vec()]));
        db.default_keyspace().set_guard_keys(&guards[..0]).unwrap();
        assert!(db.default_keyspace().guard_keys().is_empty());
        db.verify().unwrap();
    }
}

#[test]
fn invalid_guard_keys_are_rejected() {
    let disk = SimDisk::new(1);
    let db = open(&disk, &tiny_options()).unwrap();
    let keyspace = db.default_keyspace();
    keyspace.set_guard_keys(["m"]).unwrap();
    assert!(matches!(keyspace.set_guard_keys([""]), Err(Error::KeyTooLarge { .. })));
    let too_many_keys = (0..70_000u32).map(u32::to_be_bytes);
    let error = keyspace.set_guard_keys(too_many_keys).unwrap_err();
    assert!(matches!(error, Error::InvalidOption { option: "guard_keys", .. }));
    assert_eq!(keyspace.guard_keys(), [b"m"]);
}
