//! Tests optimistic transactions: visibility, conflict detection and crash atomicity.

use crate::common::{Random, open, other_options, tiny_options};
use std::collections::BTreeMap;
use treering_lsm::io::sim::{Call, LossModel, SimDisk};
use treering_lsm::{Db, Durability, Error, Isolation, ReadOptions, Transaction, WriteOptions};

const ISOLATIONS: [Isolation; 2] = [Isolation::Snapshot, Isolation::Serializable];

fn new_db() -> Db {
    open(&SimDisk::new(1), &tiny_options()).unwrap()
}

fn commit(transaction: Transaction) -> Result<(), Error> {
    transaction.commit(&WriteOptions::default())
}

fn commit_conflicts(transaction: Transaction) -> bool {
    match commit(transaction) {
        Ok(()) => false,
        Err(Error::Conflict { .. }) => true,
        Err(other) => panic!("{other}"),
    }
}

#[test]
fn transaction_reads_its_own_writes_over_its_snapshot() {
    let db = new_db();
    let keyspace = db.default_keyspace();
    for name in ["a", "b", "c", "d"] {
        keyspace.put(name.as_bytes(), b"old").unwrap();
    }
    let mut transaction = db.transaction(Isolation::Serializable);
    keyspace.put(b"e", b"late").unwrap();
    transaction.put(keyspace, b"b", b"new").unwrap();
    transaction.put(keyspace, b"bb", b"new").unwrap();
    transaction.delete(keyspace, b"c").unwrap();
    transaction.delete(keyspace, b"z").unwrap();
    assert_eq!(transaction.get(keyspace, b"a").unwrap().unwrap(), b"old");
    assert_eq!(transaction.get(keyspace, b"b").unwrap().unwrap(), b"new");
    assert!(transaction.get(keyspace, b"c").unwrap().is_none());
    assert!(transaction.get(keyspace, b"e").unwrap().is_none());
    let keys = |transaction: &mut Transaction, from: &[u8], to: &[u8]| -> Vec<Vec<u8>> {
        transaction.range(keyspace, from..to).unwrap().map(|entry| entry.unwrap().0).collect()
    };
    assert_eq!(keys(&mut transaction, b"a", b"zz"), [&b"a"[..], b"b", b"bb", b"d"]);
    assert_eq!(keys(&mut transaction, b"b", b"c"), [&b"b"[..], b"bb"]);
    assert!(keys(&mut transaction, b"c", b"b").is_empty());
    assert!(
        keyspace.get(b"bb").unwrap().is_none(),
        "an uncommitted write is visible outside the transaction"
    );
}

#[test]
fn write_conflict_is_detected_in_memtable_and_tables() {
    // The conflicting write must be detected in a memtable, in L0 and after a compaction, whether
    // it is a put or a delete.
    for isolation in ISOLATIONS {
        for stage in 0..4 {
            for is_delete in [false, true] {
                let db = new_db();
                db.put(b"k", b"0").unwrap();
                let mut loser = db.transaction(isolation);
                let mut winner = db.transaction(isolation);
                loser.put(db.default_keyspace(), b"k", b"loser").unwrap();
                match is_delete {
                    false => winner.put(db.default_keyspace(), b"k", b"winner").unwrap(),
                    true => winner.delete(db.default_keyspace(), b"k").unwrap(),
                }
                commit(winner).unwrap();
                if stage > 0 {
                    db.flush().unwrap();
                }
                if stage > 1 {
                    db.compact().unwrap();
                }
                if stage > 2 {
                    // Add a newer table that contains only other keys.
                    db.put(b"j", b"1").unwrap();
                    db.flush().unwrap();
                }
                assert!(
                    commit_conflicts(loser),
                    "no conflict: {isolation:?}, stage {stage}, delete {is_delete}"
                );
                let expected = (!is_delete).then_some(&b"winner"[..]);
                assert_eq!(db.get(b"k").unwrap().as_deref(), expected);
            }
        }
    }
}

#[test]
fn write_skew_is_prevented_by_serializable_or_get_for_update() {
    let write_skew_conflicts = |isolation: Isolation, for_update: bool| {
        let db = new_db();
        let keyspace = db.default_keyspace().clone();
        let (mut first, mut second) = (db.transaction(isolation), db.transaction(isolation));
        for (transaction, read, written) in [(&mut first, b"a", b"b"), (&mut second, b"b", b"a")] {
            let actual = match for_update {
                true => transaction.get_for_update(&keyspace, read),
                false => transaction.get(&keyspace, read),
            };
            assert!(actual.unwrap().is_none());
            transaction.put(&keyspace, written, b"1").unwrap();
        }
        commit(first).unwrap();
        commit_conflicts(second)
    };
    assert!(!write_skew_conflicts(Isolation::Snapshot, false));
    assert!(write_skew_conflicts(Isolation::Snapshot, true));
    assert!(write_skew_conflicts(Isolation::Serializable, false));
}

#[test]
fn get_for_update_is_validated_in_a_transaction_without_writes() {
    for isolation in ISOLATIONS {
        let db = new_db();
        let keyspace = db.default_keyspace();
        let begin = || {
            let mut transaction = db.transaction(isolation);
            transaction.get_for_update(keyspace, b"lease").unwrap();
            transaction.get(keyspace, b"other").unwrap();
            transaction
        };
        let (uncontended, unrelated, contended) = (begin(), begin(), begin());
        assert!(!commit_conflicts(uncontended));
        keyspace.put(b"other", b"1").unwrap();
        assert!(
            !commit_conflicts(unrelated),
            "plain reads must not conflict in a transaction that writes nothing"
        );
        keyspace.put(b"lease", b"taken").unwrap();
        assert!(commit_conflicts(contended));
    }
}

#[test]
fn transaction_scan_ends_at_the_first_read_error() {
    let disk = SimDisk::new(1);
    let db = open(&disk, &tiny_options()).unwrap();
    let key = |number: u32| format!("key{number:04}").into_bytes();
    (0..2000).for_each(|number| db.put(&key(number), &[7; 200]).unwrap());
    db.compact().unwrap();
    let keyspace = db.default_keyspace();
    for from_the_start in [false, true] {
        let mut transaction = db.transaction(Isolation::Snapshot);
        transaction.put(keyspace, &key(1), b"own").unwrap();
        transaction.put(keyspace, b"zzz", b"own").unwrap();
        let mut range = transaction.range(keyspace, ..).unwrap();
        if !from_the_start {
            assert!(range.by_ref().take(3).all(|entry| entry.is_ok()));
        }
        let faults_before = disk.fault_count();
        disk.fail_matching(|call, _| call == Call::Read, libc::EIO, false);
        let remaining_entries: Vec<_> = range.by_ref().collect();
        disk.clear_faults();
        assert!(disk.fault_count() > faults_before);
        assert!(
            remaining_entries.last().unwrap().is_err(),
            "the scan returned pending writes after the error"
        );
        assert_eq!(remaining_entries.iter().filter(|entry| entry.is_err()).count(), 1);
        assert!(range.next().is_none());
    }
}

#[test]
fn serializable_transaction_detects_phantoms() {
    for flushed in [false, true] {
        let db = new_db();
        let keyspace = db.default_keyspace();
        let mut counting = db.transaction(Isolation::Serializable);
        let mut unrelated = db.transaction(Isolation::Serializable);
        let (from, to) = (&b"b"[..], &b"d"[..]);
        assert_eq!(counting.range(keyspace, from..to).unwrap().count(), 0);
        assert_eq!(unrelated.range(keyspace, to..).unwrap().count(), 0);
        counting.put(keyspace, b"count", b"0").unwrap();
        unrelated.put(keyspace, b"beside", b"0").unwrap();
        keyspace.put(b"c", b"phantom").unwrap();
        if flushed {
            db.flush().unwrap();
        }
        assert!(commit_conflicts(counting));
        assert!(
            !commit_conflicts(unrelated),
            "a write outside the scanned range must not conflict"
        );
    }
}

#[test]
fn invalid_input_is_rejected_and_empty_transaction_commits() {
    let (db, other) = (new_db(), new_db());
    let mut transaction = db.transaction(Isolation::Snapshot);
    let result = transaction.put(other.default_keyspace(), b"k", b"v");
    assert!(matches!(result, Err(Error::InvalidOption { option: "transaction", .. })));
    let result = transaction.put(db.default_keyspace(), b"", b"v");
    assert!(matches!(result, Err(Error::KeyTooLarge { .. })));
    assert!(transaction.is_empty());
    db.put(b"k", b"v").unwrap();
    commit(transaction).unwrap();
    let mut late = db.transaction(Isolation::Snapshot);
    late.put(db.default_keyspace(), b"k", b"w").unwrap();
    db.close().unwrap();
    assert!(matches!(commit(late), Err(Error::Closed)));
}

type Map = BTreeMap<(u8, Vec<u8>), Vec<u8>>;

/// An open transaction and its model.
struct OpenTransaction {
    transaction: Transaction,
    isolation: Isolation,
    log_start: usize,
    snapshot: Map,
    writes: BTreeMap<(u8, Vec<u8>), Option<Vec<u8>>>,
    read_ranges: Vec<(u8, Vec<u8>, Vec<u8>)>,
}

/// Returns whether a commit made since the transaction began conflicts with it.
fn model_conflicts(running: &OpenTransaction, commit_log: &[Vec<(u8, Vec<u8>)>]) -> bool {
    commit_log[running.log_start..].iter().flatten().any(|(keyspace, key)| {
        let reads = |(keyspace_id, from, to): &(u8, Vec<u8>, Vec<u8>)| {
            keyspace_id == keyspace && from <= key && key < to
        };
        let is_read = running.read_ranges.iter().any(reads);
        running.writes.contains_key(&(*keyspace, key.clone()))
            || (running.isolation == Isolation::Serializable && is_read)
    })
}

/// Runs interleaved transactions and plain writes against a model that logs the keys of each
/// commit. Returns the number of transactions that committed and the number that conflicted.
fn run_random_workload(seed: u64, steps: usize) -> (usize, usize) {
    let mut random = Random::new(seed);
    let db = open(&SimDisk::new(seed), &tiny_options()).unwrap();
    let keyspaces =
        [db.default_keyspace().clone(), db.create_keyspace("other", other_options()).unwrap()];
    let mut state = Map::new();
    let mut commit_log: Vec<Vec<(u8, Vec<u8>)>> = Vec::new();
    let mut running: Vec<OpenTransaction> = Vec::new();
    let (mut committed, mut conflicted) = (0, 0);
    let random_key = |random: &mut Random| {
        (random.below(2) as u8, format!("key{:02}", random.below(60)).into_bytes())
    };
    for step in 0..steps {
        let value =
            [format!("{step}:").into_bytes(), vec![b'v'; random.below(300) as usize]].concat();
        match random.below(24) {
            0..=3 if running.len() < 6 => {
                let isolation = ISOLATIONS[random.below(2) as usize];
                running.push(OpenTransaction {
                    transaction: db.transaction(isolation),
                    isolation,
                    log_start: commit_log.len(),
                    snapshot: state.clone(),
                    writes: BTreeMap::new(),
                    read_ranges: Vec::new(),
                });
            }
            4..=5 => {
                let (id, key) = random_key(&mut random);
                let keyspace = &keyspaces[usize::from(id)];
                match random.one_in(3) {
                    true => {
                        keyspace.delete(&key).unwrap();
                        state.remove(&(id, key.clone()));
                    }
                    false => {
                        keyspace.put(&key, &value).unwrap();
                        state.insert((id, key.clone()), value);
                    }
                }
                commit_log.push(vec![(id, key)]);
            }
            6 => drop(db.step().unwrap()),
            7 if random.one_in(10) => db.flush().unwrap(),
            8 if random.one_in(20) => db.compact().unwrap(),
            9..=14 if !running.is_empty() => {
                let index = random.below(running.len() as u64) as usize;
                let open_transaction = &mut running[index];
                let (id, key) = random_key(&mut random);
                let keyspace = &keyspaces[usize::from(id)];
                match random.one_in(4) {
                    true => {
                        open_transaction.transaction.delete(keyspace, &key).unwrap();
                        open_transaction.writes.insert((id, key), None);
                    }
                    false => {
                        open_transaction.transaction.put(keyspace, &key, &value).unwrap();
                        open_transaction.writes.insert((id, key), Some(value));
                    }
                }
            }
            15..=17 if !running.is_empty() => {
                let index = random.below(running.len() as u64) as usize;
                let open_transaction = &mut running[index];
                let (id, key) = random_key(&mut random);
                let actual =
                    open_transaction.transaction.get(&keyspaces[usize::from(id)], &key).unwrap();
                let model_key = (id, key);
                let expected = match open_transaction.writes.get(&model_key) {
                    Some(pending) => pending.as_ref(),
                    None => open_transaction.snapshot.get(&model_key),
                };
                assert_eq!(
                    actual.as_deref(),
                    expected.map(Vec::as_slice),
                    "seed {seed} step {step}"
                );
                if !open_transaction.writes.contains_key(&model_key) {
                    let end = [&model_key.1[..], &[0]].concat();
                    open_transaction.read_ranges.push((id, model_key.1, end));
                }
            }
            18 if !running.is_empty() => {
                let index = random.below(running.len() as u64) as usize;
                let open_transaction = &mut running[index];
                let (id, from) = random_key(&mut random);
                let to = [&from[..4], b"9"].concat();
                let range = open_transaction
                    .transaction
                    .range(&keyspaces[usize::from(id)], &from[..]..&to[..])
                    .unwrap();
                let actual: Vec<_> = range
                    .map(|entry| entry.map(|(key, value)| (key, value.to_vec())).unwrap())
                    .collect();
                let mut visible_state = open_transaction.snapshot.clone();
                for (model_key, pending) in &open_transaction.writes {
                    match pending {
                        Some(value) => visible_state.insert(model_key.clone(), value.clone()),
                        None => visible_state.remove(model_key),
                    };
                }
                let is_in_range = |(keyspace_id, key): &(u8, Vec<u8>)| {
                    *keyspace_id == id && from <= *key && *key < to
                };
                let expected: Vec<_> = visible_state
                    .into_iter()
                    .filter(|(model_key, _)| is_in_range(model_key))
                    .map(|((_, key), value)| (key, value))
                    .collect();
                assert_eq!(actual, expected, "seed {seed} step {step}");
                open_transaction.read_ranges.push((id, from, to));
            }
            19..=20 if !running.is_empty() => {
                let index = random.below(running.len() as u64) as usize;
                let open_transaction = running.swap_remove(index);
                let expected = !open_transaction.writes.is_empty()
                    && model_conflicts(&open_transaction, &commit_log);
                let writes = open_transaction.writes.clone();
                assert_eq!(
                    commit_conflicts(open_transaction.transaction),
                    expected,
                    "seed {seed} step {step}"
                );
                conflicted += usize::from(expected);
                if !expected && !writes.is_empty() {
                    committed += 1;
                    commit_log.push(writes.keys().cloned().collect());
                    for (model_key, pending) in writes {
                        match pending {
                            Some(value) => state.insert(model_key, value),
                            None => state.remove(&model_key),
                        };
                    }
                }
            }
            21 if !running.is_empty() => {
                let index = random.below(running.len() as u64) as usize;
                running.swap_remove(index).transaction.rollback();
            }
            _ => {}
        }
    }
    drop(running);
    for (id, keyspace) in keyspaces.iter().enumerate() {
        let actual = keyspace.range(.., &ReadOptions::default()).unwrap();
        let actual: Vec<_> =
            actual.map(|entry| entry.map(|(key, value)| (key, value.to_vec())).unwrap()).collect();
        let expected: Vec<_> = state
            .iter()
            .filter(|((keyspace_id, _), _)| usize::from(*keyspace_id) == id)
            .map(|((_, key), value)| (key.clone(), value.clone()))
            .collect();
        assert_eq!(actual, expected, "seed {seed}");
    }
    (committed, conflicted)
}

#[test]
fn interleaved_transactions_match_model() {
    let (mut committed, mut conflicted) = (0, 0);
    for seed in 0..12 {
        let (run_committed, run_conflicted) = run_random_workload(seed, 3000);
        committed += run_committed;
        conflicted += run_conflicted;
    }
    assert!(committed > 500 && conflicted > 300, "{committed} committed, {conflicted} conflicted");
}

#[test]
fn concurrent_increments_lose_no_updates() {
    // No other commit may run between a transaction's conflict check and its write.
    const INCREMENTS_PER_THREAD: u32 = 300;
    let directory = tempfile::tempdir().unwrap();
    let db = Db::open(directory.path(), tiny_options()).unwrap();
    let count = |stored: Option<treering_lsm::PinnedSlice>| {
        stored.map_or(0, |value| u32::from_be_bytes(value[..].try_into().unwrap()))
    };
    std::thread::scope(|scope| {
        for isolation in [Isolation::Snapshot, Isolation::Serializable, Isolation::Snapshot] {
            let db = &db;
            scope.spawn(move || {
                let mut committed = 0;
                while committed < INCREMENTS_PER_THREAD {
                    let mut transaction = db.transaction(isolation);
                    let old_value =
                        count(transaction.get(db.default_keyspace(), b"count").unwrap());
                    let new_value = (old_value + 1).to_be_bytes();
                    transaction.put(db.default_keyspace(), b"count", &new_value).unwrap();
                    committed += u32::from(!commit_conflicts(transaction));
                }
            });
        }
    });
    assert_eq!(count(db.get(b"count").unwrap()), 3 * INCREMENTS_PER_THREAD);
}

#[test]
fn transaction_is_atomic_across_power_cut() {
    // A transaction survives a crash as its durability mode specifies, and never partially.
    let mut total_survived = 0;
    for seed in 0..60 {
        let disk = SimDisk::new(seed);
        let db = open(&disk, &tiny_options()).unwrap();
        let other = db.create_keyspace("other", other_options()).unwrap();
        let mut synced = 0u32;
        for number in 1..=20u32 {
            let mut transaction = db.transaction(Isolation::Serializable);
            let value = number.to_be_bytes();
            let old_value = transaction.get(&other, b"number").unwrap();
            assert_eq!(
                old_value.map_or(0, |v| u32::from_be_bytes(v[..].try_into().unwrap())),
                number - 1
            );
            transaction.put(db.default_keyspace(), b"number", &value).unwrap();
            transaction.put(&other, b"number", &value).unwrap();
            transaction.put(&other, format!("entry{number}").as_bytes(), &[7; 900]).unwrap();
            let is_sync = (u64::from(number) + seed).is_multiple_of(5);
            let durability = if is_sync { Durability::Sync } else { Durability::Buffered };
            transaction.commit(&WriteOptions { durability: Some(durability) }).unwrap();
            if is_sync {
                synced = number;
            }
            db.step().unwrap();
        }
        for image in [
            disk.after_power_cut(seed, LossModel::DropAll),
            disk.after_power_cut(seed + 1, LossModel::Random),
        ] {
            let db = open(&image, &tiny_options()).unwrap();
            let other = db.keyspace("other").unwrap();
            let number = |stored: Option<treering_lsm::PinnedSlice>| {
                stored.map_or(0, |value| u32::from_be_bytes(value[..].try_into().unwrap()))
            };
            let survived = number(other.get(b"number").unwrap());
            assert_eq!(survived, number(db.get(b"number").unwrap()), "seed {seed}");
            assert!(
                survived >= synced,
                "seed {seed}: {survived} transactions survived, but {synced} were synced"
            );
            for entry in 1..=20u32 {
                let stored = other.get(format!("entry{entry}").as_bytes()).unwrap();
                assert_eq!(stored.is_some(), entry <= survived, "seed {seed}");
            }
            total_survived += survived;
        }
    }
    assert!(total_survived > 0);
}
