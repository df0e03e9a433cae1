//! Tests changing the options of a live keyspace. A change is atomic, affects only tables written
//! afterwards, and leaves the data and the change feed intact.

use crate::common::{Random, STRONGEST_COMPRESSION, open, other_options, tiny_options};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use treering_lsm::io::sim::{Call, LossModel, SimDisk};
use treering_lsm::{
    ChangeFeed, Compression, Db, Error, FilterPolicy, Keyspace, KeyspaceOptions, ReadOptions,
    WriteOptions,
};

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

fn contents(keyspace: &Keyspace) -> Map {
    let entries = keyspace.range(.., &ReadOptions::default()).unwrap();
    entries.map(|entry| entry.map(|(key, value)| (key, value.to_vec())).unwrap()).collect()
}

/// Returns random valid options that keep the merge operator of `old`.
fn random_options(random: &mut Random, old: &KeyspaceOptions) -> KeyspaceOptions {
    let mut options = old.clone();
    options.block_bytes = 1 << (10 + random.below(4));
    let kinds = [Compression::None, Compression::Lz4, STRONGEST_COMPRESSION];
    options.compression = std::array::from_fn(|_| kinds[random.below(3) as usize]);
    let filters =
        [FilterPolicy::None, FilterPolicy::Blocked { bits: 8 }, FilterPolicy::Standard { bits: 9 }];
    options.filter = filters[random.below(3) as usize];
    let has_prefixes = options.filter != FilterPolicy::None && random.one_in(2);
    options.prefix_bytes = has_prefixes.then(|| 1 + random.below(6) as u16);
    options.table_bytes = (16 << 10) << random.below(3);
    options.level_base_bytes = (16 << 10) << random.below(3);
    options.level_fanout = 2 + random.below(6) as u32;
    options.level0_tables = 1 + random.below(5) as u32;
    // The TTL is long enough that nothing expires during the test.
    options.ttl = random.one_in(2).then(|| Duration::from_secs(1000 + random.below(1000)));
    options
}

fn assert_matches_model(keyspace: &Keyspace, model: &Map, random: &mut Random, context: &str) {
    assert!(contents(keyspace) == *model, "{context}");
    for _ in 0..20 {
        let key = format!("key{:03}", random.below(500)).into_bytes();
        let actual = keyspace.get(&key).unwrap();
        assert_eq!(actual.as_deref(), model.get(&key).map(|value| &value[..]), "{context}");
        let prefix = &key[..1 + random.below(5) as usize];
        let actual = keyspace.prefix(prefix, &ReadOptions::default()).unwrap().count();
        let expected = model.keys().filter(|key| key.starts_with(prefix)).count();
        assert_eq!(actual, expected, "{context}: prefix {}", prefix.escape_ascii());
    }
}

#[test]
fn tables_written_with_earlier_options_stay_readable() {
    // Readers and compactions must use the options that a table was written with, not the
    // keyspace's current options.
    for seed in 0..8 {
        let (disk, mut random) = (SimDisk::new(seed), Random::new(seed));
        let mut db = open(&disk, &tiny_options()).unwrap();
        let mut keyspace = db.create_keyspace("changing", other_options()).unwrap();
        let (mut model, mut options) = (Map::new(), other_options());
        for round in 0..25 {
            let context = format!("seed {seed} round {round}");
            for _ in 0..random.below(300) {
                let key = format!("key{:03}", random.below(500)).into_bytes();
                if random.one_in(5) {
                    keyspace.delete(&key).unwrap();
                    model.remove(&key);
                } else {
                    let value = vec![b'v'; random.below(300) as usize];
                    keyspace.put(&key, &value).unwrap();
                    model.insert(key, value);
                }
            }
            for _ in 0..random.below(6) {
                db.step().unwrap();
            }
            options = random_options(&mut random, &options);
            keyspace.set_options(options.clone()).unwrap();
            if random.one_in(4) {
                drop((keyspace, db));
                let image = if random.one_in(2) { disk.after_kill() } else { disk.clone() };
                db = open(&image, &tiny_options()).unwrap();
                keyspace = db.keyspace("changing").unwrap();
                assert_eq!(keyspace.options().unwrap(), options, "{context}");
                // A kill image diverges from the original disk. Check it, then continue on the
                // original.
                keyspace.flush().unwrap();
                assert_matches_model(&keyspace, &model, &mut random, &context);
                drop((keyspace, db));
                db = open(&disk, &tiny_options()).unwrap();
                keyspace = db.keyspace("changing").unwrap();
            }
            assert_eq!(keyspace.options().unwrap(), options, "{context}");
            assert_matches_model(&keyspace, &model, &mut random, &context);
        }
        assert_eq!(db.default_keyspace().options().unwrap(), tiny_options().default_keyspace);
        db.compact().unwrap();
        while db.step().unwrap() {}
        db.verify().unwrap();
        assert_matches_model(&keyspace, &model, &mut random, "after the final compaction");
    }
}

#[test]
fn new_options_apply_only_to_new_tables() {
    let db = open(&SimDisk::new(1), &tiny_options()).unwrap();
    let keyspace = db.default_keyspace();
    let fill = || {
        (0..150u32).for_each(|n| keyspace.put(&n.to_be_bytes(), &[7; 90]).unwrap());
        db.compact().unwrap();
        keyspace.estimate(..).unwrap().file_bytes
    };
    let mut options = keyspace.options().unwrap();
    options.compression = [Compression::None; 7];
    keyspace.set_options(options.clone()).unwrap();
    let uncompressed_bytes = fill();
    options.compression = [STRONGEST_COMPRESSION; 7];
    keyspace.set_options(options).unwrap();
    assert_eq!(
        keyspace.estimate(..).unwrap().file_bytes,
        uncompressed_bytes,
        "changing the options modified existing tables"
    );
    let compressed_bytes = fill();
    assert!(
        compressed_bytes * 3 < uncompressed_bytes,
        "{compressed_bytes} bytes compressed, {uncompressed_bytes} bytes uncompressed"
    );
}

#[test]
fn invalid_option_changes_are_rejected_without_effect() {
    let disk = SimDisk::new(1);
    let db = open(&disk, &tiny_options()).unwrap();
    let mut old_options = other_options();
    old_options.merge_operator = Some("append".to_owned());
    let keyspace = db.create_keyspace("joined", old_options.clone()).unwrap();
    keyspace.merge(b"a", b"1").unwrap();
    let change_error = |change: &dyn Fn(&mut KeyspaceOptions)| {
        let mut options = keyspace.options().unwrap();
        options.block_bytes = 8 << 10;
        change(&mut options);
        match keyspace.set_options(options) {
            Err(Error::InvalidOption { option, detail }) => (option, detail),
            other => panic!("{other:?}"),
        }
    };
    let (option, detail) = change_error(&|options| options.merge_operator = None);
    let expected = "the merge operator (currently append) cannot be changed";
    assert!(option == "merge_operator" && detail.starts_with(expected), "{detail}");
    assert_eq!(change_error(&|options| options.level_fanout = 1).0, "level_fanout");
    assert_eq!(change_error(&|options| options.filter = FilterPolicy::None).0, "prefix_bytes");
    assert_eq!(keyspace.options().unwrap(), old_options);

    let mut new_options = old_options.clone();
    new_options.block_bytes = 8 << 10;
    db.drop_keyspace("joined").unwrap();
    let is_dropped = |error| matches!(error, Error::KeyspaceDropped { name } if name == "joined");
    assert!(is_dropped(keyspace.set_options(new_options.clone()).unwrap_err()));
    assert!(is_dropped(keyspace.options().unwrap_err()));
    let default = db.default_keyspace().clone();
    let mut new_options = default.options().unwrap();
    new_options.level0_tables = 9;
    db.close().unwrap();
    assert!(matches!(default.set_options(new_options.clone()), Err(Error::Closed)));
    drop((default, keyspace));
    let disk: std::sync::Arc<SimDisk> = std::sync::Arc::new(disk);
    let environment = treering_lsm::Environment::manual(disk);
    let db = Db::open_read_only_in(environment, "/db", tiny_options()).unwrap();
    assert!(matches!(db.default_keyspace().set_options(new_options), Err(Error::ReadOnly)));
    let options = db.default_keyspace().options().unwrap();
    assert_eq!(options, tiny_options().default_keyspace);
}

#[test]
#[ignore = "ci"]
fn option_change_is_atomic_across_power_cut() {
    let (mut old_count, mut new_count) = (0, 0);
    for seed in 0..6 {
        let run = |power_cut_at: Option<u64>| {
            let (disk, mut random) = (SimDisk::new(seed), Random::new(seed));
            let mut db_options = tiny_options();
            db_options.change_log_bytes = [0, 1 << 20][seed as usize % 2];
            let db = open(&disk, &db_options).unwrap();
            let keyspace = db.create_keyspace("changing", other_options()).unwrap();
            let mut model = Map::new();
            for number in 0..200u32 {
                let key = format!("key{:03}", random.below(100)).into_bytes();
                keyspace.put(&key, &number.to_le_bytes().repeat(20)).unwrap();
                model.insert(key, number.to_le_bytes().repeat(20));
                if random.one_in(20) {
                    db.step().unwrap();
                }
            }
            keyspace.put_with(b"synced", b"1", &WriteOptions::sync()).unwrap();
            model.insert(b"synced".to_vec(), b"1".to_vec());
            let first_io = disk.io_count();
            power_cut_at.iter().for_each(|io_index| disk.cut_power_at(*io_index));
            // Track the options after each change, and the number of acknowledged changes.
            let (mut options, mut acknowledged) = (vec![other_options()], 0);
            let result = (0..4).try_for_each(|_| {
                let mut next = random_options(&mut random, &options[acknowledged]);
                // Make each set of options distinct.
                next.level_base_bytes += acknowledged as u64 + 1;
                options.push(next.clone());
                keyspace.set_options(next)?;
                acknowledged += 1;
                db.step().map(drop)
            });
            (disk, db_options, model, first_io, options, acknowledged, result)
        };
        let (disk, .., first_io, _, acknowledged, result) = run(None);
        result.unwrap();
        assert_eq!(acknowledged, 4);
        for io_index in first_io..disk.io_count() {
            let (disk, db_options, model, _, options, acknowledged, _) = run(Some(io_index));
            for image in [
                disk.after_power_cut(seed, LossModel::Random),
                disk.after_power_cut(io_index, LossModel::DropAll),
            ] {
                let context = format!("seed {seed} call {io_index}");
                let db = open(&image, &db_options).unwrap();
                let keyspace = db.keyspace("changing").unwrap();
                let recovered_options = keyspace.options().unwrap();
                let index = options.iter().position(|options| *options == recovered_options);
                let index = index.unwrap_or_else(|| {
                    panic!(
                        "{context}: the recovered options match no change: {recovered_options:?}"
                    )
                });
                assert!(
                    index >= acknowledged,
                    "{context}: acknowledged change {acknowledged} was lost"
                );
                *(if index > acknowledged { &mut new_count } else { &mut old_count }) += 1;
                assert!(contents(&keyspace) == model, "{context}");
                while db.step().unwrap() {}
                db.verify().unwrap();
                assert!(contents(&keyspace) == model, "{context}");
            }
        }
    }
    assert!(
        old_count > 20 && new_count > 3,
        "recovered the old options {old_count} times and the new options {new_count} times"
    );
}

#[test]
fn adding_a_ttl_leaves_no_gap_in_the_change_feed() {
    // Adding a TTL consumes a sequence number. The change feed must not report it as a gap, even if
    // the change fails because the disk is full.
    let disk = SimDisk::new(1);
    let mut db_options = tiny_options();
    db_options.change_log_bytes = 1 << 20;
    let db = open(&disk, &db_options).unwrap();
    let keyspace = db.default_keyspace().clone();
    let old_options = keyspace.options().unwrap();
    let mut new_options = old_options.clone();
    new_options.ttl = Some(Duration::from_secs(1000));
    let mut feed = db.changes(0).unwrap();
    keyspace.put(b"1", b"").unwrap();
    let is_manifest = |path: &Path| path.to_string_lossy().contains("MANIFEST");
    let is_manifest_write = move |call, path: &Path| call == Call::Write && is_manifest(path);
    disk.fail_matching(is_manifest_write, libc::ENOSPC, false);
    let result = keyspace.set_options(new_options.clone());
    assert!(matches!(result, Err(Error::NoSpace { .. })), "{result:?}");
    assert_eq!(keyspace.options().unwrap(), old_options);
    disk.clear_faults();
    while db.step().unwrap() {}
    keyspace.put(b"2", b"").unwrap();
    keyspace.set_options(new_options.clone()).unwrap();
    keyspace.put(b"3", b"").unwrap();
    let count = |feed: &mut ChangeFeed| std::iter::from_fn(|| feed.next().unwrap()).count();
    assert_eq!(count(&mut feed), 3);
    drop(feed);
    db.flush().unwrap();
    let image = disk.after_kill();
    let db = open(&image, &db_options).unwrap();
    assert_eq!(db.default_keyspace().options().unwrap(), new_options);
    assert_eq!(count(&mut db.changes(0).unwrap()), 3);
}

#[test]
fn change_feed_resumes_after_adding_a_ttl_and_crashing() {
    // The sequence number that adding a TTL consumes has no WAL record. Recovery must not mistake
    // it for a commit that was lost in the crash.
    let disk = SimDisk::new(1);
    let mut db_options = tiny_options();
    db_options.change_log_bytes = 1 << 20;
    let db = open(&disk, &db_options).unwrap();
    let keyspace = db.default_keyspace().clone();
    keyspace.put(b"1", b"").unwrap();
    for ttl in [Some(Duration::from_secs(1000)), None, Some(Duration::from_secs(2000))] {
        let mut options = keyspace.options().unwrap();
        options.ttl = ttl;
        keyspace.set_options(options).unwrap();
    }
    let (snapshot_sequence, key_count_before) =
        (db.snapshot().sequence(), contents(&keyspace).len());
    keyspace.put(b"2", b"").unwrap();
    let mut feed = db.changes(0).unwrap();
    let last_consumed = std::iter::from_fn(|| feed.next().unwrap()).last().unwrap().last();
    let image = disk.after_kill();
    let db = open(&image, &db_options).unwrap();
    assert_eq!((key_count_before, contents(db.default_keyspace()).len()), (1, 2));
    for (since, expected_count) in [(0, 2), (snapshot_sequence, 1), (last_consumed, 0)] {
        let mut feed = db.changes(since).unwrap();
        assert_eq!(
            std::iter::from_fn(|| feed.next().unwrap()).count(),
            expected_count,
            "since {since}"
        );
    }
}

#[test]
fn options_change_during_writes_and_compactions() {
    // Checks the lock order, and that a background job tolerates a change of options while it runs.
    let directory = tempfile::tempdir().unwrap();
    let db = Db::open(directory.path().join("db"), tiny_options()).unwrap();
    let keyspace = db.create_keyspace("changing", other_options()).unwrap();
    let is_done = AtomicBool::new(false);
    let written = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut number = 0u64;
            while !is_done.load(Ordering::Relaxed) {
                keyspace.put(&number.to_be_bytes(), &[1; 100]).unwrap();
                number += 1;
            }
            number
        });
        let mut random = Random::new(1);
        for _ in 0..150 {
            let options = random_options(&mut random, &keyspace.options().unwrap());
            keyspace.set_options(options.clone()).unwrap();
            assert_eq!(keyspace.options().unwrap(), options);
        }
        is_done.store(true, Ordering::Relaxed);
        writer.join().unwrap()
    });
    db.wait_for_compactions().unwrap();
    db.verify().unwrap();
    assert_eq!(contents(&keyspace).len() as u64, written);
}
