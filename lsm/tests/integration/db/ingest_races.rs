//! Tests ingests and large batches, which both bypass the memtables, against concurrent reads,
//! checkpoints and `close`. A hook on a chosen disk call forces each interleaving.

use crate::common::{has_extension, open, tiny_options};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::io::{Disk, File, Lock, OpenMode, Queue, SharedMap};
use treering_lsm::{
    Db, Environment, Error, IngestOptions, ReadOptions, SstFileWriter, WriteBatch, WriteOptions,
};

type Hook = Box<dyn FnOnce() + Send>;

/// A disk that, once armed, runs a hook before the first call that `trigger` matches.
struct HookedDisk {
    disk: SimDisk,
    trigger: fn(&str, &Path) -> bool,
    armed: AtomicBool,
    hook: Mutex<Option<Hook>>,
}

impl std::fmt::Debug for HookedDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("HookedDisk")
    }
}

impl HookedDisk {
    fn new(disk: &SimDisk, trigger: fn(&str, &Path) -> bool) -> Arc<HookedDisk> {
        let (armed, hook) = (AtomicBool::new(false), Mutex::new(None));
        Arc::new(HookedDisk { disk: disk.clone(), trigger, armed, hook })
    }

    fn arm(&self, hook: Hook) {
        *self.hook.lock().unwrap() = Some(hook);
        self.armed.store(true, Ordering::SeqCst);
    }

    fn run_hook(&self, call: &str, path: &Path) {
        let is_armed = self.armed.load(Ordering::SeqCst) && (self.trigger)(call, path);
        if is_armed && self.armed.swap(false, Ordering::SeqCst) {
            let hook = self.hook.lock().unwrap().take();
            hook.unwrap()();
        }
    }
}

impl Disk for HookedDisk {
    fn name(&self) -> &'static str {
        self.disk.name()
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        self.disk.create_directory(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        self.disk.list(path)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        if mode.create {
            self.run_hook("create", path);
        }
        self.disk.open(path, mode)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.run_hook("remove", path);
        self.disk.remove(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.run_hook("link", to);
        self.disk.hard_link(from, to)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.disk.sync_directory(path)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Lock>> {
        self.disk.lock(path)
    }

    fn lock_shared(&self, path: &Path) -> io::Result<Box<dyn Lock>> {
        self.disk.lock_shared(path)
    }

    fn map_shared(&self, path: &Path, length: usize) -> io::Result<Box<dyn SharedMap>> {
        self.disk.map_shared(path, length)
    }

    fn queue(&self, depth: usize) -> Box<dyn Queue> {
        self.disk.queue(depth)
    }

    fn ring(&self, depth: usize) -> Option<Box<dyn Queue>> {
        self.disk.ring(depth)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        self.disk.free_bytes(path)
    }
}

fn is_new_table(call: &str, path: &Path) -> bool {
    call == "create" && has_extension(path, "sst")
}

fn is_new_manifest(call: &str, path: &Path) -> bool {
    call == "create" && path.to_string_lossy().contains("MANIFEST")
}

fn is_link(call: &str, _: &Path) -> bool {
    call == "link"
}

fn open_on(disk: &Arc<HookedDisk>) -> Db {
    let disk = Arc::clone(disk) as Arc<dyn Disk>;
    Db::open_in(Environment::manual(disk), "/db", tiny_options()).unwrap()
}

fn write_sst(disk: &SimDisk, name: &str, key: &[u8]) -> PathBuf {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    disk.create_directory(Path::new("/files")).unwrap();
    let path = Path::new("/files").join(name);
    let options = tiny_options().default_keyspace;
    let mut writer = SstFileWriter::create_on(&disk, &path, &options).unwrap();
    writer.put(key, b"ingested").unwrap();
    writer.finish().unwrap().path
}

fn large_batch(db: &Db) -> WriteBatch {
    let mut batch = WriteBatch::new();
    for i in 0..100u32 {
        batch.put(db.default_keyspace(), format!("b{i}").as_bytes(), &[7; 400]).unwrap();
    }
    batch
}

#[test]
fn checkpoint_with_an_ingest_includes_earlier_commits() {
    // A checkpoint must contain a prefix of the commits. An ingest does not flush a memtable that
    // it does not overlap, so earlier commits may still be unflushed.
    let disk = SimDisk::new(1);
    let hooked = HookedDisk::new(&disk, is_new_table);
    let db = open_on(&hooked);
    let path = write_sst(&disk, "1", b"m");
    db.put(b"x", b"to be flushed").unwrap();
    let hook_db = db.clone();
    hooked.arm(Box::new(move || {
        let keyspace = hook_db.default_keyspace();
        keyspace.put_with(b"a", b"before the ingest", &WriteOptions::sync()).unwrap();
        keyspace.ingest(&[&path], &IngestOptions::default()).unwrap();
    }));
    db.checkpoint("/copy").unwrap();
    let environment = Environment::manual(Arc::new(disk.clone()));
    let copy = Db::open_in(environment, "/copy", tiny_options()).unwrap();
    let (earlier_write, ingested) = (copy.get(b"a").unwrap(), copy.get(b"m").unwrap());
    assert!(
        earlier_write.is_some() || ingested.is_none(),
        "the checkpoint has the ingest but not the earlier write"
    );
}

#[test]
fn checkpoint_of_a_full_database_has_all_of_a_range_delete_or_nothing() {
    use crate::fixture::{key, value};
    let (disk, mut options) = (SimDisk::new(1), treering_lsm::Options::default());
    options.disk_quota = Some(16 << 20);
    let hooked = HookedDisk::new(&disk, is_new_table);
    let db = Db::open_in(Environment::manual(hooked.clone()), "/db", options).unwrap();
    let count = (0..).find(|&it| db.put(&key(it), &value(it, 10_000)).is_err()).unwrap();
    db.delete(&key(count)).unwrap();
    let hook_db = db.clone();
    hooked.arm(Box::new(move || {
        hook_db.delete_range(key(1)..key(count - 1)).unwrap();
        assert!(hook_db.step().unwrap());
    }));
    db.checkpoint("/copy").unwrap();
    assert!(db.get(&key(1)).unwrap().is_none());
    let copy = Db::open_in(Environment::manual(Arc::new(disk)), "/copy", tiny_options()).unwrap();
    let copied_count = copy.range(..).unwrap().count() as u64;
    assert!([2, count].contains(&copied_count), "{copied_count} of {count}");
}

#[test]
fn range_deleted_keys_stay_deleted_while_a_large_batch_commits() {
    // A range tombstone that is not yet visible must not replace an older one that readers still
    // need.
    let disk = SimDisk::new(1);
    let hooked = HookedDisk::new(&disk, is_new_manifest);
    let db = open_on(&hooked);
    let keyspace = db.default_keyspace().clone();
    db.put(b"k", b"old").unwrap();
    db.put(b"z", b"old").unwrap();
    db.flush().unwrap();
    keyspace.delete_range(&b"k"[..]..&b"l"[..]).unwrap();
    db.flush().unwrap();
    let mut batch = large_batch(&db);
    batch.delete_range(&keyspace, &b"k"[..]..&b"l"[..]).unwrap();
    // Add enough range deletes to force a manifest rewrite. That happens after the new read state
    // is installed and before the batch's sequence number is published.
    for i in 0..30u8 {
        let mut from = vec![b'p'; 60_000];
        from[1] = i;
        let mut to = from.clone();
        to.push(0);
        batch.delete_range(&keyspace, &from[..]..&to[..]).unwrap();
    }
    let observed = Arc::new(Mutex::new(None));
    let (hook_db, hook_observed) = (db.clone(), Arc::clone(&observed));
    hooked.arm(Box::new(move || {
        let visible_to_get = hook_db.get(b"k").unwrap().is_some();
        *hook_observed.lock().unwrap() = Some((visible_to_get, hook_db.snapshot()));
    }));
    db.write(&batch, &WriteOptions::default()).unwrap();
    let (visible_to_get, snapshot) = observed
        .lock()
        .unwrap()
        .take()
        .expect("the batch should have triggered a manifest rewrite");
    let snapshot_options = ReadOptions { snapshot: Some(snapshot), ..ReadOptions::default() };
    let visible_to_snapshot = keyspace.get_with(b"k", &snapshot_options).unwrap().is_some();
    assert_eq!(
        (visible_to_get, visible_to_snapshot),
        (false, false),
        "the deleted key reappeared for (a get, a snapshot)"
    );
}

/// Spawns a thread that closes the database, reopens it, writes the key `b` and closes it again.
/// Returns once the first close has begun.
fn spawn_close_and_reopen(db: &Db, disk: &SimDisk) -> JoinHandle<()> {
    let (old_db, disk) = (db.clone(), disk.clone());
    let reopened = std::thread::spawn(move || {
        old_db.close().unwrap();
        let reopened = open(&disk, &tiny_options()).unwrap();
        reopened.put(b"b", b"2").unwrap();
        reopened.flush().unwrap();
        reopened.close().unwrap();
    });
    while !matches!(db.put(b"more", b"1"), Err(Error::Closed)) {
        std::thread::yield_now();
    }
    reopened
}

/// Runs `work`, which creates tables on the calling thread. At the first disk call that `trigger`
/// matches, another thread starts to close and reopen the database. Checks that `work` fails with
/// `Closed` and that no data is lost.
fn race_with_close(
    trigger: fn(&str, &Path) -> bool,
    work: impl FnOnce(&Db, &SimDisk) -> Option<Error>,
) {
    let disk = SimDisk::new(1);
    let hooked = HookedDisk::new(&disk, trigger);
    let db = open_on(&hooked);
    db.put(b"a", b"1").unwrap();
    let (hook_db, hook_disk, reopener) = (db.clone(), disk.clone(), Arc::new(Mutex::new(None)));
    let hook_reopener = Arc::clone(&reopener);
    hooked.arm(Box::new(move || {
        *hook_reopener.lock().unwrap() = Some(spawn_close_and_reopen(&hook_db, &hook_disk));
    }));
    let error = work(&db, &disk);
    assert!(matches!(error, Some(Error::Closed)), "{error:?}");
    let reopener: JoinHandle<()> = reopener.lock().unwrap().take().unwrap();
    reopener.join().unwrap();
    let db = open(&disk, &tiny_options()).unwrap();
    assert!(db.get(b"a").unwrap().is_some() && db.get(b"b").unwrap().is_some());
}

#[test]
fn ingest_racing_with_close_does_not_affect_the_reopened_database() {
    // After `close` returns, the closed instance must not create or remove files.
    race_with_close(is_link, |db, disk| {
        let paths: Vec<_> = (0..8u8).map(|i| write_sst(disk, &i.to_string(), &[b'm', i])).collect();
        db.default_keyspace().ingest(&paths, &IngestOptions::default()).err()
    });
}

#[test]
fn large_batch_racing_with_close_does_not_affect_the_reopened_database() {
    // After `close` returns, the closed instance must not create or remove files.
    race_with_close(is_new_table, |db, _| {
        db.write(&large_batch(db), &WriteOptions::default()).err()
    });
}
