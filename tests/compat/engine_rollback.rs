//! The application of `engine_rollback.py`. It compiles against release 0.3.0, and with
//! `--cfg current` against the current engine.
//!
//! `ROOT/db` is written in numbered rounds. Each saves its expected contents at 2 points:
//!
//! | Contents | Copies that have them |
//! | --- | --- |
//! | `flushed-N.txt` | `checkpoint-N`, `export-N` and backup 2N - 1 |
//! | `killed-N.txt` | `db`, whose last writes are only in the WAL, and backup 2N |

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use treering_lsm::{
    BackupEngine, Change, CompactionFilter, Compression, Counter, Db, Durability, Error,
    FilterDecision, FilterEntry, FilterPolicy, Isolation, Keyspace, KeyspaceOptions, Options,
    SstFileWriter, WriteBatch, WriteOptions,
};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;
/// Escaped values by "keyspace/key". Each keyspace also has an entry with an empty key.
type Contents = BTreeMap<String, String>;

#[derive(Debug)]
struct RemoveFiltered;

impl CompactionFilter for RemoveFiltered {
    fn filter(&self, entry: &FilterEntry<'_>) -> FilterDecision {
        if entry.value == b"filtered" { FilterDecision::Remove } else { FilterDecision::Keep }
    }
}

/// Large batches and bulk loads bypass the WAL only without a change log, so both cases are run.
fn has_change_log() -> bool {
    std::env::var_os("CHANGE_LOG").is_some_and(|value| value == "on")
}

fn options() -> Options {
    let mut options = Options::default();
    options.memory_limit = 32 << 20;
    options.write_buffer_bytes = Some(128 << 10);
    options.change_log_bytes = if has_change_log() { 64 << 20 } else { 0 };
    options.compaction_filters.push(("default".to_owned(), Arc::new(RemoveFiltered)));
    options.default_keyspace.table_bytes = 32 << 10;
    options
}

fn contents(db: &Db) -> Result<Contents> {
    let mut contents = Contents::new();
    for name in db.keyspace_names() {
        let keyspace = db.keyspace(&name)?;
        contents.insert(format!("{name}/"), String::new());
        for entry in keyspace.range(.., &Default::default())? {
            let (key, value) = entry?;
            assert_eq!(keyspace.get(&key)?.as_deref(), Some(&value[..]));
            let key = format!("{name}/{}", key.escape_ascii());
            contents.insert(key, value.escape_ascii().to_string());
        }
    }
    Ok(contents)
}

fn load(root: &Path, point: &str, round: u64) -> Result<Contents> {
    let text = std::fs::read_to_string(root.join(format!("{point}-{round}.txt")))?;
    let entries = text.lines().filter_map(|line| line.split_once('\t'));
    Ok(entries.map(|(key, value)| (key.to_owned(), value.to_owned())).collect())
}

fn check(db: &Db, expected: &Contents) -> Result {
    let found = contents(db)?;
    let mut keys = expected.keys().chain(found.keys());
    if let Some(key) = keys.find(|key| found.get(*key) != expected.get(*key)) {
        let (found, expected) = (found.get(key), expected.get(key));
        return Err(format!("{db:?} has {found:?} at {key}, expected {expected:?}").into());
    }
    Ok(db.verify()?)
}

/// Checks that the change feed has the first and the last write of every round, in order.
fn check_change_feed(db: &Db, rounds: u64) -> Result {
    let (mut feed, mut found) = (db.changes(0)?, Vec::new());
    while let Some(commit) = feed.next()? {
        for change in commit.changes() {
            if let Change::Put { key: b"progress", value, .. } = change? {
                found.push(String::from_utf8(value.to_vec())?);
            }
        }
    }
    let expected = (1..=rounds).flat_map(|it| [format!("began {it}"), format!("ended {it}")]);
    assert_eq!(found, expected.collect::<Vec<_>>());
    Ok(())
}

/// Returns 1,000 bytes that compress only with a dictionary of other such values.
fn document(id: &str) -> Vec<u8> {
    let states =
        std::iter::successors(Some(1u64), |it| Some(it.wrapping_mul(48_271) % 0x7fff_ffff));
    id.bytes().chain(states.map(|it| it as u8)).take(1000).collect()
}

/// One round of writes, and the contents that it should produce.
struct Round {
    root: PathBuf,
    number: u64,
    db: Db,
    expected: Contents,
}

impl Round {
    fn keyspace(&mut self, name: &str, set: impl Fn(&mut KeyspaceOptions)) -> Result<Keyspace> {
        let mut options = options().default_keyspace;
        set(&mut options);
        self.expected.insert(format!("{name}/"), String::new());
        Ok(self.db.open_or_create_keyspace(name, options)?)
    }

    fn expect(&mut self, keyspace: &Keyspace, key: &str, value: &[u8]) {
        let key = format!("{}/{key}", keyspace.name());
        self.expected.insert(key, value.escape_ascii().to_string());
    }

    fn put(&mut self, keyspace: &Keyspace, key: &str, value: &[u8]) -> Result {
        self.expect(keyspace, key, value);
        Ok(keyspace.put(key.as_bytes(), value)?)
    }

    fn delete_range(&mut self, keyspace: &Keyspace, start: &str, end: &str) -> Result {
        let name = keyspace.name();
        let range = format!("{name}/{start}")..format!("{name}/{end}");
        self.expected.retain(|key, _| !range.contains(key));
        Ok(keyspace.delete_range(start.as_bytes()..end.as_bytes())?)
    }

    fn save(&self, point: &str) -> Result {
        check(&self.db, &self.expected)?;
        let lines = self.expected.iter().map(|(key, value)| format!("{key}\t{value}\n"));
        let path = self.root.join(format!("{point}-{}.txt", self.number));
        Ok(std::fs::write(path, lines.collect::<String>())?)
    }

    /// Writes every kind of WAL operation. `pass` is 1 or 2.
    fn write_operations(&mut self, pass: u64) -> Result {
        let (default, step) = (self.keyspace("default", |_| {})?, self.number * 2 + pass - 2);
        for index in 0..200 {
            let key = format!("key{:04}", step * 100 + index);
            self.put(&default, &key, format!("step {step}").as_bytes())?;
        }
        self.delete_range(&default, &format!("key{step:02}10"), &format!("key{step:02}20"))?;
        default.delete(format!("key{step:02}30").as_bytes())?;
        self.expected.remove(&format!("default/key{step:02}30"));

        let counters =
            self.keyspace("counters", |it| it.merge_operator = Some(Counter::NAME.to_owned()))?;
        let mut transaction = self.db.transaction(Isolation::Serializable);
        transaction.get_for_update(&default, b"transaction")?;
        transaction.put(&default, b"transaction", &step.to_le_bytes())?;
        transaction.merge(&counters, b"steps", &Counter::add(1))?;
        transaction.commit(&WriteOptions::sync())?;
        self.expect(&default, "transaction", &step.to_le_bytes());
        self.expect(&counters, "steps", &step.to_le_bytes());

        let lasting = self.keyspace("lasting", |it| it.ttl = Some(Duration::from_secs(86_400)))?;
        self.put(&lasting, &format!("step{step}"), &document("lasting"))
    }

    fn write_blob_files(&mut self) -> Result {
        for (name, compression) in [("lz4", Compression::Lz4), ("zstd", Compression::Zstd)] {
            let keyspace = self.keyspace(name, |it| {
                it.compression = [compression; 7];
                (it.blob_min_bytes, it.blob_inline_bytes) = (Some(100), 8);
                (it.filter, it.prefix_bytes) = (FilterPolicy::Standard { bits: 10 }, Some(4));
            })?;
            let snapshot = self.db.snapshot();
            for index in self.number * 50..self.number * 50 + 100 {
                let value = document(&format!("{} {index}", self.number));
                self.put(&keyspace, &format!("document{index:04}"), &value)?;
            }
            keyspace.compact_range(None)?;
            drop(snapshot);
            let stats = self.db.stats().keyspaces.into_iter().find(|it| it.name == name);
            let bytes = stats.map_or(0, |it| it.blob_file_bytes);
            assert!((1..self.number * 40_000).contains(&bytes), "no dictionary: {bytes} bytes");
        }
        Ok(())
    }

    /// Writes tables that bypass the WAL.
    fn write_in_bulk(&mut self) -> Result {
        let (bulk, number) = (self.keyspace("bulk", |_| {})?, self.number);
        let path = self.root.join(format!("external-{number}.sst"));
        let mut writer = SstFileWriter::create(&path, &bulk.options()?)?;
        let mut batch = WriteBatch::new();
        for index in 0..200 {
            let keys = ["ingested", "batch"].map(|kind| format!("{kind}{number}-{index:03}"));
            let value = document(&keys[0]);
            writer.put(keys[0].as_bytes(), &value)?;
            batch.put(&bulk, keys[1].as_bytes(), &value)?;
            keys.iter().for_each(|key| self.expect(&bulk, key, &value));
        }
        bulk.ingest(&[writer.finish()?.path], &Default::default())?;
        self.db.write(&batch, &Default::default())?;

        self.db.wait_for_compactions()?;
        // A load needs a level that is free at its key, so this key is above all others.
        let key = format!("z-loaded{number}");
        if !has_change_log() {
            assert!(bulk.bulk_load(&[(key.as_bytes(), b"loaded")], &WriteBatch::new(), || Ok(()))?);
            self.expect(&bulk, &key, b"loaded");
        }
        let unlogged = WriteOptions { durability: Some(Durability::None) };
        bulk.put_with(b"unlogged", &number.to_le_bytes(), &unlogged)?;
        self.expect(&bulk, "unlogged", &number.to_le_bytes());
        Ok(self.db.flush()?)
    }

    /// Writes the remaining kinds of manifest edits.
    fn administer(&mut self) -> Result {
        let expiring = self.keyspace("expiring", |it| it.ttl = Some(Duration::from_secs(1)))?;
        expiring.put(b"key", b"value")?;
        self.db.put(b"key", b"filtered")?;
        self.db.flush()?;
        let started_at = Instant::now();
        while expiring.get(b"key")?.is_some() {
            assert!(started_at.elapsed() < Duration::from_secs(60), "the entry does not expire");
            std::thread::sleep(Duration::from_millis(20));
        }
        self.db.compact()?;

        self.db.create_keyspace("dropped", Default::default())?.put(b"key", b"value")?;
        self.db.drop_keyspace("dropped")?;
        let default = self.db.default_keyspace();
        let mut options = default.options()?;
        options.block_bytes = 1024 * self.number as u32;
        default.set_options(options)?;
        // An edit of more than 1 MiB makes the engine rewrite its manifest.
        default.set_guard_keys((0..1100).map(|index| format!("z{index:01000}")))?;
        default.set_guard_keys(["key0250"])?;
        assert_eq!(self.db.high_water_mark()?, self.number - 1);
        Ok(self.db.raise_high_water_mark(self.number)?)
    }
}

/// Checks the earlier rounds, writes round `number`, and exits without closing the database.
fn write(root: &Path, number: u64) -> Result {
    #[allow(unused_mut, reason = "release 0.3.0 lacks the option")]
    let mut open_options = options();
    #[cfg(current)]
    if number == 1 {
        open_options.format_version = Some(treering_lsm::FormatVersion::V3);
    }
    let db = Db::open(root.join("db"), open_options)?;
    let mut round = Round { root: root.to_owned(), number, db, expected: Contents::new() };
    if number > 1 {
        round.expected = load(root, "killed", number - 1)?;
        check(&round.db, &round.expected)?;
    }
    let default = round.keyspace("default", |_| {})?;
    round.put(&default, "progress", format!("began {number}").as_bytes())?;
    round.write_blob_files()?;
    round.administer()?;
    round.write_operations(1)?;
    round.write_in_bulk()?;

    round.save("flushed")?;
    let mut backups = BackupEngine::open(root.join("backups"))?;
    backups.create(&round.db)?;
    round.db.checkpoint(root.join(format!("checkpoint-{number}")))?;
    let export = root.join(format!("export-{number}"));
    round.db.keyspace("zstd")?.export(.., export, &Default::default())?;

    round.write_operations(2)?;
    round.put(&default, "progress", format!("ended {number}").as_bytes())?;
    round.save("killed")?;
    // The backup of a secondary writes tables of its own.
    backups.create(&Db::open_secondary(root.join("db"), options())?)?;
    if has_change_log() {
        check_change_feed(&round.db, number)?;
    }
    std::process::exit(0)
}

/// Checks the checkpoint, the backups and the exported files of a round. Writes only to `scratch`,
/// and to the checkpoint.
fn check_copies(root: &Path, round: u64, scratch: &Path) -> Result {
    let flushed = load(root, "flushed", round)?;
    check(&Db::open(root.join(format!("checkpoint-{round}")), options())?, &flushed)?;
    let backups = BackupEngine::open(root.join("backups"))?;
    for (id, point) in [(2 * round - 1, "flushed"), (2 * round, "killed")] {
        backups.verify(id)?;
        backups.restore(id, scratch.join(point))?;
        check(&Db::open(scratch.join(point), options())?, &load(root, point, round)?)?;
    }
    let db = Db::open(scratch.join("ingested"), options())?;
    let files = std::fs::read_dir(root.join(format!("export-{round}")))?;
    let files = files.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    db.create_keyspace("zstd", Default::default())?.ingest(&files, &Default::default())?;
    let is_exported = |key: &String| key.starts_with("zstd/") || key == "default/";
    check(&db, &flushed.into_iter().filter(|(key, _)| is_exported(key)).collect())
}

/// Checks that every way to open the database and the copies of a round returns `NewerFormat`.
fn check_refused(root: &Path, round: u64, scratch: &Path) -> Result {
    let (path, backups) = (root.join("db"), BackupEngine::open(root.join("backups"))?);
    for result in [
        Db::open(&path, options()).map(drop),
        Db::open_read_only(&path, options()).map(drop),
        Db::open_secondary(&path, options()).map(drop),
        Db::open(root.join(format!("checkpoint-{round}")), options()).map(drop),
        backups.restore(2 * round - 1, scratch),
        backups.restore(2 * round, scratch),
    ] {
        assert!(matches!(result, Err(Error::NewerFormat { supported: 3, .. })), "{result:?}");
    }
    Ok(())
}

fn main() -> Result {
    #[cfg(current)]
    assert!(treering_lsm::base::planted::wake(std::env::var("TREERING_PLANTED").ok().as_deref()));
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [command, root, round, path] = &arguments[..] else {
        return Err("usage: engine_rollback COMMAND ROOT ROUND PATH".into());
    };
    let (root, round, path) = (Path::new(root), round.parse()?, Path::new(path));
    match command.as_str() {
        "write" => write(root, round),
        "check" => check(&Db::open(path, options())?, &load(root, "killed", round)?),
        "check-copies" => check_copies(root, round, path),
        "check-refused" => check_refused(root, round, path),
        #[cfg(current)]
        "raise" => {
            let db = Db::open(path, options())?;
            assert_eq!(db.format_version(), treering_lsm::FormatVersion::V3);
            db.raise_format_version(treering_lsm::FormatVersion::NEWEST)?;
            std::process::exit(0)
        }
        _ => Err(format!("unknown command {command}").into()),
    }
}
