//! Tests changes to the process's environment while a database is open: a new working directory, a
//! retargeted symlink, `fork`, and the exit of a thread.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use treering_lsm::{
    Db, Error, HealthState, IngestOptions, Isolation, KeyspaceOptions, Options, ReadOptions,
    SstFileWriter, WriteOptions,
};

/// Runs `body` in a separate process that runs only the current test. `launcher` is an optional
/// command prefix for starting that process.
pub(crate) fn run_isolated(launcher: &[&str], body: impl FnOnce()) {
    const VARIABLE: &str = "TREERING_ISOLATED_TEST";
    if std::env::var_os(VARIABLE).is_some() {
        return body();
    }
    let test = std::thread::current().name().unwrap().to_owned();
    let mut command = Command::new("env");
    command.args(launcher).arg(std::env::current_exe().unwrap()).env(VARIABLE, "1");
    let output =
        command.args(["--exact", &test, "--include-ignored", "--nocapture"]).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && text.contains("1 passed"), "{}\n{text}", output.status);
    println!("{text}");
}

fn small_options() -> Options {
    let mut options = Options::default();
    options.memory_limit = 8 << 20;
    options
}

fn contents(directory: &Path) -> BTreeMap<std::ffi::OsString, Vec<u8>> {
    let entries = std::fs::read_dir(directory).unwrap().map(Result::unwrap);
    entries.map(|entry| (entry.file_name(), std::fs::read(entry.path()).unwrap())).collect()
}

/// Creates `a/forest` and `b/forest`, whose key `owner` has the values `a` and `b`.
fn create_two_databases(directory: &Path) {
    for owner in ["a", "b"] {
        let db = Db::open(directory.join(owner).join("forest"), small_options()).unwrap();
        db.put(b"owner", owner.as_bytes()).unwrap();
        db.flush().unwrap();
        db.close().unwrap();
    }
}

/// Writes through `db`, which is `a/forest`, and checks that only that database changed.
fn assert_only_first_database_changes(db: Db, directory: &Path) {
    let other_files = contents(&directory.join("b/forest"));
    assert_eq!(db.get(b"owner").unwrap().unwrap(), b"a");
    db.put(b"oak", b"600").unwrap();
    db.compact().unwrap();
    db.close().unwrap();
    assert!(contents(&directory.join("b/forest")) == other_files, "the other database was changed");
    let db = Db::open(directory.join("a/forest"), small_options()).unwrap();
    assert_eq!(db.get(b"oak").unwrap().unwrap(), b"600");
}

#[test]
fn chdir_has_no_effect_on_open_handles() {
    run_isolated(&[], || {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        create_two_databases(directory);
        std::env::set_current_dir(directory.join("a")).unwrap();
        let db = Db::open("forest", small_options()).unwrap();
        let exported = db.default_keyspace().export(.., "out", &ReadOptions::default()).unwrap();
        let unfinished_writer =
            SstFileWriter::create("part.sst", &KeyspaceOptions::default()).unwrap();
        std::env::set_current_dir(directory.join("b")).unwrap();

        std::fs::write("part.sst", b"not ours").unwrap();
        drop(unfinished_writer);
        assert!(directory.join("b/part.sst").exists() && !directory.join("a/part.sst").exists());
        db.default_keyspace().ingest(&[&exported[0].path], &IngestOptions::default()).unwrap();
        db.checkpoint("copy").unwrap();
        let copy = Db::open(directory.join("b/copy"), small_options()).unwrap();
        assert_eq!(copy.get(b"owner").unwrap().unwrap(), b"a");
        assert_only_first_database_changes(db, directory);
    });
}

#[test]
fn retargeted_symlink_has_no_effect_on_an_open_database() {
    let directory = tempfile::tempdir().unwrap();
    let (directory, link) = (directory.path(), directory.path().join("current"));
    create_two_databases(directory);
    std::os::unix::fs::symlink("a", &link).unwrap();
    let db = Db::open(link.join("forest"), small_options()).unwrap();
    std::fs::remove_file(&link).unwrap();
    std::os::unix::fs::symlink("b", &link).unwrap();
    assert_only_first_database_changes(db, directory);
}

/// Runs `body` in a forked child and waits for it. Returns `state`, which only the child consumed.
pub(crate) fn in_forked_child<T>(state: T, body: impl FnOnce(T)) -> T {
    // SAFETY: the child runs only `body` and never returns into the test harness.
    let child = unsafe { libc::fork() };
    if child == 0 {
        // SAFETY: `alarm` has no preconditions. It terminates a child that hangs.
        unsafe { libc::alarm(120) };
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| body(state)));
        // SAFETY: `_exit` has no preconditions.
        unsafe { libc::_exit(i32::from(result.is_err())) };
    }
    let mut status = -1;
    // SAFETY: `status` is a valid location for the result.
    assert_eq!(unsafe { libc::waitpid(child, &mut status, 0) }, child);
    assert_eq!(status, 0, "the child failed");
    state
}

#[track_caller]
fn assert_forked<T>(result: treering_lsm::Result<T>) {
    let error = result.err();
    assert!(matches!(error, Some(Error::Forked)), "{error:?}");
}

#[test]
fn handles_in_a_forked_child_fail_and_touch_no_file() {
    run_isolated(&[], || {
        let directory = tempfile::tempdir().unwrap();
        let (path, sst_path) = (directory.path().join("db"), directory.path().join("part.sst"));
        let mut options = small_options();
        options.change_log_bytes = 1 << 20;
        let db = Db::open(&path, options).unwrap();
        db.put(b"flushed", b"1").unwrap();
        db.flush().unwrap();
        db.wait_for_compactions().unwrap();
        db.put(b"logged", b"2").unwrap();
        let read_options = ReadOptions::default();
        let cursor = db.default_keyspace().cursor(&read_options).unwrap();
        let transaction = db.transaction(Isolation::Snapshot);
        let feed = db.changes(db.snapshot().sequence()).unwrap();
        let writer = SstFileWriter::create(&sst_path, &KeyspaceOptions::default()).unwrap();
        let files_before = contents(&path);

        let handles = (db, cursor, transaction, feed, writer);
        let handles = in_forked_child(handles, |handles| {
            let (db, mut cursor, mut transaction, mut feed, mut writer) = handles;
            let keyspace = db.default_keyspace();
            assert_forked(db.put(b"child", b"3"));
            assert_forked(db.delete_range(..));
            assert_forked(db.get(b"flushed"));
            assert_forked(keyspace.multi_get(&[b"flushed"], &read_options).remove(0));
            assert_forked(keyspace.range(.., &read_options));
            assert_forked(keyspace.options());
            assert_forked(keyspace.set_options(KeyspaceOptions::default()));
            assert_forked(keyspace.export(.., directory.path().join("out"), &read_options));
            assert_forked(keyspace.ingest(&[&sst_path], &IngestOptions::default()));
            assert_forked(db.checkpoint(directory.path().join("out")));
            assert_forked(db.open_or_create_keyspace("new", KeyspaceOptions::default()));
            assert_forked(db.drop_keyspace("new"));
            assert_forked(db.raise_high_water_mark(1));
            assert_forked(db.flush());
            assert_forked(db.compact());
            assert_forked(db.wait_for_compactions());
            assert_forked(db.verify());
            assert_forked(db.step());
            assert_forked(db.clone().close());
            assert_forked(cursor.seek_to_first());
            assert_forked(cursor.next());
            assert_forked(transaction.put(keyspace, b"child", b"3"));
            assert_forked(transaction.commit(&WriteOptions::default()));
            assert_forked(feed.next());
            assert_forked(writer.put(b"child", b"3"));
            assert!(matches!(db.health().state, HealthState::Poisoned { error: Error::Forked }));
            assert!(db.keyspace_names().is_empty() && db.stats().keyspaces.is_empty());
        });

        assert!(contents(&path) == files_before, "the child changed a file");
        assert!(sst_path.exists() && !directory.path().join("out").exists());
        assert!(matches!(Db::open(&path, small_options()), Err(Error::Locked { .. })));
        handles.0.put(b"parent", b"4").unwrap();
        drop(handles);
        let db = Db::open(&path, small_options()).unwrap();
        let keys =
            db.default_keyspace().range(.., &read_options).unwrap().map(|entry| entry.unwrap().0);
        assert_eq!(keys.collect::<Vec<_>>(), [&b"flushed"[..], b"logged", b"parent"]);
    });
}

#[test]
fn forked_child_can_open_a_database_of_its_own() {
    run_isolated(&[], || {
        let directory = tempfile::tempdir().unwrap();
        create_two_databases(directory.path());
        // This leaves an idle io_uring instance cached on the thread. The child does not inherit
        // its memory mappings.
        let mut db = Db::open(directory.path().join("a/forest"), small_options()).unwrap();
        assert_eq!(db.get(b"owner").unwrap().unwrap(), b"a");
        // The parent's sleeping threads collide with the child's only at some addresses.
        let mut allocations = Vec::new();
        for round in 0..40 {
            allocations.push(vec![0_u8; 1000 + 64 * round]);
            db = in_forked_child(db, |_inherited| {
                let db = Db::open(directory.path().join("b/forest"), small_options()).unwrap();
                assert_eq!(db.get(b"owner").unwrap().unwrap(), b"b");
                db.close().unwrap();
            });
        }
    });
}

#[test]
fn database_works_in_a_thread_local_destructor() {
    struct OnExit(Box<dyn Fn()>);
    impl Drop for OnExit {
        fn drop(&mut self) {
            self.0();
        }
    }
    thread_local! {
        static ON_EXIT: std::cell::Cell<Option<OnExit>> = const { std::cell::Cell::new(None) };
    }
    let use_new_database = || {
        let (directory, mut options) = (tempfile::tempdir().unwrap(), small_options());
        options.default_keyspace.compression = [crate::common::STRONGEST_COMPRESSION; 7];
        let db = Db::open(directory.path(), options).unwrap();
        let other = db.create_keyspace("other", KeyspaceOptions::default()).unwrap();
        let schema = crate::blobs::documents::Schema::new(1);
        let keys = Vec::from_iter((0..400).map(crate::fixture::key));
        let options = &ReadOptions { fill_cache: false, ..ReadOptions::default() };
        for keyspace in [db.default_keyspace(), &other] {
            for (number, key) in (0..).zip(&keys) {
                let bytes = [100, 2000][number as usize % 2];
                keyspace.put(key, &schema.document(number, bytes)).unwrap();
            }
            db.flush().unwrap();
            let (value, counts) = db.measure(|| keyspace.get_with(&keys[399], options));
            assert!(value.unwrap().is_some() && counts.blocks_read > 0);
            let keys = Vec::from_iter(keys.iter().map(|key| &key[..]));
            assert!(keyspace.multi_get(&keys, options).into_iter().all(|it| it.unwrap().is_some()));
            assert_eq!(keyspace.range(.., options).unwrap().map(Result::unwrap).count(), 400);
            drop(keyspace.multi_get_async(&keys, options));
        }
    };
    // A panic in such a destructor aborts the process.
    run_isolated(&[], || {
        // Destructors run in the reverse order of first use, so this one follows the engine's.
        let thread = std::thread::Builder::new().spawn(move || {
            ON_EXIT.set(Some(OnExit(Box::new(use_new_database))));
            use_new_database();
        });
        thread.unwrap().join().unwrap();
    });
}
