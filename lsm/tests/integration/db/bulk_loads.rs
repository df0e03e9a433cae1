//! Tests loads, which write sorted entries straight to a deep level without a flush.

use crate::common::{Random, calls_on, open, open_threaded, tiny_options};
use std::collections::BTreeMap;
use std::sync::{Mutex, mpsc};
use treering_lsm::io::sim::{Call, LossModel, SimDisk};
use treering_lsm::{Db, Error, ReadOptions, Result, WriteBatch};

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

fn key(number: u64) -> Vec<u8> {
    format!("key{number:05}").into_bytes()
}

fn entries(numbers: impl IntoIterator<Item = u64>, value: &str) -> Map {
    numbers.into_iter().map(|number| (key(number), value.into())).collect()
}

fn load_with(
    db: &Db,
    entries: &Map,
    batch: &WriteBatch,
    before_commit: impl FnOnce() -> Result<()>,
) -> Result<bool> {
    let entries: Vec<_> = entries.iter().map(|(key, value)| (&key[..], &value[..])).collect();
    db.default_keyspace().bulk_load(&entries, batch, before_commit)
}

fn load(db: &Db, entries: &Map) -> bool {
    load_with(db, entries, &WriteBatch::new(), || Ok(())).unwrap()
}

fn put_batch(db: &Db, key: &[u8], value: &[u8]) -> WriteBatch {
    let mut batch = WriteBatch::new();
    batch.put(db.default_keyspace(), key, value).unwrap();
    batch
}

fn scan(db: &Db, options: &ReadOptions) -> Map {
    let range = db.default_keyspace().range(.., options).unwrap();
    range.map(Result::unwrap).map(|(key, value)| (key, value.to_vec())).collect()
}

fn contents(db: &Db) -> Map {
    scan(db, &ReadOptions::default())
}

fn table_counts(db: &Db) -> Vec<usize> {
    db.default_keyspace().level_summary().levels.iter().map(|level| level.tables as usize).collect()
}

#[test]
fn load_passes_below_other_keys_in_its_range_without_a_flush() {
    let db = open(&SimDisk::new(1), &tiny_options()).unwrap();
    db.put(&key(11), b"flushed").unwrap();
    db.flush().unwrap();
    db.put(&key(13), b"unflushed").unwrap();
    let (snapshot, before, flush_count) = (db.snapshot(), contents(&db), db.stats().flush_count);
    assert!(load(&db, &entries((0..100).step_by(2), "loaded")));
    while db.step().unwrap() {}
    assert_eq!(db.stats().flush_count, flush_count);
    assert_eq!(table_counts(&db), [1, 0, 0, 0, 0, 0, 1]);
    assert_eq!(contents(&db).len(), 52);
    assert_eq!(scan(&db, &ReadOptions { snapshot: Some(snapshot), ..Default::default() }), before);
}

#[test]
fn load_declines_if_a_conflicting_commit_precedes_or_overtakes_it() {
    let conflicts: [fn(&Db); 5] = [
        |db| db.put(&key(5), b"other").unwrap(),
        |db| db.delete(&key(5)).unwrap(),
        |db| db.default_keyspace().delete_range(&b"x"[..]..&b"y"[..]).unwrap(),
        |db| {
            db.put(&key(5), b"other").unwrap();
            db.flush().unwrap();
        },
        |db| assert!(load(db, &entries([3, 20], "other"))),
    ];
    for (index, conflict) in conflicts.into_iter().enumerate() {
        for overtakes in [false, true] {
            let disk = SimDisk::new(1);
            let db = open(&disk, &tiny_options()).unwrap();
            let mut expected = None;
            let mut commit_conflict = || {
                conflict(&db);
                expected = Some(contents(&db));
            };
            if !overtakes {
                commit_conflict();
            }
            let batch = put_batch(&db, b"batch", b"");
            let result = load_with(&db, &entries(0..10, "loaded"), &batch, || {
                if overtakes {
                    commit_conflict();
                }
                Ok(())
            });
            // Only the last level is in use, so there is no room above an older table.
            assert!(!result.unwrap(), "conflict {index}");
            assert_eq!(contents(&db), expected.unwrap());
            let files = treering_lsm::io::Disk::list(&disk, "/db".as_ref()).unwrap();
            let file_count = files.iter().filter(|name| name.ends_with(".sst")).count();
            assert_eq!(file_count, table_counts(&db).iter().sum(), "conflict {index}");
        }
    }
}

#[test]
fn load_rejects_unsorted_entries() {
    let db = open(&SimDisk::new(1), &tiny_options()).unwrap();
    for entries in [&[][..], &[(&b"b"[..], &b""[..]), (b"a", b"")], &[(b"a", b""), (b"a", b"")]] {
        let result = db.default_keyspace().bulk_load(entries, &WriteBatch::new(), || Ok(()));
        assert!(matches!(result, Err(Error::InvalidOption { .. })), "{result:?}");
    }
}

#[test]
fn scans_find_keys_that_were_loaded_into_a_run_of_tombstones() {
    for scans_first in [true, false] {
        let db = open(&SimDisk::new(1), &tiny_options()).unwrap();
        (0..100).for_each(|number| db.delete(&key(2 * number)).unwrap());
        db.put(&key(999), b"").unwrap();
        let mut old_cursor = db.default_keyspace().cursor(&ReadOptions::default()).unwrap();
        if scans_first {
            assert_eq!(contents(&db).len(), 1);
        }
        assert!(load(&db, &entries([101, 103], "loaded")));
        assert!(old_cursor.seek_to_first().unwrap());
        assert_eq!(old_cursor.key(), key(999));
        assert_eq!(contents(&db).len(), 3);
    }
}

#[test]
#[ignore = "ci"]
fn loads_agree_with_a_model() {
    let (mut loaded_count, mut replacing_count) = (0, 0);
    for seed in 0..30 {
        let (mut disk, mut random) = (SimDisk::new(seed), Random::new(seed));
        let (mut db, mut model) = (open(&disk, &tiny_options()).unwrap(), Map::new());
        let mut snapshot = (db.snapshot(), Map::new());
        for round in 0..400 {
            let (first, value) = (random.below(3000), format!("{:0200x}", random.below(1 << 60)));
            match random.below(40) {
                0..12 => {
                    let step = 1 + random.below(3);
                    let mut entries = entries((0..60).map(|it| first + it * step), &value);
                    let batch = put_batch(&db, b"round", value.as_bytes());
                    if load_with(&db, &entries, &batch, || Ok(())).unwrap() {
                        loaded_count += 1;
                        replacing_count += entries.keys().any(|it| model.contains_key(it)) as u32;
                        model.append(&mut entries);
                        model.insert(b"round".to_vec(), value.into());
                    }
                }
                12..20 => {
                    db.put(&key(first), value.as_bytes()).unwrap();
                    model.insert(key(first), value.into());
                }
                20..24 => {
                    db.delete(&key(first)).unwrap();
                    model.remove(&key(first));
                }
                24 => {
                    let range = key(first)..key(first + 300);
                    db.default_keyspace().delete_range(range.clone()).unwrap();
                    model.retain(|key, _| !range.contains(key));
                }
                25..29 => db.flush().unwrap(),
                29 => snapshot = (db.snapshot(), model.clone()),
                30 => {
                    disk = disk.after_kill();
                    db = open(&disk, &tiny_options()).unwrap();
                    snapshot = (db.snapshot(), model.clone());
                }
                _ => while db.step().unwrap() && !random.one_in(4) {},
            }
            if round % 40 == 39 {
                assert!(contents(&db) == model, "seed {seed}, round {round}");
                for key in (0..3200).map(key) {
                    let value = db.get(&key).unwrap();
                    assert_eq!(value.as_deref(), model.get(&key).map(Vec::as_slice), "seed {seed}");
                }
                let options =
                    ReadOptions { snapshot: Some(snapshot.0.clone()), ..Default::default() };
                assert!(scan(&db, &options) == snapshot.1, "seed {seed}, round {round}");
            }
        }
        db.compact().unwrap();
        db.verify().unwrap();
        assert!(contents(&db) == model, "seed {seed}");
    }
    assert!(loaded_count > 500 && replacing_count > 50, "{loaded_count}, {replacing_count}");
}

#[test]
fn marker_is_durable_before_the_entries() {
    let run = |cut_at: Option<u64>| {
        let disk = SimDisk::new(1);
        let db = open(&disk, &tiny_options()).unwrap();
        let first_io = disk.io_count();
        cut_at.inspect(|index| disk.cut_power_at(*index));
        let batch = put_batch(&db, b"batch", b"");
        let result = load_with(&db, &entries(0..10, ""), &batch, || db.put(b"marker", b""));
        (first_io..disk.io_count(), disk, db, result)
    };
    let mut sizes = Vec::new();
    let range = run(None).0;
    for index in range.start..=range.end {
        let (_, disk, _db, result) = run(Some(index));
        let image = disk.after_power_cut(index, LossModel::DropAll);
        let size = contents(&open(&image, &tiny_options()).unwrap()).len();
        assert!(result.is_err() || size > 10, "I/O {index}");
        sizes.push(size);
    }
    sizes.dedup();
    assert_eq!(sizes, [0, 1, 11]);
}

#[test]
fn readers_and_checkpoints_see_a_prefix_of_the_loads_and_writes() {
    let disk = SimDisk::new(1);
    let db = open_threaded(&disk, &tiny_options());
    let (counter, round_count) = (db.create_keyspace("count", Default::default()).unwrap(), 300u64);
    // Each round writes its number, and then loads it as a key.
    let check = |db: &Db| {
        let options = ReadOptions { snapshot: Some(db.snapshot()), ..Default::default() };
        let count = db.keyspace("count").unwrap().range(.., &options).unwrap().count();
        let loaded_count = scan(db, &options).len();
        assert!((loaded_count..=loaded_count + 1).contains(&count), "{count}, {loaded_count}");
    };
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for round in 0..round_count {
                counter.put(&key(round), b"").unwrap();
                if !load(&db, &entries([round], "")) {
                    db.put(&key(round), b"").unwrap();
                }
            }
        });
        for number in (0..).take_while(|number| *number == 0 || !writer.is_finished()) {
            // Loads decline during a checkpoint, so leave time for one.
            let file_count = db.stats().ingested_files;
            while db.stats().ingested_files == file_count && !writer.is_finished() {
                check(&db);
            }
            let path = format!("/checkpoint{number}");
            db.checkpoint(&path).unwrap();
            let environment = treering_lsm::Environment::manual(std::sync::Arc::new(disk.clone()));
            check(&Db::open_in(environment, &path, tiny_options()).unwrap());
        }
    });
    assert!(db.stats().ingested_files > 0);
}

#[test]
fn load_declines_while_a_checkpoint_flushes() {
    let disk = SimDisk::new(1);
    let db = open(&disk, &tiny_options()).unwrap();
    db.put(b"other", b"").unwrap();
    let ((report, flush_started), (resume, resumed)) = (mpsc::channel(), mpsc::channel());
    let gate = Mutex::new(Some((report, resumed)));
    // Injects no fault, but blocks the disk when the flush creates its table.
    let block_flush = move |call, path: &std::path::Path| {
        let is_table = calls_on(Call::Open, "sst")(call, path);
        if let Some((report, resumed)) = gate.lock().unwrap().take_if(|_| is_table) {
            report.send(()).unwrap();
            // After a timeout the receiver is dropped, which fails the test below.
            let _ = resumed.recv_timeout(std::time::Duration::from_secs(10));
        }
        false
    };
    disk.fail_matching(block_flush, libc::EIO, false);
    let loaded = entries(0..10, "loaded");
    std::thread::scope(|scope| {
        scope.spawn(|| db.checkpoint("/checkpoint").unwrap());
        flush_started.recv().unwrap();
        assert!(!load(&db, &loaded));
        resume.send(()).expect("the load declines before it writes a table");
    });
    assert!(load(&db, &loaded));
}
