//! Tests batches that are larger than a memtable, which are written directly to tables. Covers a
//! model comparison, a crash or an error at every I/O call, transactions and merges.

use crate::common::workload::{
    COUNTER_KEY, Commit, History, Map, check_prefix, contents, run_workload,
};
use crate::common::{Random, open, other_options, tiny_options};
use std::path::Path;
use treering_lsm::io::Disk;
use treering_lsm::io::sim::{LossModel, SimDisk};
use treering_lsm::{
    Db, Durability, Error, Isolation, ReadOptions, Result, WriteBatch, WriteOptions,
};

fn create_db(seed: u64) -> (SimDisk, Db) {
    let disk = SimDisk::new(seed);
    let db = open(&disk, &tiny_options()).unwrap();
    db.create_keyspace("other", other_options()).unwrap();
    (disk, db)
}

/// Returns a random, incompressible value, so that table sizes reflect the amount of data.
fn value(random: &mut Random) -> Vec<u8> {
    (0..random.below(400)).map(|_| random.below(256) as u8).collect()
}

/// Builds a batch of overlapping puts, deletes and range deletes that exceeds the 16 KiB memtable
/// size. Applies the same operations to `model`.
fn large_batch(db: &Db, random: &mut Random, model: &mut Map) -> WriteBatch {
    let keyspaces = [db.default_keyspace().clone(), db.keyspace("other").unwrap()];
    let mut batch = WriteBatch::new();
    for _ in 0..200 {
        let keyspace_index = random.below(2) as u8;
        let keyspace = &keyspaces[usize::from(keyspace_index)];
        let key = format!("key{:03}", random.below(500)).into_bytes();
        match random.below(20) {
            0 => {
                let end = format!("key{:03}", random.below(500)).into_bytes();
                if key < end {
                    batch.delete_range(keyspace, &key[..]..&end[..]).unwrap();
                    model.retain(|(id, stored_key), _| {
                        *id != keyspace_index || *stored_key < key || *stored_key >= end
                    });
                }
            }
            1..4 => {
                batch.delete(keyspace, &key).unwrap();
                model.remove(&(keyspace_index, key));
            }
            _ => {
                let value = value(random);
                batch.put(keyspace, &key, &value).unwrap();
                model.insert((keyspace_index, key), value);
            }
        }
    }
    assert!(batch.bytes() > 20 << 10);
    batch
}

#[test]
fn large_batch_applies_operations_in_order() {
    for seed in 0..20 {
        let (disk, mut db) = create_db(seed);
        let (mut random, mut model) = (Random::new(seed), Map::new());
        for round in 0..12 {
            let (snapshot, at_snapshot) = (db.snapshot(), model.clone());
            let batch = large_batch(&db, &mut random, &mut model);
            let flushes = db.stats().flush_count;
            let durability = [Durability::None, Durability::Buffered, Durability::Sync];
            let durability = Some(durability[random.below(3) as usize]);
            db.write(&batch, &WriteOptions { durability }).unwrap();
            assert!(
                db.stats().flush_count <= flushes + 2,
                "the batch did not bypass the memtables"
            );
            for _ in 0..random.below(60) {
                let keyspace_index = random.below(2) as u8;
                let keyspace =
                    db.keyspace(["default", "other"][usize::from(keyspace_index)]).unwrap();
                let key = format!("key{:03}", random.below(500)).into_bytes();
                keyspace.put(&key, b"small").unwrap();
                model.insert((keyspace_index, key), b"small".to_vec());
            }
            assert_eq!(contents(&db), model, "seed {seed} round {round}");
            let snapshot_options =
                ReadOptions { snapshot: Some(snapshot), ..ReadOptions::default() };
            for number in (0..500).step_by(11) {
                let key = format!("key{number:03}").into_bytes();
                let actual = db.default_keyspace().get_with(&key, &snapshot_options).unwrap();
                let expected = at_snapshot.get(&(0, key)).cloned();
                assert_eq!(actual.map(|value| value.to_vec()), expected, "seed {seed}");
            }
            if round % 4 == 3 {
                // The batch is not in the WAL, so it must be recovered from its tables.
                drop(snapshot_options);
                drop(db);
                db = open(&disk.after_kill(), &tiny_options()).unwrap();
                db.verify().unwrap();
                assert_eq!(contents(&db), model, "seed {seed} round {round}");
                db = open(&disk, &tiny_options()).unwrap();
            }
        }
        db.compact().unwrap();
        db.verify().unwrap();
        assert_eq!(contents(&db), model, "seed {seed}");
    }
}

#[test]
fn large_batch_is_atomic_across_power_cuts_and_io_errors() {
    let large_commit = |random: &mut Random, number: usize| -> Commit {
        let mut commit = Commit::new();
        for key in 0..150 {
            let key = format!("key{:03}", key * 2).into_bytes();
            commit.push((random.below(2) as u8, key, Some(value(random))));
        }
        for keyspace in 0..2 {
            commit.push((keyspace, COUNTER_KEY.to_vec(), Some(number.to_string().into_bytes())));
        }
        commit
    };
    let run = |inject_fault: &dyn Fn(&SimDisk)| -> (SimDisk, Db, History, u64, Result<()>) {
        let (disk, db) = create_db(3);
        let (mut random, mut history) = (Random::new(3), History::default());
        run_workload(&db, &mut random, &mut history, 60).unwrap();
        let commit = large_commit(&mut random, history.commits.len());
        let keyspaces = [db.default_keyspace().clone(), db.keyspace("other").unwrap()];
        let mut batch = WriteBatch::new();
        for (keyspace, key, value) in &commit {
            let value = value.as_deref().unwrap();
            batch.put(&keyspaces[usize::from(*keyspace)], key, value).unwrap();
        }
        history.commits.push(commit);
        let first_io = disk.io_count();
        inject_fault(&disk);
        let result = db.write(&batch, &WriteOptions::default());
        (disk, db, history, first_io, result)
    };
    let (disk, _db, _, first_io, _) = run(&|_| {});
    let (mut survived, mut absent, mut failed) = (0, 0, 0);
    for io_index in first_io..disk.io_count() {
        let (disk, db, mut history, _, result) = run(&|disk| disk.cut_power_at(io_index));
        if result.is_ok() {
            history.synced = history.commits.len();
        }
        drop(db);
        for image in [
            disk.after_power_cut(io_index, LossModel::Random),
            disk.after_power_cut(io_index, LossModel::DropAll),
        ] {
            let db = open(&image, &tiny_options()).unwrap();
            db.verify().unwrap();
            let recovered_commits =
                check_prefix("after the power cut", &contents(&db), &history, history.synced);
            *(if recovered_commits == history.commits.len() {
                &mut survived
            } else {
                &mut absent
            }) += 1;
        }
        for code in [libc::ENOSPC, libc::EIO] {
            // The last argument of `fail_at` is `once`: if false, the fault repeats.
            let (disk, db, history, _, result) = run(&|disk| disk.fail_at(io_index, code, true));
            let count = history.commits.len() - usize::from(result.is_err());
            assert_eq!(contents(&db), history.state_after(count), "call {io_index}: {result:?}");
            failed += usize::from(result.is_err());
            let table_count = |disk: &SimDisk| {
                let names = disk.list(Path::new("/db")).unwrap();
                names.into_iter().filter(|name| name.ends_with(".sst")).count() as u64
            };
            if db.health().accepts_writes() {
                while db.step().unwrap() {}
                let levels = db.stats().keyspaces.into_iter().flat_map(|keyspace| keyspace.levels);
                assert_eq!(
                    table_count(&disk),
                    levels.map(|level| level.files).sum(),
                    "call {io_index}"
                );
            }
        }
    }
    assert!(
        survived > 0 && absent > 20 && failed > 20,
        "{survived} survived, {absent} absent, {failed} failed"
    );
}

#[test]
fn large_transaction_detects_conflicts() {
    let (_disk, db) = create_db(1);
    let keyspace = db.default_keyspace();
    let fill = |transaction: &mut treering_lsm::Transaction| {
        for number in 0..400u32 {
            transaction.put(keyspace, &number.to_be_bytes(), &[number as u8; 100]).unwrap();
        }
    };
    let mut first = db.transaction(Isolation::Serializable);
    let mut second = db.transaction(Isolation::Serializable);
    fill(&mut first);
    fill(&mut second);
    first.commit(&WriteOptions::default()).unwrap();
    let result = second.commit(&WriteOptions::default());
    assert!(matches!(result, Err(Error::Conflict { .. })), "{result:?}");
    assert_eq!(contents(&db).len(), 400);
    db.verify().unwrap();
}

#[test]
fn large_batch_with_merges_is_applied() {
    let disk = SimDisk::new(1);
    let mut options = tiny_options();
    options.default_keyspace.merge_operator = Some("append".to_owned());
    let db = open(&disk, &options).unwrap();
    let mut batch = WriteBatch::new();
    for number in 0..300u32 {
        batch.put(db.default_keyspace(), &(number / 2).to_be_bytes(), &[b'a'; 100]).unwrap();
        batch.merge(db.default_keyspace(), &(number / 2).to_be_bytes(), b"b").unwrap();
    }
    db.write(&batch, &WriteOptions::default()).unwrap();
    let value = db.get(&7u32.to_be_bytes()).unwrap().unwrap();
    assert!(value.starts_with(b"aaa") && value.ends_with(b"b"), "{value:?}");
}
