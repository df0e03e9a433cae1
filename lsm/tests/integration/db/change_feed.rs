//! Tests the change feed. A feed must return every commit exactly once and in order, or fail with
//! an error that identifies the missing sequence numbers.
//!
//! The feed reads the change log: unflushed commits in memory, and flushed commits in change files
//! (`.chg`).

use crate::common::{Random, open, other_options, tiny_options};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use treering_lsm::io::Disk;
use treering_lsm::io::sim::{LossModel, SimDisk};
use treering_lsm::{
    Change, ChangeFeed, ChangeSet, Db, Durability, Error, IngestOptions, KeyspaceOptions, Options,
    ReadOptions, WriteBatch, WriteOptions,
};

fn options_retaining(bytes: u64) -> Options {
    let mut options = tiny_options();
    options.change_log_bytes = bytes;
    options
}

const RETAIN_ALL: u64 = 1 << 30;

type Map = BTreeMap<(u32, Vec<u8>), Vec<u8>>;

fn contents(db: &Db, options: &ReadOptions) -> Map {
    let mut map = Map::new();
    for name in db.keyspace_names() {
        let keyspace = db.keyspace(&name).unwrap();
        for entry in keyspace.range(.., options).unwrap() {
            let (key, value) = entry.unwrap();
            map.insert((keyspace.id().0, key), value.to_vec());
        }
    }
    map
}

/// Applies one commit to `map`. An ingest reports only its key range, so the ingested entries are
/// read from `db`.
fn apply(map: &mut Map, change_set: &ChangeSet, db: &Db) {
    for change in change_set.changes() {
        match change.unwrap() {
            Change::Put { keyspace, key, value } => {
                map.insert((keyspace.0, key.to_vec()), value.to_vec());
            }
            Change::Merge { keyspace, key, operand } => {
                map.entry((keyspace.0, key.to_vec())).or_default().extend_from_slice(operand);
            }
            Change::Delete { keyspace, key } => {
                map.remove(&(keyspace.0, key.to_vec()));
            }
            Change::DeleteRange { keyspace, start, end } => map.retain(|(owner, key), _| {
                *owner != keyspace.0 || &key[..] < start || end.is_some_and(|end| &key[..] >= end)
            }),
            Change::Ingest { keyspace, smallest, largest } => {
                let owner = db.keyspace_names()[keyspace.0 as usize].clone();
                let owner = db.keyspace(&owner).unwrap();
                map.retain(|(id, key), _| {
                    *id != keyspace.0 || &key[..] < smallest || &key[..] > largest
                });
                let range =
                    (std::ops::Bound::Included(smallest), std::ops::Bound::Included(largest));
                for entry in owner.range(range, &ReadOptions::default()).unwrap() {
                    let (key, value) = entry.unwrap();
                    map.insert((keyspace.0, key), value.to_vec());
                }
            }
            other => panic!("{other:?}"),
        }
    }
}

/// Applies all available commits from `feed` to `map`, and returns their number.
fn drain(feed: &mut ChangeFeed, map: &mut Map, db: &Db) -> u64 {
    let mut count = 0;
    while let Some(change_set) = feed.next().unwrap() {
        assert_eq!(feed.position(), change_set.last() + 1);
        apply(map, &change_set, db);
        count += 1;
    }
    count
}

fn write_random_batch(db: &Db, random: &mut Random, number: u64) {
    let keyspaces = [db.default_keyspace().clone(), db.keyspace("other").unwrap()];
    let mut batch = WriteBatch::new();
    for _ in 0..1 + random.below(4) {
        let keyspace = &keyspaces[random.below(2) as usize];
        let key = format!("key{:03}", random.below(300)).into_bytes();
        match random.below(20) {
            0 => {
                let end = [&key[..], b"~"].concat();
                batch.delete_range(keyspace, &key[..5]..&end[..]).unwrap();
            }
            1..5 => batch.delete(keyspace, &key).unwrap(),
            5..9 if keyspace.id().0 == 1 => batch.merge(keyspace, &key, b"+").unwrap(),
            // Occasionally write a value that is much larger than a memtable.
            9 if random.one_in(30) => batch.put(keyspace, &key, &[9; 50_000]).unwrap(),
            _ => batch.put(keyspace, &key, &number.to_le_bytes().repeat(10)).unwrap(),
        }
    }
    let durability = [Durability::Buffered, Durability::Sync][random.below(2) as usize];
    db.write(&batch, &WriteOptions { durability: Some(durability) }).unwrap();
}

fn create_db(seed: u64, options: &Options) -> (SimDisk, Db) {
    let disk = SimDisk::new(seed);
    let db = open(&disk, options).unwrap();
    let mut merge_options = other_options();
    merge_options.merge_operator = Some("append".to_owned());
    db.create_keyspace("other", merge_options).unwrap();
    (disk, db)
}

#[test]
#[ignore = "ci"]
fn replaying_the_feed_reproduces_the_database() {
    for seed in 0..16 {
        let (disk, mut db) = create_db(seed, &options_retaining(RETAIN_ALL));
        let mut random = Random::new(seed);
        let mut map = Map::new();
        let (mut resume_after, mut commits_read) = (0, 0);
        for round in 0..6 {
            let mut feed = db.changes(resume_after).unwrap();
            for number in 0..random.below(400) {
                write_random_batch(&db, &mut random, number);
                match random.below(40) {
                    0 => db.flush().unwrap(),
                    1..8 => drop(db.step().unwrap()),
                    8 => {
                        commits_read += drain(&mut feed, &mut map, &db);
                        assert_eq!(map, contents(&db, &ReadOptions::default()), "seed {seed}");
                    }
                    9 => {
                        let export_directory = format!("/files-{round}-{number}");
                        let key = format!("key{:02}", random.below(30)).into_bytes();
                        let options = ReadOptions::default();
                        let files =
                            db.default_keyspace().export(&key[..].., export_directory, &options);
                        // The ingest restores the exported state, overwriting this commit where
                        // they overlap.
                        write_random_batch(&db, &mut random, number);
                        commits_read += drain(&mut feed, &mut map, &db);
                        let paths: Vec<_> = files.unwrap().into_iter().map(|f| f.path).collect();
                        db.default_keyspace().ingest(&paths, &IngestOptions::default()).unwrap();
                        commits_read += drain(&mut feed, &mut map, &db);
                    }
                    _ => {}
                }
            }
            // Remember the position, to resume from it after the database is reopened.
            resume_after = feed.position() - 1;
            drop(feed);
            db.put(b"round", &[round]).unwrap();
            match random.below(3) {
                0 => db.clone().close().unwrap(),
                1 => {}
                _ => db.compact().unwrap(),
            }
            drop(db);
            db = open(&disk, &options_retaining(RETAIN_ALL)).unwrap();
        }
        commits_read += drain(&mut db.changes(resume_after).unwrap(), &mut map, &db);
        assert_eq!(map, contents(&db, &ReadOptions::default()), "seed {seed}");
        let mut feed = db.changes(0).unwrap();
        let mut count = 0;
        while let Some(change_set) = feed.next().unwrap() {
            assert!(change_set.changes().all(|change| change.is_ok()));
            count += 1;
        }
        assert_eq!(count, commits_read, "seed {seed}");
    }
}

#[test]
#[ignore = "ci"]
fn feed_matches_the_database_after_a_power_cut() {
    // After recovery, the feed must return every surviving commit and no lost commit.
    for seed in 0..30 {
        let (disk, db) = create_db(seed, &options_retaining(RETAIN_ALL));
        let mut random = Random::new(seed);
        for number in 0..300 {
            write_random_batch(&db, &mut random, number);
            if random.one_in(10) {
                db.step().unwrap();
            }
        }
        let io_count = disk.io_count();
        disk.cut_power_at(io_count + random.below(60));
        for number in 0..200u8 {
            if disk.power_is_cut() {
                break;
            }
            let durability = Some(Durability::Buffered);
            let key = format!("key{:03}", random.below(300));
            let options = WriteOptions { durability };
            if db.default_keyspace().put_with(key.as_bytes(), &[number; 300], &options).is_err() {
                break;
            }
            let _result = db.step();
        }
        drop(db);
        for model in [LossModel::Random, LossModel::DropAll, LossModel::KeepPrefix] {
            let image = disk.after_power_cut(seed, model);
            for _ in 0..2 {
                let db = open(&image, &options_retaining(RETAIN_ALL)).unwrap();
                let mut map = Map::new();
                drain(&mut db.changes(0).unwrap(), &mut map, &db);
                assert_eq!(map, contents(&db, &ReadOptions::default()), "seed {seed} {model:?}");
                // The next iteration checks that the feed continues with these commits.
                for number in 0..60 {
                    write_random_batch(&db, &mut random, number);
                }
                db.flush().unwrap();
            }
        }
    }
}

#[test]
fn unavailable_changes_are_reported_and_never_skipped() {
    let (disk, db) = create_db(1, &options_retaining(40 << 10));
    let mut random = Random::new(1);
    let mut slow_feed = db.changes(0).unwrap();
    let first = slow_feed.next().unwrap();
    assert!(first.is_none());
    for number in 0..3000 {
        write_random_batch(&db, &mut random, number);
    }
    db.flush().unwrap();
    while db.step().unwrap() {}
    let error = slow_feed.next().unwrap_err();
    // `wanted` is the requested feed position, and `oldest` the oldest available one.
    let Error::ChangesGone { wanted: 2, oldest } = error else { panic!("{error}") };
    assert!(
        error.to_string().contains(&format!("the oldest available position is {oldest})")),
        "{error}"
    );
    assert!(
        matches!(db.changes(oldest - 2), Err(Error::ChangesGone { oldest: o, .. }) if o == oldest)
    );
    let (mut feed, mut map) = (db.changes(oldest - 1).unwrap(), Map::new());
    assert!(drain(&mut feed, &mut map, &db) > 10);
    let stats = db.stats();
    assert!(stats.change_log_bytes > 0 && stats.change_log_bytes <= 40 << 10);
    let change_file_count = |disk: &SimDisk| {
        let names = disk.list(Path::new("/db")).unwrap();
        names.into_iter().filter(|name| name.ends_with(".chg")).count()
    };
    assert!(change_file_count(&disk) > 0);

    // A position ahead of the database must belong to another database, so it is rejected.
    let last_sequence = db.snapshot().sequence();
    assert!(db.changes(last_sequence).unwrap().next().unwrap().is_none());
    for resume_after in [last_sequence + 1, u64::MAX] {
        let error = db.changes(resume_after).unwrap_err();
        let is_expected_error =
            matches!(error, Error::ChangesGone { oldest, .. } if oldest == last_sequence + 1);
        let text = error.to_string();
        assert!(
            is_expected_error
                && text.contains(&format!(
                    "latest sequence number {last_sequence}, so it belongs to another"
                )),
            "{text}"
        );
    }
    drop((feed, slow_feed));
    drop(db);

    // Opening with the change log disabled deletes the change files. A later feed must report the
    // resulting gap instead of skipping it.
    let db = open(&disk, &tiny_options()).unwrap();
    assert_eq!(change_file_count(&disk), 0);
    assert!(matches!(
        db.changes(last_sequence),
        Err(Error::InvalidOption { option: "change_log_bytes", .. })
    ));
    db.put(b"unheard", b"1").unwrap();
    drop(db);
    let db = open(&disk, &options_retaining(RETAIN_ALL)).unwrap();
    let resume_after = db.snapshot().sequence();
    let error = db.changes(last_sequence - 1).unwrap_err();
    assert!(matches!(error, Error::ChangesGone { .. }), "{error}");
    db.put(b"heard", b"1").unwrap();
    assert_eq!(
        db.changes(resume_after).unwrap().next().unwrap().unwrap().first(),
        resume_after + 1
    );
}

#[test]
fn commit_lost_in_a_crash_fails_only_consumers_that_saw_it() {
    let (disk, db) = create_db(1, &options_retaining(RETAIN_ALL));
    let unlogged = WriteOptions { durability: Some(Durability::None) };
    db.put(b"a", b"1").unwrap();
    let start_sequence = db.snapshot().sequence();
    db.default_keyspace().put_with(b"b", b"1", &unlogged).unwrap();
    db.put(b"c", b"1").unwrap();
    let mut feed = db.changes(start_sequence).unwrap();
    assert_eq!(
        feed.next().unwrap().unwrap().first(),
        start_sequence + 1,
        "the commit should be in the feed before the crash"
    );
    drop(feed);
    let image = disk.after_kill();
    let db = open(&image, &options_retaining(RETAIN_ALL)).unwrap();
    // A consumer that never saw the lost commit resumes after it. A consumer that saw it gets an
    // error.
    let change_set = db.changes(start_sequence).unwrap().next().unwrap().unwrap();
    assert_eq!(change_set.first(), start_sequence + 2);
    let error = db.changes(start_sequence + 1).unwrap_err();
    assert!(matches!(error, Error::ChangesGone { .. }), "{error}");
    let last_sequence = db.snapshot().sequence();
    let unlogged = WriteOptions { durability: Some(Durability::None) };
    for _ in 0..5 {
        db.default_keyspace().put_with(b"b", b"1", &unlogged).unwrap();
    }
    db.put(b"d", b"1").unwrap();
    drop(db);
    let db = open(&image.after_kill(), &options_retaining(RETAIN_ALL)).unwrap();
    let change_set = db.changes(last_sequence).unwrap().next().unwrap().unwrap();
    assert_eq!(change_set.first(), last_sequence + 6);
    let error = db.changes(last_sequence + 3).unwrap_err();
    let Error::ChangesGone { wanted, oldest } = error else { panic!("{error}") };
    assert_eq!((wanted, oldest), (last_sequence + 4, last_sequence + 6));
}

#[test]
fn corrupt_change_file_affects_only_the_feed() {
    let (disk, db) = create_db(1, &options_retaining(RETAIN_ALL));
    let mut random = Random::new(1);
    for number in 0..200 {
        write_random_batch(&db, &mut random, number);
    }
    db.flush().unwrap();
    let names = disk.list(Path::new("/db")).unwrap();
    // Use the second change file. The first only marks sequence number 1 as unused.
    let name = names.iter().filter(|name| name.ends_with(".chg")).nth(1).unwrap();
    let path = Path::new("/db").join(name);
    disk.flip_bit(&path, 8 * 100).unwrap();
    let mut feed = db.changes(0).and_then(|mut feed| {
        while feed.next()?.is_some() {}
        Ok(feed)
    });
    let Err(Error::Corruption { path: reported, .. }) = &mut feed else { panic!("{feed:?}") };
    assert_eq!(*reported, path);
    drop(db);
    let size = disk.open(&path, treering_lsm::io::OpenMode::READ).unwrap().size().unwrap();
    disk.flip_bit(&path, size * 8 - 40).unwrap();
    let db = open(&disk, &options_retaining(RETAIN_ALL)).unwrap();
    assert!(
        matches!(db.changes(0), Err(Error::ChangesGone { .. })),
        "the corrupt change file should be discarded at open"
    );
    db.verify().unwrap();
}

#[test]
fn waiting_consumer_receives_every_concurrent_commit() {
    let directory = tempfile::tempdir().unwrap();
    let mut options = options_retaining(RETAIN_ALL);
    options.memory_limit = 8 << 20;
    let db = Db::open(directory.path().join("db"), options).unwrap();
    let is_done = AtomicBool::new(false);
    let last_sequence = db.snapshot().sequence() + 8000;
    std::thread::scope(|scope| {
        for writer in 0..2u64 {
            let db = &db;
            scope.spawn(move || {
                for number in 0..4000u64 {
                    let key = [writer.to_be_bytes(), (number % 500).to_be_bytes()].concat();
                    db.put(&key, &number.to_le_bytes().repeat(12)).unwrap();
                }
            });
        }
        let consumer = scope.spawn(|| {
            let (mut feed, mut map) = (db.changes(0).unwrap(), Map::new());
            while feed.position() <= last_sequence {
                if let Some(change_set) = feed.wait(Duration::from_millis(100)).unwrap() {
                    assert_eq!(change_set.last(), feed.position() - 1);
                    apply(&mut map, &change_set, &db);
                }
            }
            is_done.store(true, Ordering::Relaxed);
            map
        });
        let map = consumer.join().unwrap();
        assert_eq!(map, contents(&db, &ReadOptions::default()));
    });
    assert!(is_done.load(Ordering::Relaxed));
    let mut feed = db.changes(last_sequence).unwrap();
    assert!(feed.wait(Duration::from_millis(1)).unwrap().is_none());
    std::thread::scope(|scope| {
        scope.spawn(|| db.put(b"late", b"1").unwrap());
        while feed.wait(Duration::from_secs(10)).unwrap().is_none() {}
    });
    db.create_keyspace("more", KeyspaceOptions::default()).unwrap();
    db.drop_keyspace("more").unwrap();
    assert!(feed.next().unwrap().is_none());
    db.close().unwrap();
    assert!(matches!(feed.next(), Err(Error::Closed)));
}
