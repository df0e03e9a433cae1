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
struct World {
    memtable: Arc<Memtable>,
    published: AtomicU64,
    keys: Vec<&'static [u8]>,
}

impl World {
    /// Creates a fixture with the first `preloaded` keys already inserted.
    fn new(prefix: &[u8], keys: &[&'static [u8]], before: usize) -> Arc<World> {
        let arena = ArenaPool::new(16 << 10, 0).take(0).expect("failed to allocate an arena");
        let memtable = Arc::new(Memtable::new(arena, prefix));
        let world = World { memtable, published: AtomicU64::new(0), keys: keys.to_vec() };
        (0..before).for_each(|at| world.insert(at));
        Arc::new(world)
    }

    fn insert(&self, at: usize) {
        let tag = Tag::new(at as u64 + 1, Kind::Put);
        assert!(self.memtable.insert(self.keys[at], tag, &[at as u8]));
        self.published.store(at as u64 + 1, Ordering::Release);
    }

    /// Checks that a lookup returns the inserted value, and finds the key if it was published.
    fn look_up(&self, at: usize) {
        let published = self.published.load(Ordering::Acquire) as usize;
        match self.memtable.get(self.keys[at], u64::MAX >> 8) {
            Some((tag, value)) => {
                assert_eq!((tag.sequence(), value), (at as u64 + 1, &[at as u8][..]))
            }
            None => assert!(at >= published, "key {at} not found although {published} keys are published"),
        }
    }

    /// Checks that a cursor visits keys in order, without duplicates, including all published keys.
    fn walk(&self) {
        let published = self.published.load(Ordering::Acquire) as usize;
        let mut cursor = self.memtable.cursor();
        cursor.seek_to_first().expect("a memtable cursor does not fail");
        let mut met: Vec<Vec<u8>> = Vec::new();
        while cursor.valid() {
            assert!(met.last().is_none_or(|last| &last[..] < cursor.key()), "keys are out of order");
            met.push(cursor.key().to_vec());
            cursor.next().expect("a memtable cursor does not fail");
        }
        for key in &self.keys[..published] {
            assert!(met.iter().any(|other| other == key), "the cursor skipped a published key");
        }
    }
}

fn run(world: &Arc<World>, before: usize, look: fn(&World), other_look: Option<fn(&World)>) {
    let applier = Arc::clone(world);
    let applier =
        thread::spawn(move || (before..applier.keys.len()).for_each(|at| applier.insert(at)));
    let other = other_look.map(|look| {
        let world = Arc::clone(world);
        thread::spawn(move || look(&world))
    });
    look(world);
    other.into_iter().for_each(|other| other.join().expect("the second reader thread panicked"));
    applier.join().expect("the writer thread panicked");
    (0..world.keys.len()).for_each(|at| world.look_up(at));
}

/// Fails if any of these bugs is introduced:
/// - `Leaf::append` stores `count` with Relaxed, so a reader sees a slot that is being written.
/// - `Skiplist::split` installs the left leaf before it links the right tower.
/// - `set_leaf`, `publish` or `publish_root` stores with Relaxed.
#[test]
fn loom_a_reader_finds_what_is_published_while_its_leaf_splits() {
    check("search", 3, || {
        // Insert out of key order, so that the full leaf is split rather than extended.
        let world = World::new(b"", &[b"d", b"a", b"c", b"b", b"e"], LEAF_SLOTS - 1);
        let look = |world: &World| {
            world.look_up(3);
            world.look_up(0);
            world.look_up(4);
        };
        run(&world, LEAF_SLOTS - 1, look, Some(|world| world.look_up(4)));
    });
}

/// Fails if the cursor loads the next tower before the leaf, or does not truncate its copy of the
/// leaf at that tower.
#[test]
fn loom_a_cursor_meets_every_key_once_while_a_leaf_splits() {
    check("walk", 5, || {
        let world = World::new(b"", &[b"d", b"a", b"c", b"b", b"e"], LEAF_SLOTS - 1);
        run(&world, LEAF_SLOTS - 1, |world| world.walk(), None);
    });
}

/// Fails if `publish_root` stores with Relaxed, or if `rebuild` publishes the root before it has
/// added the last leaf.
#[test]
fn loom_a_reader_finds_what_is_published_while_the_index_is_rebuilt() {
    check("rebuild", 3, || {
        // Three of the keys do not match the expected prefix, which triggers a rebuild.
        let world = World::new(b"user", &[b"user1", b"b", b"user0", b"a", b"c"], LEAF_SLOTS);
        let look = |world: &World| {
            world.look_up(1);
            world.look_up(4);
            world.look_up(0);
        };
        run(&world, LEAF_SLOTS, look, Some(|world| world.look_up(1)));
    });
}
