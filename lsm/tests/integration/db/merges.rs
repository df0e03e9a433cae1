//! Tests merge operators against a model, across flushes, compactions, snapshots, range deletes,
//! crashes and reopens.

use crate::common::{Random, open, tiny_options};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use treering_lsm::io::sim::{LossModel, SimDisk};
use treering_lsm::{
    Append, Counter, Db, Durability, Environment, Error, Keyspace, KeyspaceOptions, MergeOperator,
    Options, ReadOptions, SetUnion, Snapshot, WriteBatch, WriteOptions,
};

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

/// A merge operator that joins operands with commas. It has no partial merge, and can be set to
/// fail or panic.
#[derive(Debug, Default)]
struct ListOperator {
    fails: AtomicBool,
    panics: AtomicBool,
}

impl MergeOperator for ListOperator {
    fn name(&self) -> &str {
        "listing"
    }

    fn merge(
        &self,
        _: &[u8],
        existing: Option<&[u8]>,
        operands: &[&[u8]],
    ) -> Result<Vec<u8>, String> {
        assert!(!self.panics.load(Ordering::Relaxed), "injected panic");
        if self.fails.load(Ordering::Relaxed) {
            return Err("injected failure".into());
        }
        let parts: Vec<&[u8]> = existing.into_iter().chain(operands.iter().copied()).collect();
        Ok(parts.join(&b','))
    }
}

fn keyspace_options(name: &str) -> KeyspaceOptions {
    let mut options = tiny_options().default_keyspace;
    options.merge_operator = Some(name.to_owned());
    options
}

fn options(list_operator: &Arc<ListOperator>) -> Options {
    let mut options = tiny_options();
    options.default_keyspace = keyspace_options("listing");
    options.merge_operators = vec![list_operator.clone()];
    options
}

/// Applies a merge to the model. `keyspace_index` selects the operator: 0 is `ListOperator`, 1 is
/// `Counter`, 2 is `Append` and 3 is `SetUnion`.
fn apply_merge(model: &mut Map, keyspace_index: usize, key: Vec<u8>, operand: &[u8]) {
    let old = model.get(&key).map(Vec::as_slice);
    let new = match keyspace_index {
        0 => old.map_or(operand.to_vec(), |old| [old, b",", operand].concat()),
        1 => {
            let sum = old.map_or(0, |old| Counter::value(old).unwrap());
            Counter::add(sum.wrapping_add(Counter::value(operand).unwrap())).to_vec()
        }
        2 => [old.unwrap_or_default(), operand].concat(),
        _ => {
            let elements =
                SetUnion::elements(old.unwrap_or_default()).chain(SetUnion::elements(operand));
            SetUnion::encode(elements)
        }
    };
    model.insert(key, new);
}

fn operand(random: &mut Random, keyspace_index: usize) -> Vec<u8> {
    match keyspace_index {
        1 => Counter::add(random.below(1000) as i64 - 500).to_vec(),
        3 => SetUnion::encode([&[random.below(5) as u8][..], &[random.below(9) as u8, 1]]),
        _ => vec![b'a' + random.below(26) as u8; random.below(6) as usize],
    }
}

fn contents(keyspace: &Keyspace, options: &ReadOptions) -> Map {
    let range = keyspace.range(.., options).unwrap();
    range.map(|entry| entry.unwrap()).map(|(key, value)| (key, value.to_vec())).collect()
}

fn assert_matches_model(
    keyspace: &Keyspace,
    model: &Map,
    snapshot: Option<&Snapshot>,
    context: &str,
) {
    let options = ReadOptions { snapshot: snapshot.cloned(), ..ReadOptions::default() };
    assert_eq!(&contents(keyspace, &options), model, "{context}: forward");
    let backward = keyspace.range(.., &options).unwrap().rev().map(|entry| entry.unwrap());
    let backward: Vec<_> = backward.map(|(key, value)| (key, value.to_vec())).collect();
    assert!(backward.iter().map(|(k, v)| (k, v)).eq(model.iter().rev()), "{context}: backward");
    let keys: Vec<Vec<u8>> = (0..40).map(|n| format!("key{n:02}").into_bytes()).collect();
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
    // Change direction on and next to merged entries.
    let mut cursor = keyspace.cursor(&options).unwrap();
    for key in &slices {
        if cursor.seek(key).unwrap() {
            let current = cursor.key().to_vec();
            assert_eq!(cursor.value(), &model[&current][..], "{context}: seek");
            let expected = model.range(..current.clone()).next_back();
            assert_eq!(cursor.prev().unwrap(), expected.is_some(), "{context}: prev");
            if let Some((key, value)) = expected {
                assert_eq!(
                    (cursor.key(), cursor.value()),
                    (&key[..], &value[..]),
                    "{context}: prev"
                );
                assert!(cursor.next().unwrap(), "{context}: next");
                assert_eq!(
                    (cursor.key(), cursor.value()),
                    (&current[..], &model[&current][..]),
                    "{context}: next"
                );
            }
        }
    }
}

const KEYSPACE_NAMES: [&str; 4] = ["default", "counters", "texts", "sets"];

fn create_keyspaces(db: &Db) {
    for (name, operator) in KEYSPACE_NAMES.iter().zip([
        None,
        Some(Counter::NAME),
        Some(Append::NAME),
        Some(SetUnion::NAME),
    ]) {
        if let Some(operator) = operator {
            db.create_keyspace(name, keyspace_options(operator)).unwrap();
        }
    }
}

#[test]
#[ignore = "ci"]
fn merges_match_model() {
    let mut keys_dropped = 0;
    for seed in 0..16u64 {
        let (disk, mut random) = (SimDisk::new(seed), Random::new(seed));
        let list_operator = Arc::new(ListOperator::default());
        let options = options(&list_operator);
        let mut db = open(&disk, &options).unwrap();
        create_keyspaces(&db);
        let mut models: [Map; 4] = Default::default();
        let mut snapshots: Vec<(Snapshot, [Map; 4])> = Vec::new();
        let key_count = 1 + random.below(40);
        for step in 0..1800 {
            let keyspace_index = random.below(4) as usize;
            let keyspace = db.keyspace(KEYSPACE_NAMES[keyspace_index]).unwrap();
            let key = format!("key{:02}", random.below(key_count)).into_bytes();
            let context = format!("seed {seed} step {step}");
            match random.below(100) {
                0..55 => {
                    let operand = operand(&mut random, keyspace_index);
                    keyspace.merge(&key, &operand).unwrap();
                    apply_merge(&mut models[keyspace_index], keyspace_index, key, &operand);
                }
                55..60 => {
                    let value = operand(&mut random, keyspace_index);
                    keyspace.put(&key, &value).unwrap();
                    models[keyspace_index].insert(key, value);
                }
                60..65 => {
                    keyspace.delete(&key).unwrap();
                    models[keyspace_index].remove(&key);
                }
                65..70 => {
                    let to = format!("key{:02}", random.below(key_count + 1)).into_bytes();
                    let (from, to) = (key.clone().min(to.clone()), key.max(to));
                    keyspace.delete_range(&from[..]..&to[..]).unwrap();
                    models[keyspace_index].retain(|key, _| *key < from || *key >= to);
                }
                70..74 => {
                    let mut batch = WriteBatch::new();
                    for _ in 0..random.below(6) {
                        let operand = operand(&mut random, keyspace_index);
                        batch.merge(&keyspace, &key, &operand).unwrap();
                        apply_merge(
                            &mut models[keyspace_index],
                            keyspace_index,
                            key.clone(),
                            &operand,
                        );
                        if random.one_in(6) {
                            batch.delete(&keyspace, &key).unwrap();
                            models[keyspace_index].remove(&key);
                        }
                    }
                    db.write(&batch, &WriteOptions::default()).unwrap();
                }
                74..77 => db.flush().unwrap(),
                77 if random.one_in(3) => db.compact().unwrap(),
                78..86 => drop(db.step().unwrap()),
                86 if snapshots.len() < 4 => snapshots.push((db.snapshot(), models.clone())),
                87 if !snapshots.is_empty() => {
                    let index = random.below(snapshots.len() as u64) as usize;
                    snapshots.remove(index);
                }
                88 if random.one_in(3) => {
                    snapshots.clear();
                    drop(keyspace);
                    let closes_cleanly = random.one_in(2);
                    if closes_cleanly {
                        db.close().unwrap()
                    } else {
                        drop(db)
                    }
                    db = open(&disk, &options).unwrap();
                }
                89..92 => assert_matches_model(&keyspace, &models[keyspace_index], None, &context),
                92 => {
                    for (snapshot, models) in &snapshots {
                        assert_matches_model(
                            &keyspace,
                            &models[keyspace_index],
                            Some(snapshot),
                            &context,
                        );
                    }
                }
                // Flushes and compactions must keep the operands that the operator fails to merge.
                93 => {
                    list_operator.fails.store(true, Ordering::Relaxed);
                    db.flush().unwrap();
                    db.compact().unwrap();
                    list_operator.fails.store(false, Ordering::Relaxed);
                }
                _ => {}
            }
        }
        snapshots.clear();
        for (number, name) in KEYSPACE_NAMES.iter().enumerate() {
            assert_matches_model(&db.keyspace(name).unwrap(), &models[number], None, "at the end");
        }
        db.compact().unwrap();
        db.verify().unwrap();
        for (number, name) in KEYSPACE_NAMES.iter().enumerate() {
            assert_matches_model(&db.keyspace(name).unwrap(), &models[number], None, "compacted");
        }
        keys_dropped +=
            db.stats().keyspaces[1].levels.iter().map(|level| level.keys_dropped).sum::<u64>();
    }
    assert!(keys_dropped > 1000, "{keys_dropped}");
}

#[test]
#[ignore = "ci"]
fn operands_survive_crashes_per_durability_mode() {
    for seed in 0..30 {
        let (disk, mut random) = (SimDisk::new(seed), Random::new(seed));
        let mut options = tiny_options();
        options.default_keyspace = keyspace_options(Counter::NAME);
        let db = open(&disk, &options).unwrap();
        let (mut sum, mut synced) = (0i64, 0i64);
        for number in 1..400i64 {
            let sync = random.one_in(7);
            let durability = Some(if sync { Durability::Sync } else { Durability::Buffered });
            db.default_keyspace()
                .merge_with(b"sum", &Counter::add(1), &WriteOptions { durability })
                .unwrap();
            db.put(format!("k{}", random.below(200)).as_bytes(), &[0; 100]).unwrap();
            sum += 1;
            if sync {
                synced = sum;
            }
            match random.below(14) {
                0 => db.flush().unwrap(),
                1..3 => drop(db.step().unwrap()),
                _ => {}
            }
            if random.one_in(40) {
                for model in [LossModel::DropAll, LossModel::Random, LossModel::KeepPrefix] {
                    let image = disk.after_power_cut(seed * 1000 + number as u64, model);
                    let copy = open(&image, &options).unwrap();
                    let recovered =
                        copy.get(b"sum").unwrap().map_or(0, |v| Counter::value(&v).unwrap());
                    assert!(
                        (synced..=sum).contains(&recovered),
                        "seed {seed}: recovered {recovered}, expected {synced} to {sum}"
                    );
                }
                let copy = open(&disk.after_kill(), &options).unwrap();
                let recovered = copy.get(b"sum").unwrap().unwrap();
                assert_eq!(Counter::value(&recovered), Some(sum), "seed {seed}: after a kill");
            }
        }
    }
}

#[test]
fn flush_and_compaction_combine_operands() {
    let disk = SimDisk::new(1);
    let mut options = tiny_options();
    options.default_keyspace = keyspace_options(Counter::NAME);
    let db = open(&disk, &options).unwrap();
    db.put(b"a", &Counter::add(7)).unwrap();
    db.compact().unwrap();
    for _ in 0..1000 {
        db.merge(b"a", &Counter::add(1)).unwrap();
        db.merge(b"b", &Counter::add(2)).unwrap();
    }
    db.flush().unwrap();
    let entries = |db: &Db| {
        let estimate = db.default_keyspace().estimate(..).unwrap();
        estimate.entries
    };
    assert!(entries(&db) <= 3 + 2 * db.stats().flush_count, "{} entries", entries(&db));
    assert_eq!(Counter::value(&db.get(b"a").unwrap().unwrap()), Some(1007));
    db.compact().unwrap();
    assert_eq!(entries(&db), 2);
    assert_eq!(Counter::value(&db.get(b"a").unwrap().unwrap()), Some(1007));
    assert_eq!(Counter::value(&db.get(b"b").unwrap().unwrap()), Some(2000));
}

#[test]
fn operator_failure_is_returned_to_readers_and_loses_no_data() {
    let disk = SimDisk::new(1);
    let list_operator = Arc::new(ListOperator::default());
    let db = open(&disk, &options(&list_operator)).unwrap();
    db.put(b"k", b"a").unwrap();
    db.flush().unwrap();
    db.merge(b"k", b"b").unwrap();
    db.merge(b"k", b"c").unwrap();
    for failure_flag in [&list_operator.fails, &list_operator.panics] {
        failure_flag.store(true, Ordering::Relaxed);
        assert!(matches!(db.get(b"k"), Err(Error::Merge { .. })));
        let actual = db.default_keyspace().multi_get(&[b"k"], &ReadOptions::default());
        assert!(matches!(actual[0], Err(Error::Merge { .. })));
        let mut cursor = db.default_keyspace().cursor(&ReadOptions::default()).unwrap();
        assert!(matches!(cursor.seek_to_first(), Err(Error::Merge { .. })));
        assert!(!cursor.valid());
        assert!(matches!(cursor.seek_to_last(), Err(Error::Merge { .. })));
        db.compact().unwrap();
        failure_flag.store(false, Ordering::Relaxed);
        assert_eq!(db.get(b"k").unwrap().as_deref(), Some(&b"a,b,c"[..]));
    }
}

#[test]
fn operators_must_be_registered() {
    let disk = SimDisk::new(1);
    // With an unregistered operator, the open fails and creates no database.
    let mut unregistered_options = tiny_options();
    unregistered_options.default_keyspace = keyspace_options("listing");
    assert!(matches!(
        open(&disk, &unregistered_options),
        Err(Error::InvalidOption { option: "merge_operators", .. })
    ));
    let mut must_exist = tiny_options();
    must_exist.create_if_missing = false;
    assert!(matches!(open(&disk, &must_exist), Err(Error::NotADatabase { .. })));
    let list_operator = Arc::new(ListOperator::default());
    let db = open(&disk, &options(&list_operator)).unwrap();
    assert!(db.create_keyspace("x", keyspace_options("nobody's")).is_err());
    assert!(db.keyspace("x").is_err());
    let plain = db.create_keyspace("plain", KeyspaceOptions::default()).unwrap();
    match plain.merge(b"k", b"v") {
        Err(Error::InvalidOption { option: "merge_operator", detail }) => {
            assert!(detail.contains("\"plain\""))
        }
        other => panic!("{other:?}"),
    }
    assert!(WriteBatch::new().merge(&plain, b"k", b"v").is_err());
    db.merge(b"k", b"v").unwrap();
    drop((db, plain));
    // Reopening without the required operator fails and leaves the database unchanged.
    let result = Db::open_in(Environment::manual(Arc::new(disk.clone())), "/db", tiny_options());
    assert!(result.unwrap_err().to_string().contains("\"listing\""));
    let db = open(&disk, &options(&list_operator)).unwrap();
    assert_eq!(db.get(b"k").unwrap().as_deref(), Some(&b"v"[..]));
}
