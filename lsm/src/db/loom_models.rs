//! Loom models that check, under every interleaving of a few threads, commit visibility, snapshots
//! racing with flushes, and the deletion of obsolete tables. `base::sync` explains how to run them.
//!
//! The models use the real read state, memtables, snapshots and table deletion. The flush uses the
//! real retention logic, but writes to another memtable, because writing a table would add
//! thousands of disk steps to the model.

use crate::base::cursor::EntryCursor;
use crate::base::hash::key_hash;
use crate::base::key::{FileNumber, KeyspaceId, Kind, SequenceNumber, Tag};
use crate::base::sync::atomic::{AtomicU64, Ordering};
use crate::base::sync::check;
use crate::db::snapshot::Snapshots;
use crate::file::name;
use crate::format::table_info::TableInfo;
use crate::io::sim::{Call, SimDisk};
use crate::io::{Disk, OpenMode};
use crate::job::retain::{Retain, Verdict};
use crate::mem::arena::ArenaPool;
use crate::mem::budget::MemoryBudget;
use crate::mem::generation::Generation;
use crate::version::read_state::{CurrentReadState, ReadState};
use crate::version::table::{Table, TableContext};
use crate::version::tables::Version;
use loom::thread;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const KEY: &[u8] = b"key";

fn generation(number: u64, keyspaces: usize) -> Arc<Generation> {
    let arena = ArenaPool::new(16 << 10, 0).take(0).expect("failed to allocate an arena");
    Arc::new(Generation::new(number, arena, (0..keyspaces as u32).map(KeyspaceId)))
}

/// Inserts a version of the key whose value is its sequence number.
fn apply(generation: &Generation, keyspace: u32, sequence: SequenceNumber) {
    let tag = Tag::new(sequence, Kind::Put);
    let value = sequence.to_le_bytes();
    let fits = generation.insert(KeyspaceId(keyspace), KEY, key_hash(KEY), tag, &value);
    assert_eq!(fits, Some(true), "the generation should have a memtable with room for the entry");
}

/// Returns the sequence number of the version that a reader of `read_state` sees at `sequence`.
fn find(read_state: &ReadState, keyspace: u32, sequence: SequenceNumber) -> Option<SequenceNumber> {
    let keyspace = KeyspaceId(keyspace);
    let hash = key_hash(KEY);
    let mut generations =
        read_state.generations().filter(|generation| generation.may_contain(keyspace, hash));
    let found = generations.find_map(|generation| {
        let indexed = generation.get_indexed(keyspace, KEY, hash, sequence);
        indexed.or_else(|| generation.memtable(keyspace)?.get(KEY, sequence))
    });
    found.map(|(tag, value)| {
        assert_eq!(value, tag.sequence().to_le_bytes());
        tag.sequence()
    })
}

fn freeze(current: &CurrentReadState, next: &Arc<Generation>) {
    current.update(|read_state| ReadState {
        active: Arc::clone(next),
        frozen: vec![Arc::clone(&read_state.active)],
        versions: Default::default(),
    });
}

/// Fails if any of these bugs is introduced:
/// - `CurrentReadState::publish` uses a relaxed store.
/// - A commit is published before it is inserted, or one operation at a time.
/// - A commit is inserted into a new generation before the read state contains that generation.
#[test]
fn loom_a_reader_sees_all_of_a_batch_and_every_acknowledged_commit() {
    check("commit", 5, || {
        let first = generation(1, 2);
        let read_state = ReadState {
            active: Arc::clone(&first),
            frozen: Vec::new(),
            versions: Default::default(),
        };
        let current = Arc::new(CurrentReadState::new(read_state, 0));
        let acknowledged = Arc::new(AtomicU64::new(0));
        let committer = {
            let (current, acknowledged) = (Arc::clone(&current), Arc::clone(&acknowledged));
            thread::spawn(move || {
                let commit = |generation: &Generation, last: SequenceNumber| {
                    apply(generation, 0, last - 1);
                    apply(generation, 1, last);
                    current.publish(last);
                    acknowledged.store(last, Ordering::Release);
                };
                commit(&first, 2);
                let second = generation(2, 2);
                freeze(&current, &second);
                commit(&second, 4);
            })
        };
        let before = acknowledged.load(Ordering::Acquire);
        let (read_state, sequence) = current.read(KeyspaceId(0), None);
        let (left, right) = (find(&read_state, 0, sequence), find(&read_state, 1, sequence));
        assert_eq!(left.map(|left| left + 1), right, "the reader saw a partial batch");
        assert!(right.unwrap_or(0) >= before, "the reader missed an acknowledged commit");
        drop(read_state);
        committer.join().expect("the committer thread panicked");
    });
}

/// Fails if `CurrentReadState::read` does not retry after a load. A frozen generation stands for
/// the load's tables.
#[test]
fn loom_a_reader_that_sees_a_commit_sees_the_load_before_it() {
    check("load", 4, || {
        let (active, loaded) = (generation(2, 2), generation(1, 2));
        apply(&loaded, 0, 1);
        let read_state = ReadState {
            active: Arc::clone(&active),
            frozen: Vec::new(),
            versions: Default::default(),
        };
        let current = Arc::new(CurrentReadState::new(read_state, 0));
        let loader = {
            let current = Arc::clone(&current);
            thread::spawn(move || {
                current.update(|state| ReadState { frozen: vec![loaded], ..state.clone() });
                current.record_bulk_load(1);
                apply(&active, 1, 2);
                current.publish(2);
            })
        };
        let (read_state, sequence) = current.read(KeyspaceId(0), None);
        let [load, commit] = [0, 1].map(|keyspace| find(&read_state, keyspace, sequence));
        assert_eq!(load.is_some(), commit.is_some());
        drop(read_state);
        loader.join().expect("the loader thread panicked");
    });
}

/// Simulates a flush. Returns a generation with the versions that a real flush would keep.
fn flush(frozen: &Generation, snapshots: Vec<SequenceNumber>) -> Arc<Generation> {
    let flushed = generation(frozen.number(), 1);
    let mut retain = Retain::new(snapshots, false);
    let mut cursor = frozen
        .memtable(KeyspaceId(0))
        .expect("the generation should have a memtable for keyspace 0")
        .cursor();
    cursor.seek_to_first().expect("memtable cursors are infallible");
    let (mut same_key, mut sequences) = (false, Vec::new());
    while cursor.valid() {
        let verdict = retain.decide(cursor.key(), same_key, cursor.tag(), || true);
        if matches!(verdict, Verdict::Keep | Verdict::KeepZeroSequence) {
            sequences.push(cursor.tag().sequence());
        }
        same_key = true;
        cursor.next().expect("memtable cursors are infallible");
    }
    sequences.into_iter().rev().for_each(|sequence| apply(&flushed, 0, sequence));
    flushed
}

/// Fails if any of these bugs is introduced:
/// - `Snapshots::take` reads the visible sequence number outside its lock.
/// - A flush lists the snapshots before the last commit of its generation is visible.
/// - `CurrentReadState::read` loads the sequence number before the read state.
#[test]
fn loom_flush_keeps_versions_visible_to_readers_and_snapshots() {
    check("snapshot", 4, || {
        let active = generation(1, 1);
        apply(&active, 0, 1);
        let read_state = ReadState {
            active: Arc::clone(&active),
            frozen: Vec::new(),
            versions: Default::default(),
        };
        let current = Arc::new(CurrentReadState::new(read_state, 1));
        let snapshots = Arc::new(Snapshots::default());
        let writer = {
            let (current, snapshots) = (Arc::clone(&current), Arc::clone(&snapshots));
            thread::spawn(move || {
                apply(&active, 0, 2);
                current.publish(2);
                freeze(&current, &generation(2, 1));
                let flushed = flush(&active, snapshots.list());
                current
                    .update(|read_state| ReadState { frozen: vec![flushed], ..read_state.clone() });
            })
        };
        let (read_state, sequence) = current.read(KeyspaceId(0), None);
        assert_eq!(find(&read_state, 0, sequence), Some(sequence), "read without a snapshot");
        drop(read_state);
        let snapshot = snapshots.take(&current);
        let (read_state, sequence) = current.read(KeyspaceId(0), Some(snapshot.sequence()));
        assert_eq!(find(&read_state, 0, sequence), Some(sequence), "read at a snapshot");
        drop(read_state);
        writer.join().expect("the writer thread panicked");
        let (read_state, _) = current.read(KeyspaceId(0), None);
        assert_eq!(
            find(&read_state, 0, sequence),
            Some(sequence),
            "read at the snapshot after the flush"
        );
        assert_eq!(find(&read_state, 0, 2), Some(2), "read of the latest version after the flush");
    });
}

/// Fails if any of these bugs is introduced:
/// - A table is queued for deletion when it is marked obsolete, instead of when it is dropped.
/// - A table is marked obsolete only after the read state has released it, so it is never deleted.
/// - A reader releases the read state before it opens the table.
#[test]
fn loom_obsolete_table_is_deleted_once_after_its_last_reader() {
    check("table", 4, || {
        let disk = SimDisk::new(1);
        let directory = PathBuf::from("/db");
        disk.create_directory(&directory)
            .expect("failed to create the directory on the simulated disk");
        let removed_paths: Arc<std::sync::Mutex<Vec<PathBuf>>> = Arc::default();
        {
            let removed_paths = Arc::clone(&removed_paths);
            let watch = move |call: Call, path: &Path| {
                if call == Call::Remove {
                    removed_paths.lock().expect("the mutex is poisoned").push(path.to_owned());
                }
                false
            };
            disk.fail_matching(watch, libc::EIO, false);
        }
        let budget = MemoryBudget::new(4 << 20);
        let context =
            Arc::new(TableContext::new(Arc::new(disk.clone()), directory.clone(), budget));
        let table = |number: u64| {
            disk.open(&name::table(&directory, FileNumber(number)), OpenMode::CREATE)
                .expect("failed to create the table file");
            let info = TableInfo { table_id: number, sequence_max: number, ..TableInfo::default() };
            Arc::new(Table::new(info, Arc::clone(&context)))
        };
        let version = Version::default()
            .apply(&[], &[(0, table(1))], &directory)
            .expect("failed to build the initial version");
        let (old, new) = (Arc::new(version), table(2));
        let read_state = ReadState {
            active: generation(1, 0),
            frozen: Vec::new(),
            versions: [(KeyspaceId(0), Arc::clone(&old))].into_iter().collect(),
        };
        let current = Arc::new(CurrentReadState::new(read_state, 0));
        let compaction = {
            let (current, context, directory) =
                (Arc::clone(&current), Arc::clone(&context), directory.clone());
            thread::spawn(move || {
                let obsolete = Arc::clone(&old.level(0).tables()[0]);
                let version = old
                    .apply(&[(0, FileNumber(1))], &[(0, new)], &directory)
                    .expect("failed to apply the compaction's edit");
                drop(old);
                obsolete.mark_obsolete();
                drop(obsolete);
                current.update(|read_state| ReadState {
                    versions: [(KeyspaceId(0), Arc::new(version))].into_iter().collect(),
                    ..read_state.clone()
                });
                while context.delete_next_obsolete().is_some() {}
            })
        };
        let read = {
            let (current, context) = (Arc::clone(&current), Arc::clone(&context));
            move || {
                let read_state = current.state();
                for table in read_state
                    .version(KeyspaceId(0))
                    .expect("keyspace 0 should have a version")
                    .level(0)
                    .tables()
                {
                    let path = name::table(&context.directory, table.number());
                    let opened = context.disk.open(&path, OpenMode::READ);
                    assert!(
                        opened.is_ok(),
                        "{} was deleted while a reader was using it",
                        path.display()
                    );
                }
                drop(read_state);
                while context.delete_next_obsolete().is_some() {}
            }
        };
        let reader = thread::spawn(read.clone());
        read();
        reader.join().expect("the reader thread panicked");
        compaction.join().expect("the compaction thread panicked");
        while context.delete_next_obsolete().is_some() {}
        let removed = removed_paths.lock().expect("the mutex is poisoned").clone();
        assert_eq!(removed, [name::table(&directory, FileNumber(1))]);
    });
}
