//! Tests the limit on open table files (`Options::max_open_files`).

use super::process::run_isolated;
use std::path::Path;
use std::sync::Arc;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::io::{Disk, choose};
use treering_lsm::{Db, Environment, Error, IoBackend, Options, ReadOptions, SharedResources};

fn key(number: usize) -> Vec<u8> {
    format!("key{number:05}").into_bytes()
}

fn options(max_open_files: Option<usize>) -> Options {
    let mut options = Options::default();
    options.memory_limit = 8 << 20;
    options.max_open_files = max_open_files;
    options
}

/// Opens a database on real files that compacts only when asked to.
fn open(path: &Path, max_open_files: Option<usize>) -> Db {
    let environment = Environment::manual(choose(IoBackend::Auto).unwrap().0);
    Db::open_in(environment, path, options(max_open_files)).unwrap()
}

/// Writes `count` keys, each into its own L0 table. Guard keys (user-defined keys at which tables
/// are split) force the table boundaries.
fn fill(db: &Db, count: usize) {
    db.default_keyspace().set_guard_keys((0..count).map(key)).unwrap();
    (0..count).for_each(|number| db.put(&key(number), &key(number)).unwrap());
    db.flush().unwrap();
}

/// Reads every key from its table, using a multi-get, a scan and point gets.
fn read_all(db: &Db, count: usize) {
    let keyspace = db.default_keyspace();
    let uncached = ReadOptions { fill_cache: false, ..ReadOptions::default() };
    let keys: Vec<Vec<u8>> = (0..count).map(key).collect();
    let keys: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
    for (key, result) in keys.iter().zip(keyspace.multi_get(&keys, &uncached)) {
        assert_eq!(&result.unwrap().unwrap()[..], *key);
    }
    assert_eq!(keyspace.range(.., &uncached).unwrap().map(Result::unwrap).count(), count);
    for key in keys {
        assert_eq!(&keyspace.get_with(key, &uncached).unwrap().unwrap()[..], key);
    }
}

fn open_table_count(directory: &Path) -> usize {
    let descriptors = std::fs::read_dir("/proc/self/fd").unwrap();
    let targets = descriptors.filter_map(|entry| std::fs::read_link(entry.ok()?.path()).ok());
    targets
        .filter(|target| target.starts_with(directory) && target.to_string_lossy().contains(".sst"))
        .count()
}

/// Creates a temporary directory, on tmpfs if possible, because every table costs an fsync.
fn fast_directory() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap()
}

#[test]
fn databases_share_half_of_the_descriptor_limit() {
    const DESCRIPTOR_LIMIT: u64 = 256;
    const TABLE_COUNT: usize = 300;
    run_isolated(&[], || {
        let limit = libc::rlimit { rlim_cur: DESCRIPTOR_LIMIT, rlim_max: DESCRIPTOR_LIMIT };
        // SAFETY: `limit` is a valid `rlimit` that outlives the call.
        assert_eq!(unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &limit) }, 0);
        let directory = fast_directory();
        let databases = ["a", "b", "c"].map(|name| open(&directory.path().join(name), None));
        databases.iter().for_each(|db| fill(db, TABLE_COUNT));
        databases.iter().for_each(|db| read_all(db, TABLE_COUNT));
        assert_eq!(open_table_count(directory.path()) as u64, DESCRIPTOR_LIMIT / 2);

        // When the application uses all remaining descriptors, the file cache must close some of
        // its own to open another table.
        let open_files: Vec<_> =
            std::iter::from_fn(|| std::fs::File::open("/dev/null").ok()).collect();
        assert!(
            open_files.len() as u64 > DESCRIPTOR_LIMIT / 4,
            "only {} descriptors were left",
            open_files.len()
        );
        assert!(databases[0].get(&key(0)).unwrap().is_some());
        drop(open_files);

        // Run a compaction with more input tables than the process may have descriptors.
        fill(&databases[0], TABLE_COUNT);
        databases[0].compact().unwrap();
        read_all(&databases[0], TABLE_COUNT);
    });
}

#[test]
fn many_databases_leave_descriptors_for_their_other_files() {
    run_isolated(&[], || {
        let limit = libc::rlimit { rlim_cur: 256, rlim_max: 256 };
        // SAFETY: `limit` is a valid `rlimit` that outlives the call.
        assert_eq!(unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &limit) }, 0);
        let directory = fast_directory();
        let open_and_read = |number: usize| {
            let db = open(&directory.path().join(number.to_string()), None);
            fill(&db, 8);
            read_all(&db, 8);
            db
        };
        let databases: Vec<Db> = (0..40).map(open_and_read).collect();
        databases.iter().for_each(|db| read_all(db, 8));
        assert_eq!(open_table_count(directory.path()), 16);
    });
}

#[test]
fn databases_with_shared_resources_share_the_smallest_limit() {
    let directory = fast_directory();
    let shared = SharedResources::new(64 << 20, 4, None).unwrap();
    let open_and_read = |name: &str, max_open_files| {
        let mut options = options(max_open_files);
        options.shared_resources = Some(shared.clone());
        let environment = Environment::manual(choose(IoBackend::Auto).unwrap().0);
        let db = Db::open_in(environment, directory.path().join(name), options).unwrap();
        fill(&db, 20);
        read_all(&db, 20);
        db
    };
    let databases =
        [open_and_read("a", Some(10)), open_and_read("b", Some(10)), open_and_read("c", None)];
    assert_eq!(open_table_count(directory.path()), 10);
    let strictest = open_and_read("d", Some(4));
    databases.iter().for_each(|db| read_all(db, 20));
    assert_eq!(open_table_count(directory.path()), 4);
    drop(strictest);
    databases.iter().for_each(|db| read_all(db, 20));
    assert_eq!(open_table_count(directory.path()), 10);
}

#[test]
fn max_open_files_holds_under_concurrent_reads() {
    let directory = fast_directory();
    let db = open(directory.path(), Some(3));
    fill(&db, 40);
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| (0..5).for_each(|_| read_all(&db, 40)));
        }
    });
    read_all(&db, 40);
    assert_eq!(open_table_count(directory.path()), 3);
    drop(db);
    assert_eq!(open_table_count(directory.path()), 0);
    assert!(matches!(options(Some(0)).validate(), Err(Error::InvalidOption { .. })));
}

#[test]
fn cursor_reads_evicted_tables_that_a_compaction_has_replaced() {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let db = Db::open_in(Environment::manual(disk.clone()), "/db", options(Some(1))).unwrap();
    let table_count = || disk.list(Path::new("/db")).unwrap().join(" ").matches(".sst").count();
    fill(&db, 10);
    let mut cursor = db.default_keyspace().cursor(&ReadOptions::default()).unwrap();
    fill(&db, 10);
    db.compact().unwrap();
    for number in 0..10 {
        assert!(cursor.seek(&key(number)).unwrap());
        assert_eq!(cursor.value(), key(number));
    }
    drop(cursor);
    while db.step().unwrap() {}
    assert_eq!(table_count(), 10);
}
