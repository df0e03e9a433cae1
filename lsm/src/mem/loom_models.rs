//! Loom models of the memtable with one writer and one or two readers. Under loom, a leaf has 4
//! slots and a tower at most 2 levels. Everything else is the production code. The `base::sync`
//! module explains how to run the models.

use crate::base::cursor::EntryCursor;
use crate::base::key::{Kind, Tag};
use crate::base::sync::atomic::{AtomicU64, Ordering};
use crate::base::sync::check;
use crate::mem::arena::ArenaPool;
use crate::mem::leaf::LEAF_SLOTS;
use crate::mem::memtable::Memtable;
use loom::thread;
use std::sync::Arc;

/// A memtable, the keys to insert, and the number of keys published so far.
struct Fixture {
    memtable: Arc<Memtable>,
    published: AtomicU64,
    keys: Vec<&'static [u8]>,
}

impl Fixture {
    /// Creates a fixture with the first `preloaded` keys already inserted.
    fn new(prefix: &[u8], keys: &[&'static [u8]], preloaded: usize) -> Arc<Fixture> {
        let arena = ArenaPool::new(16 << 10, 0).take(0).expect("failed to allocate an arena");
        let memtable = Arc::new(Memtable::new(arena, prefix));
        let fixture = Fixture { memtable, published: AtomicU64::new(0), keys: keys.to_vec() };
        (0..preloaded).for_each(|at| fixture.insert(at));
        Arc::new(fixture)
    }

    fn insert(&self, at: usize) {
        let tag = Tag::new(at as u64 + 1, Kind::Put);
        assert!(self.memtable.insert(self.keys[at], tag, &[at as u8]));
        self.published.store(at as u64 + 1, Ordering::Release);
    }

    /// Checks that a lookup returns the inserted value, and finds the key if it was published.
    fn check_get(&self, at: usize) {
        let published = self.published.load(Ordering::Acquire) as usize;
        match self.memtable.get(self.keys[at], u64::MAX >> 8) {
            Some((tag, value)) => {
                assert_eq!((tag.sequence(), value), (at as u64 + 1, &[at as u8][..]))
            }
            None => assert!(
                at >= published,
                "key {at} not found although {published} keys are published"
            ),
        }
    }

    /// Checks that a cursor visits keys in order, without duplicates, including all published keys.
    fn check_scan(&self) {
        let published = self.published.load(Ordering::Acquire) as usize;
        let mut cursor = self.memtable.cursor();
        cursor.seek_to_first().expect("a memtable cursor does not fail");
        let mut visited: Vec<Vec<u8>> = Vec::new();
        while cursor.valid() {
            assert!(
                visited.last().is_none_or(|last| &last[..] < cursor.key()),
                "keys are out of order"
            );
            visited.push(cursor.key().to_vec());
            cursor.next().expect("a memtable cursor does not fail");
        }
        for key in &self.keys[..published] {
            assert!(visited.iter().any(|other| other == key), "the cursor skipped a published key");
        }
    }
}

fn run(
    fixture: &Arc<Fixture>,
    preloaded: usize,
    read: fn(&Fixture),
    second_read: Option<fn(&Fixture)>,
) {
    let writer = Arc::clone(fixture);
    let writer =
        thread::spawn(move || (preloaded..writer.keys.len()).for_each(|at| writer.insert(at)));
    let other = second_read.map(|read| {
        let fixture = Arc::clone(fixture);
        thread::spawn(move || read(&fixture))
    });
    read(fixture);
    other.into_iter().for_each(|other| other.join().expect("the second reader thread panicked"));
    writer.join().expect("the writer thread panicked");
    (0..fixture.keys.len()).for_each(|at| fixture.check_get(at));
}

/// Fails if any of these bugs is introduced:
/// - `Leaf::append` stores `count` with Relaxed, so a reader sees a slot that is being written.
/// - `Skiplist::split` installs the left leaf before it links the right tower.
/// - `set_leaf`, `publish` or `publish_root` stores with Relaxed.
#[test]
fn loom_get_finds_published_keys_during_split() {
    check("search", 3, || {
        // Insert out of key order, so that the full leaf is split rather than extended.
        let fixture = Fixture::new(b"", &[b"d", b"a", b"c", b"b", b"e"], LEAF_SLOTS - 1);
        let read = |fixture: &Fixture| {
            fixture.check_get(3);
            fixture.check_get(0);
            fixture.check_get(4);
        };
        run(&fixture, LEAF_SLOTS - 1, read, Some(|fixture| fixture.check_get(4)));
    });
}

/// Fails if the cursor loads the next tower before the leaf, or does not truncate its copy of the
/// leaf at that tower.
#[test]
fn loom_cursor_visits_each_key_once_during_split() {
    check("walk", 5, || {
        let fixture = Fixture::new(b"", &[b"d", b"a", b"c", b"b", b"e"], LEAF_SLOTS - 1);
        run(&fixture, LEAF_SLOTS - 1, |fixture| fixture.check_scan(), None);
    });
}

/// Fails if `publish_root` stores with Relaxed, or if `rebuild` publishes the root before it has
/// added the last leaf.
#[test]
fn loom_get_finds_published_keys_during_rebuild() {
    check("rebuild", 3, || {
        // Three of the keys do not match the expected prefix, which triggers a rebuild.
        let fixture = Fixture::new(b"user", &[b"user1", b"b", b"user0", b"a", b"c"], LEAF_SLOTS);
        let read = |fixture: &Fixture| {
            fixture.check_get(1);
            fixture.check_get(4);
            fixture.check_get(0);
        };
        run(&fixture, LEAF_SLOTS, read, Some(|fixture| fixture.check_get(1)));
    });
}
