//! A model-based fuzz target. It interprets the input as database operations, and compares the
//! results with one sorted map per keyspace. Flushes, compactions, process kills and power failures
//! are operations too.
//!
//! ```text
//! input:  seed u8 │ operation ...        operation: code u8 │ its arguments
//! ```
//!
//! Invariants:
//! - Every read matches the model.
//! - After a close or a kill, every acknowledged commit is present.
//! - After a power failure, between calls or during one, the database holds a prefix of the commits
//!   that includes every `Durability::Sync` commit.
//!
//! Memory use is bounded by the configured limit.

use crate::Target;
use crate::input::Input;
use crate::samples::{KEYSPACE_NAMES, open, other_options};
use std::collections::BTreeMap;
use std::ops::Bound;
use treering_lsm::io::sim::{LossModel, SimDisk};
use treering_lsm::{
    Cursor, Db, Durability, Keyspace, ReadOptions, Result, Snapshot, WriteBatch, WriteOptions,
};

pub(crate) const TARGET: Target = Target {
    name: "operations",
    invariant: "any sequence of operations, kills and power failures matches a sorted map",
    run,
    seeds,
};

const OPERATIONS_MAX: usize = 300;
const SNAPSHOTS_MAX: usize = 4;
const KEY_COUNT: u8 = 48;

type Map = BTreeMap<Vec<u8>, Vec<u8>>;
/// The model: one map per keyspace.
type Maps = [Map; 2];
/// One write, as (keyspace index, key or start of range, operation).
type Change = (usize, Vec<u8>, Operation);

#[derive(Clone, Debug)]
enum Operation {
    Put(Vec<u8>),
    Delete,
    /// Deletes the keys up to this exclusive end. An empty end is unbounded.
    DeleteRange(Vec<u8>),
}

fn run(data: &[u8]) {
    let mut input = Input::new(data);
    let mut harness = Harness::new(input.u8().into());
    for _ in 0..OPERATIONS_MAX {
        if input.is_empty() {
            break;
        }
        harness.step(&mut input);
    }
    harness.close_and_reopen();
    harness.kill_and_reopen();
}

/// The database under test and its model.
struct Harness {
    disk: SimDisk,
    db: Option<Db>,
    keyspaces: Vec<Keyspace>,
    /// The contents as of the last open, which must survive a power failure.
    base: Maps,
    /// Commits since `base`, in order. The first `synced_count` of them must survive a power
    /// failure.
    commits: Vec<Vec<Change>>,
    synced_count: usize,
    /// The expected current contents.
    current: Maps,
    snapshots: Vec<(Snapshot, Maps)>,
}

fn apply(maps: &mut Maps, commit: &[Change]) {
    for (keyspace, key, operation) in commit {
        let map = &mut maps[*keyspace];
        match operation {
            Operation::Put(value) => drop(map.insert(key.clone(), value.clone())),
            Operation::Delete => drop(map.remove(key)),
            Operation::DeleteRange(end) => {
                map.retain(|other, _| other < key || !end.is_empty() && other >= end);
            }
        }
    }
}

/// Maps `number` to a key. The keys are a mix of single bytes, shared prefixes and long keys.
fn key(number: u8) -> Vec<u8> {
    let number = number % KEY_COUNT;
    match number % 4 {
        0 => vec![number],
        1 => format!("user{number:04}").into_bytes(),
        2 => format!("user{:04}/name", number / 8).into_bytes(),
        _ => [&[b'k'; 300][..], &[number]].concat(),
    }
}

/// Returns a range delete between two keys. If the keys are equal, the range has no upper bound.
fn range_delete(keyspace_index: usize, a: u8, b: u8) -> Change {
    let (start, end) = (key(a).min(key(b)), key(a).max(key(b)));
    let end = if start == end { Vec::new() } else { end };
    (keyspace_index, start, Operation::DeleteRange(end))
}

fn bounds<'a>(start: &'a [u8], end: &'a [u8]) -> (Bound<&'a [u8]>, Bound<&'a [u8]>) {
    let end = if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end) };
    (Bound::Included(start), end)
}

/// Returns a value of up to 17 KB. Most lengths map to short values.
fn value(length: u8, fill: u8) -> Vec<u8> {
    let length = usize::from(length);
    let length = if length < 200 { length } else { (length - 199) * 300 };
    (0..length).map(|i| fill.wrapping_mul(if i % 7 == 0 { i as u8 } else { 1 })).collect()
}

impl Harness {
    fn new(seed: u64) -> Harness {
        let mut harness = Harness {
            disk: SimDisk::new(seed),
            db: None,
            keyspaces: Vec::new(),
            base: Maps::default(),
            commits: Vec::new(),
            synced_count: 0,
            current: Maps::default(),
            snapshots: Vec::new(),
        };
        harness.reopen();
        harness
    }

    fn step(&mut self, input: &mut Input<'_>) {
        let code = input.u8();
        let result = match code % 32 {
            0..=5 => self.put(input, code),
            7 if code & 64 != 0 => self.delete_range(input, code),
            6 | 7 => self.delete(input, code),
            8..=10 => self.batch(input),
            11 => self.flush(),
            12 => self.db().compact(),
            13..=15 => self.db().step().map(drop),
            16 => self.compact_range(input),
            17..=19 => self.get(input),
            20 => self.multi_get(input),
            21 => self.scan(),
            22..=24 => self.check_cursor(input),
            25 => return self.snapshot(input),
            26 => return self.close_and_reopen(),
            27 => return self.kill_and_reopen(),
            28 => return self.cut_power(input),
            29 => {
                // Schedule a power failure in the middle of a later operation.
                let calls = u64::from(input.u8());
                return self.disk.cut_power_at(self.disk.io_count() + calls);
            }
            30 if code >= 128 => self.set_blob_options(code),
            30 => self.db().verify(),
            _ => self.fill(input),
        };
        match result {
            Ok(()) => {}
            Err(_) if self.disk.power_is_cut() => {
                self.recover_from_power_cut(u64::from(code), code)
            }
            Err(error) => panic!("operation {code} failed: {error}"),
        }
    }

    fn db(&self) -> &Db {
        self.db.as_ref().expect("the database is open between operations")
    }

    fn write_options(code: u8) -> WriteOptions {
        let durability = if code >= 224 { Durability::Sync } else { Durability::Buffered };
        WriteOptions { durability: Some(durability) }
    }

    /// Records a commit before it is attempted, because a commit that fails may still survive.
    fn begin_commit(&mut self, commit: Vec<Change>) {
        self.commits.push(commit);
    }

    /// Applies the last commit to the model, after the database has acknowledged it.
    fn acknowledge_commit(&mut self, options: &WriteOptions) {
        let last = self.commits.last().expect("a commit is in progress");
        apply(&mut self.current, last);
        if options.durability == Some(Durability::Sync) {
            self.synced_count = self.commits.len();
        }
    }

    fn put(&mut self, input: &mut Input<'_>, code: u8) -> Result<()> {
        let options = Harness::write_options(code);
        let number = input.u8();
        let (keyspace_index, key) = (usize::from(number >> 7), key(number));
        let value = value(input.u8(), code);
        self.begin_commit(vec![(keyspace_index, key.clone(), Operation::Put(value.clone()))]);
        self.keyspaces[keyspace_index].put_with(&key, &value, &options)?;
        self.acknowledge_commit(&options);
        Ok(())
    }

    fn delete(&mut self, input: &mut Input<'_>, code: u8) -> Result<()> {
        let options = Harness::write_options(code);
        let number = input.u8();
        let (keyspace_index, key) = (usize::from(number >> 7), key(number));
        self.begin_commit(vec![(keyspace_index, key.clone(), Operation::Delete)]);
        self.keyspaces[keyspace_index].delete_with(&key, &options)?;
        self.acknowledge_commit(&options);
        Ok(())
    }

    fn delete_range(&mut self, input: &mut Input<'_>, code: u8) -> Result<()> {
        let options = Harness::write_options(code);
        let (a, b) = (input.u8(), input.u8());
        let keyspace_index = usize::from(a >> 7);
        let change = range_delete(keyspace_index, a, b);
        let (start, end) = match &change {
            (_, start, Operation::DeleteRange(end)) => (start.clone(), end.clone()),
            other => unreachable!("expected a range delete, got {other:?}"),
        };
        self.begin_commit(vec![change]);
        self.keyspaces[keyspace_index].delete_range_with(bounds(&start, &end), &options)?;
        self.acknowledge_commit(&options);
        Ok(())
    }

    fn batch(&mut self, input: &mut Input<'_>) -> Result<()> {
        let header = input.u8();
        let mut commit = Vec::new();
        for _ in 0..header % 8 {
            let (number, length) = (input.u8(), input.u8());
            let keyspace_index = usize::from(number >> 7);
            commit.push(match length % 4 {
                3 if length >= 224 => range_delete(keyspace_index, number, length),
                3 => (keyspace_index, key(number), Operation::Delete),
                _ => (keyspace_index, key(number), Operation::Put(value(length, number))),
            });
        }
        self.write(commit, &Harness::write_options(header))
    }

    fn write(&mut self, commit: Vec<Change>, options: &WriteOptions) -> Result<()> {
        let mut batch = WriteBatch::new();
        for (keyspace_index, key, operation) in &commit {
            let keyspace = &self.keyspaces[*keyspace_index];
            match operation {
                Operation::Put(value) => batch.put(keyspace, key, value)?,
                Operation::Delete => batch.delete(keyspace, key)?,
                Operation::DeleteRange(end) => batch.delete_range(keyspace, bounds(key, end))?,
            }
        }
        self.begin_commit(commit);
        self.db().write(&batch, options)?;
        self.acknowledge_commit(options);
        Ok(())
    }

    /// Writes every key in one batch, to fill the levels quickly.
    fn fill(&mut self, input: &mut Input<'_>) -> Result<()> {
        let (keyspace_index, length) = (usize::from(input.u8() % 2), input.u8() % 128);
        let change =
            |number: u8| (keyspace_index, key(number), Operation::Put(value(length, number)));
        self.write((0..KEY_COUNT).map(change).collect(), &WriteOptions::default())
    }

    /// Changes the blob options of both keyspaces, which must not change any result.
    fn set_blob_options(&self, code: u8) -> Result<()> {
        let choices = [(None, 0), (Some(16), 0), (Some(16), 8), (Some(100), 1)];
        self.keyspaces.iter().try_for_each(|keyspace| {
            let mut options = keyspace.options()?;
            (options.blob_min_bytes, options.blob_inline_bytes) =
                choices[usize::from(code / 32 % 4)];
            keyspace.set_options(options)
        })
    }

    fn flush(&mut self) -> Result<()> {
        self.db().flush()
    }

    fn compact_range(&mut self, input: &mut Input<'_>) -> Result<()> {
        let (a, b) = (input.u8(), input.u8());
        let keyspace_index = usize::from(a >> 7);
        let (low, high) = (key(a).min(key(b)), key(a).max(key(b)));
        self.keyspaces[keyspace_index].compact_range(Some((&low, &high)))
    }

    /// Picks a keyspace and read options, and returns them with the expected contents. The options
    /// may select a snapshot.
    fn choose_read(&self, number: u8) -> (usize, ReadOptions, &Maps) {
        let keyspace_index = usize::from(number >> 7);
        let mut options = ReadOptions { fill_cache: number & 1 == 0, ..ReadOptions::default() };
        options.read_ahead = number & 2 == 0;
        match self.snapshots.get(usize::from(number >> 2 & 7)) {
            Some((snapshot, maps)) => {
                options.snapshot = Some(snapshot.clone());
                (keyspace_index, options, maps)
            }
            None => (keyspace_index, options, &self.current),
        }
    }

    fn get(&self, input: &mut Input<'_>) -> Result<()> {
        let key = key(input.u8());
        let (keyspace_index, options, maps) = self.choose_read(input.u8());
        let actual = self.keyspaces[keyspace_index].get_with(&key, &options)?;
        assert_eq!(actual.as_deref(), maps[keyspace_index].get(&key).map(Vec::as_slice));
        Ok(())
    }

    fn multi_get(&self, input: &mut Input<'_>) -> Result<()> {
        let (keyspace_index, options, maps) = self.choose_read(input.u8());
        let keys: Vec<_> = (0..input.u8() % 16).map(|_| key(input.u8())).collect();
        let slices: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
        for (key, actual) in
            keys.iter().zip(self.keyspaces[keyspace_index].multi_get(&slices, &options))
        {
            assert_eq!(actual?.as_deref(), maps[keyspace_index].get(key).map(Vec::as_slice));
        }
        Ok(())
    }

    /// Scans both keyspaces in both directions and compares them with the model.
    fn scan(&self) -> Result<()> {
        for (keyspace, map) in self.keyspaces.iter().zip(&self.current) {
            let mut cursor = keyspace.cursor(&ReadOptions::default())?;
            let mut valid = cursor.seek_to_first()?;
            for (key, value) in map {
                assert!(valid && cursor.key() == key && cursor.value() == value);
                valid = cursor.next()?;
            }
            assert!(!valid, "unexpected extra entry: {}", cursor.key().escape_ascii());
            let mut valid = cursor.seek_to_last()?;
            for (key, value) in map.iter().rev() {
                assert!(valid && cursor.key() == key && cursor.value() == value);
                valid = cursor.prev()?;
            }
            assert!(!valid, "unexpected extra entry: {}", cursor.key().escape_ascii());
        }
        Ok(())
    }

    /// Moves a cursor with optional bounds as the input directs, and checks it after each move.
    fn check_cursor(&self, input: &mut Input<'_>) -> Result<()> {
        let (keyspace_index, mut options, maps) = self.choose_read(input.u8());
        let bounds = input.u8();
        if bounds & 1 != 0 {
            options.lower_bound = Some(key(bounds >> 2));
        }
        if bounds & 2 != 0 {
            options.upper_bound = Some(key(bounds.rotate_left(3)));
        }
        let is_in_bounds = |key: &[u8]| {
            options.lower_bound.as_deref().is_none_or(|bound| key >= bound)
                && options.upper_bound.as_deref().is_none_or(|bound| key < bound)
        };
        let entries: Vec<_> =
            maps[keyspace_index].iter().filter(|(key, _)| is_in_bounds(key)).collect();
        let mut cursor = self.keyspaces[keyspace_index].cursor(&options)?;
        // Index in `entries` of the cursor's current entry.
        let mut position: Option<usize> = None;
        for _ in 0..input.u8() % 24 {
            let code = input.u8();
            let probe = key(code >> 2);
            let last = entries.len().checked_sub(1);
            let (is_valid, expected) = match (code % 4, position) {
                (0, Some(position)) => (cursor.next()?, Some(position + 1)),
                (1, Some(position)) => (cursor.prev()?, position.checked_sub(1)),
                (0, None) => (cursor.seek_to_first()?, Some(0)),
                (1, None) => (cursor.seek_to_last()?, last),
                (2, _) => {
                    (cursor.seek(&probe)?, Some(entries.partition_point(|entry| *entry.0 < probe)))
                }
                _ => {
                    let upper_index = entries.partition_point(|entry| *entry.0 <= probe);
                    (cursor.seek_for_prev(&probe)?, upper_index.checked_sub(1))
                }
            };
            position = expected.filter(|&expected| expected < entries.len());
            assert_eq!(is_valid, position.is_some());
            check_position(&cursor, position.map(|position| entries[position]));
        }
        self.check_prefix_scan(keyspace_index, maps, input)
    }

    fn check_prefix_scan(
        &self,
        keyspace_index: usize,
        _maps: &Maps,
        input: &mut Input<'_>,
    ) -> Result<()> {
        let probe = key(input.u8());
        let prefix = &probe[..probe.len().min(5)];
        let from_prefix = (Bound::Included(prefix.to_vec()), Bound::Unbounded);
        let expected = self.current[keyspace_index]
            .range(from_prefix)
            .take_while(|(key, _)| key.starts_with(prefix));
        let actual = self.keyspaces[keyspace_index].prefix(prefix, &ReadOptions::default())?;
        let actual: Result<Vec<_>> = actual.collect();
        let actual = actual?;
        assert!(
            actual
                .iter()
                .map(|(key, value)| (key, &value[..]))
                .eq(expected.map(|(k, v)| (k, &v[..])))
        );
        Ok(())
    }

    fn snapshot(&mut self, input: &mut Input<'_>) {
        let number = usize::from(input.u8());
        if self.snapshots.len() == SNAPSHOTS_MAX || number >= 192 && !self.snapshots.is_empty() {
            self.snapshots.remove(number % self.snapshots.len());
        } else {
            self.snapshots.push((self.db().snapshot(), self.current.clone()));
        }
    }

    /// Drops the snapshots and keyspace handles, which keep the database open, and takes the `Db`.
    fn release_db(&mut self) -> Option<Db> {
        self.snapshots.clear();
        self.keyspaces.clear();
        self.db.take()
    }

    fn close_and_reopen(&mut self) {
        let closed = self.release_db().map_or(Ok(()), Db::close);
        match closed {
            Ok(()) => self.synced_count = self.commits.len(),
            Err(_) if self.disk.power_is_cut() => return self.recover_from_power_cut(1, 0),
            Err(error) => panic!("close failed: {error}"),
        }
        self.reopen();
    }

    fn kill_and_reopen(&mut self) {
        if self.disk.power_is_cut() {
            return self.recover_from_power_cut(2, 0);
        }
        let next_disk = self.disk.after_kill();
        self.release_db();
        self.disk = next_disk;
        // No commit is in doubt here. Only a power failure can fail a commit, and that case is
        // handled by `recover_from_power_cut`.
        self.reopen();
    }

    fn cut_power(&mut self, input: &mut Input<'_>) {
        let (seed, model) = (u64::from(input.u8()), input.u8());
        self.recover_from_power_cut(seed, model);
    }

    /// Reopens the database after a power failure. Checks that it holds a prefix of the commits
    /// that includes all synced ones.
    fn recover_from_power_cut(&mut self, seed: u64, model: u8) {
        let model = LossModel::ALL[usize::from(model) % LossModel::ALL.len()];
        let next_disk = self.disk.after_power_cut(seed, model);
        self.release_db();
        self.disk = next_disk;
        let db = self.open().expect("the database opens after a power failure");
        let actual = contents(&db).expect("the database is readable after a power failure");
        let mut state = self.base.clone();
        let mut surviving_count = None;
        for number in 0..=self.commits.len() {
            if number >= self.synced_count && state == actual {
                surviving_count = Some(number);
            }
            if let Some(commit) = self.commits.get(number) {
                apply(&mut state, commit);
            }
        }
        assert!(
            surviving_count.is_some(),
            "{model:?}: recovered keys {:?} and {:?} match no prefix of {} to {} commits",
            actual[0].keys().map(|key| key.escape_ascii().to_string()).collect::<Vec<_>>(),
            actual[1].keys().map(|key| key.escape_ascii().to_string()).collect::<Vec<_>>(),
            self.synced_count,
            self.commits.len()
        );
        self.current = actual;
        self.attach(db);
    }

    fn open(&self) -> Result<Db> {
        open(&self.disk)
    }

    /// Reopens the database after a close or a kill. A scheduled power failure may interrupt this.
    fn reopen(&mut self) {
        match self.open() {
            Ok(db) => self.attach(db),
            Err(_) if self.disk.power_is_cut() => return self.recover_from_power_cut(3, 1),
            Err(error) => panic!("open failed: {error}"),
        }
        match self.scan() {
            Ok(()) => {}
            Err(_) if self.disk.power_is_cut() => self.recover_from_power_cut(4, 2),
            Err(error) => panic!("scan after open failed: {error}"),
        }
    }

    /// Starts using a newly opened database. Opening flushes the recovered data to tables, so the
    /// current contents become the new durable `base`.
    fn attach(&mut self, db: Db) {
        self.base = self.current.clone();
        self.commits.clear();
        self.synced_count = 0;
        let other = match db.keyspace(KEYSPACE_NAMES[1]) {
            Ok(other) => Ok(other),
            Err(_) => db.create_keyspace(KEYSPACE_NAMES[1], other_options()),
        };
        match other {
            Ok(other) => {
                self.keyspaces = vec![db.default_keyspace().clone(), other];
                self.db = Some(db);
            }
            Err(_) if self.disk.power_is_cut() => {
                drop(db);
                self.recover_from_power_cut(5, 3);
            }
            Err(error) => panic!("creating a keyspace failed: {error}"),
        }
    }
}

fn check_position(cursor: &Cursor, expected: Option<(&Vec<u8>, &Vec<u8>)>) {
    assert_eq!(cursor.valid(), expected.is_some());
    if let Some((key, value)) = expected {
        assert_eq!((cursor.key(), cursor.value()), (&key[..], &value[..]));
    }
}

fn contents(db: &Db) -> Result<Maps> {
    let mut maps = Maps::default();
    for (name, map) in KEYSPACE_NAMES.iter().zip(&mut maps) {
        let Ok(keyspace) = db.keyspace(name) else { continue };
        for entry in keyspace.range(.., &ReadOptions::default())? {
            let (key, value) = entry?;
            map.insert(key, value.to_vec());
        }
    }
    Ok(maps)
}

fn seeds() -> Vec<Vec<u8>> {
    let list = |seed: u8, operations: &[&[u8]]| [&[seed], &operations.concat()[..]].concat();
    let (fill, flush, compact, scan): (&[u8], &[u8], &[u8], &[u8]) =
        (&[31, 0, 90], &[11], &[12], &[21]);
    vec![
        list(1, &[&[0, 5, 30], &[225, 6, 40], &[17, 5, 0], &[6, 5], scan]),
        list(2, &[fill, flush, fill, &[31, 1, 60], flush, compact, scan, &[30]]),
        list(
            3,
            &[
                fill,
                &[25, 0],
                &[6, 9],
                flush,
                &[22, 0, 3, 9, 2, 0, 0, 1, 6, 10, 14, 1, 1, 5],
                &[26],
                scan,
            ],
        ),
        list(
            4,
            &[&[8, 227, 1, 4, 2, 8, 130, 7], &[0, 7, 250], &[28, 9, 3], scan, &[0, 7, 9], &[27]],
        ),
        list(5, &[fill, &[29, 40], flush, fill, compact, &[225, 1, 1], &[26], scan]),
        list(
            6,
            &[
                fill,
                flush,
                &[13],
                &[14],
                &[15],
                &[16, 2, 30],
                &[20, 0, 5, 1, 2, 3, 4, 5],
                &[28, 1, 6],
            ],
        ),
        list(
            7,
            &[&[0, 1, 255], &[0, 2, 254], &[0, 3, 253], &[13], &[13], &[28, 3, 1], &[27], scan],
        ),
        list(
            8,
            &[
                fill,
                &[25, 0],
                flush,
                &[71, 9, 30],
                &[231, 5, 5],
                flush,
                &[1, 9, 3],
                compact,
                &[26],
                scan,
            ],
        ),
        // Blob files: overwrite some values, relocate the others, and change the options.
        list(
            9,
            &[&[190], fill, flush, &[0, 5, 30], compact, &[222], fill, &[29, 30], compact, scan],
        ),
        list(10, &[&[222], fill, &[25, 0], flush, &[158], &[0, 5, 30], compact, scan, &[30]]),
    ]
}
