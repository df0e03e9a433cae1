//! Shared test helpers: a database fixture with a model of its contents, and functions that run
//! `treering-tool`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use treering_lsm::{
    Db, Environment, IoBackend, KeyspaceOptions, Options, ReadOptions, WriteOptions,
};
pub(crate) use treering_random::Random;

/// The expected contents of each keyspace, by name.
pub(crate) type Model = BTreeMap<String, BTreeMap<Vec<u8>, Vec<u8>>>;

/// Number of distinct keys that the tests use.
pub(crate) const KEY_COUNT: u64 = 6000;

pub(crate) fn keyspace_options() -> KeyspaceOptions {
    let mut options = KeyspaceOptions::default();
    options.block_bytes = 1 << 10;
    options.table_bytes = 16 << 10;
    options.level_base_bytes = 16 << 10;
    options.level_fanout = 2;
    options.level0_tables = 2;
    options
}

/// Returns options with limits so small that a few thousand writes fill several levels.
pub(crate) fn options() -> Options {
    let mut options = Options::default();
    options.memory_limit = 4 << 20;
    options.write_buffer_bytes = Some(16 << 10);
    options.default_keyspace = keyspace_options();
    options
}

/// A database in a temporary directory, and a model of its contents.
pub(crate) struct Fixture {
    pub(crate) directory: tempfile::TempDir,
    pub(crate) model: Model,
    pub(crate) random: Random,
}

impl Fixture {
    pub(crate) fn new(seed: u64) -> Fixture {
        println!("seed {seed}");
        let model = Model::from([("default".to_owned(), BTreeMap::new())]);
        Fixture { directory: tempfile::tempdir().unwrap(), model, random: Random::new(seed) }
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.directory.path().join("db")
    }

    pub(crate) fn open(&self) -> Db {
        Db::open(self.path(), options()).unwrap()
    }

    /// Applies `count` random puts and deletes to the database and the model. They are spread over
    /// the model's keyspaces and over `key_count` distinct keys.
    pub(crate) fn write(&mut self, db: &Db, count: u64, key_count: u64) {
        let names: Vec<String> = self.model.keys().cloned().collect();
        for number in 0..count {
            let name = &names[self.random.below(names.len() as u64) as usize];
            let keyspace = match db.keyspace(name) {
                Ok(keyspace) => keyspace,
                Err(_) => db.create_keyspace(name, keyspace_options()).unwrap(),
            };
            let key = format!("key{:06}", self.random.below(key_count)).into_bytes();
            let map = self.model.get_mut(name).unwrap();
            if self.random.below(4) == 0 {
                keyspace.delete_with(&key, &WriteOptions::default()).unwrap();
                map.remove(&key);
            } else {
                let value = format!("{number} {:x}", self.random.below(u64::MAX)).repeat(3);
                keyspace.put(&key, value.as_bytes()).unwrap();
                map.insert(key, value.into_bytes());
            }
        }
    }

    /// Creates a closed database with several levels, overwrites, deletes and unflushed WAL
    /// records.
    pub(crate) fn with_data(seed: u64) -> Fixture {
        let mut fixture = Fixture::new(seed);
        fixture.model.insert("other".to_owned(), BTreeMap::new());
        // With background threads, the levels would depend on the load of the machine.
        let environment = Environment::manual(Environment::system(IoBackend::Auto).unwrap().disk);
        let db = Db::open_in(environment, fixture.path(), options()).unwrap();
        for _ in 0..16 {
            fixture.write(&db, 1000, KEY_COUNT);
            while db.step().unwrap() {}
        }
        fixture.write(&db, 300, KEY_COUNT);
        db.close().unwrap();
        fixture
    }

    /// Returns the contents of the database, after checking that scans and point lookups agree.
    pub(crate) fn contents(&self) -> Model {
        let db = self.open();
        let mut model = Model::new();
        for name in db.keyspace_names() {
            let keyspace = db.keyspace(&name).unwrap();
            let entries = keyspace.range(.., &ReadOptions::default()).unwrap();
            let map: BTreeMap<Vec<u8>, Vec<u8>> = entries
                .map(|entry| entry.map(|(key, value)| (key.to_vec(), value.to_vec())).unwrap())
                .collect();
            for number in 0..KEY_COUNT {
                let key = format!("key{number:06}").into_bytes();
                let value_from_get = keyspace.get(&key).unwrap();
                assert_eq!(
                    value_from_get.as_deref(),
                    map.get(&key).map(|value| &value[..]),
                    "{name} {number}"
                );
            }
            model.insert(name, map);
        }
        db.close().unwrap();
        model
    }

    /// Returns the sorted paths of the database files whose names match `predicate`.
    pub(crate) fn files(&self, predicate: impl Fn(&str) -> bool) -> Vec<PathBuf> {
        files(&self.path(), predicate)
    }
}

pub(crate) fn files(directory: &Path, predicate: impl Fn(&str) -> bool) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap());
    let mut paths: Vec<PathBuf> = entries
        .filter(|entry| predicate(&entry.file_name().to_string_lossy()))
        .map(|entry| entry.path())
        .collect();
    paths.sort();
    paths
}

pub(crate) fn flip_bit(path: &Path, offset: u64) {
    let mut bytes = fs::read(path).unwrap();
    let offset = offset as usize % bytes.len();
    bytes[offset] ^= 0x10;
    fs::write(path, bytes).unwrap();
}

pub(crate) fn tool(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_treering-tool")).args(arguments).output().unwrap()
}

/// Runs the tool, asserts that it exits with `code`, and returns its stdout.
pub(crate) fn run(code: i32, arguments: &[&str]) -> String {
    let output = tool(arguments);
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {stderr}\n{stdout}");
    stdout
}

/// Runs the tool, asserts that it exits with code 2, and returns its stderr.
pub(crate) fn run_failing(arguments: &[&str]) -> String {
    let output = tool(arguments);
    assert_eq!(output.status.code(), Some(2), "{arguments:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Returns true for the name of a manifest or of its mirror.
pub(crate) fn is_manifest(name: &str) -> bool {
    name.starts_with("MANIFEST-") || name.starts_with("MIRROR-")
}
