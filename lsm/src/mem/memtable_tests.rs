//! Tests that compare the memtable and its cursor with a `BTreeMap` model.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::base::cursor::EntryCursor;
use crate::base::key::{Kind, SEQUENCE_MAX, Tag};
use crate::mem::arena::ArenaPool;
use crate::mem::memtable::Memtable;
use treering_random::Random;

/// The expected entries, ordered by key ascending and then tag descending.
type Model = BTreeMap<(Vec<u8>, std::cmp::Reverse<Tag>), Vec<u8>>;

fn model_key(key: &[u8], tag: Tag) -> (Vec<u8>, std::cmp::Reverse<Tag>) {
    (key.to_vec(), std::cmp::Reverse(tag))
}

fn scaled_count(full: u64) -> u64 {
    if cfg!(miri) { full / 100 + 300 } else { full }
}

/// Returns a pool whose spare arena is filled with garbage, to detect reads of stale memory.
fn stale_pool(bytes: usize) -> Arc<ArenaPool> {
    let pool = ArenaPool::new(bytes, 1);
    let arena = pool.take(0).unwrap();
    let pointer = arena.writer_guard().allocate(bytes, 8).unwrap();
    // SAFETY: all `bytes` were just allocated.
    unsafe { pointer.write_bytes(0xa5, bytes) };
    drop(arena);
    pool
}

/// Compares scans, gets and seeks on the memtable with the model.
fn check_against_model(
    memtable: &Arc<Memtable>,
    model: &Model,
    random: &mut Random,
    keys: &[Vec<u8>],
) {
    assert_eq!(memtable.len(), model.len() as u64);
    let mut cursor = memtable.cursor();
    cursor.seek_to_first().unwrap();
    for ((key, tag), value) in model {
        assert!(cursor.valid());
        assert_eq!((cursor.key(), cursor.tag(), cursor.value()), (&key[..], tag.0, &value[..]));
        cursor.next().unwrap();
    }
    assert!(!cursor.valid());
    cursor.seek_to_last().unwrap();
    for ((key, tag), value) in model.iter().rev() {
        assert!(cursor.valid());
        assert_eq!((cursor.key(), cursor.tag(), cursor.value()), (&key[..], tag.0, &value[..]));
        cursor.prev().unwrap();
    }
    assert!(!cursor.valid());
    let sequence_max = model.keys().map(|key| key.1.0.sequence()).max().unwrap_or(1);
    for _ in 0..200 {
        let mut key = keys[random.below(keys.len() as u64) as usize].clone();
        match random.below(4) {
            0 => key.push(random.next_u64() as u8),
            1 => drop(key.pop()),
            _ => {}
        }
        let sequence = random.below(sequence_max + 2);
        let tag = Tag::seek(sequence);
        let first = model.range(model_key(&key, tag)..).next();
        let expected = first
            .filter(|((other, _), _)| *other == key)
            .map(|((_, tag), value)| (tag.0, &value[..]));
        assert_eq!(memtable.get(&key, sequence), expected, "{key:?} {sequence}");
        cursor.seek(&key, tag).unwrap();
        let position_of = |cursor: &dyn EntryCursor| {
            cursor.valid().then(|| model_key(cursor.key(), cursor.tag()))
        };
        assert_eq!(position_of(&cursor), first.map(|(key, _)| key.clone()));
        // Take a few steps in random directions.
        for _ in 0..random.below(4) {
            let Some(current) = position_of(&cursor) else { break };
            let next = if random.one_in(2) {
                cursor.next().unwrap();
                model.range((Bound::Excluded(current), Bound::Unbounded)).next()
            } else {
                cursor.prev().unwrap();
                model.range(..current).next_back()
            };
            assert_eq!(position_of(&cursor), next.map(|(key, _)| key.clone()));
        }
        cursor.seek_before(&key).unwrap();
        let previous = model.range(..model_key(&key, Tag::MAX)).next_back();
        assert_eq!(position_of(&cursor), previous.map(|(key, _)| key.clone()));
    }
}

/// Inserts `count` entries with keys from `next_key`, and periodically checks against the model.
/// Depending on the seed, sequence numbers are ascending or shuffled.
fn run_against_model(
    seed: u64,
    count: u64,
    hint: &[u8],
    next_key: &mut dyn FnMut(&mut Random) -> Vec<u8>,
) {
    println!("seed {seed}");
    let mut random = Random::new(seed);
    let shuffled = random.one_in(4);
    let memtable = Arc::new(Memtable::new(stale_pool(32 << 20).take(0).unwrap(), hint));
    let (mut model, mut keys) = (Model::new(), Vec::new());
    assert_eq!(memtable.get(b"", SEQUENCE_MAX), None);
    for step in 0..count {
        let key = next_key(&mut random);
        let sequence = if shuffled { step ^ 0x2a5 } else { step };
        let kind = if random.one_in(5) { Kind::Delete } else { Kind::Put };
        let value = vec![step as u8; if kind == Kind::Put { random.below(20) as usize } else { 0 }];
        let tag = Tag::new(sequence, kind);
        assert!(memtable.insert(&key, tag, &value));
        model.insert(model_key(&key, tag), value);
        keys.push(key);
        if step.is_power_of_two() && step < 256 || step == count / 2 {
            check_against_model(&memtable, &model, &mut random, &keys);
        }
    }
    check_against_model(&memtable, &model, &mut random, &keys);
    let deletes = model.keys().filter(|key| key.1.0.kind() == Kind::Delete).count();
    assert_eq!(memtable.tombstone_count(), deletes as u64);
    let bytes: usize = model.iter().map(|(key, value)| key.0.len() + value.len()).sum();
    assert_eq!(memtable.data_bytes(), bytes as u64);
}

#[test]
fn random_keys_match_model() {
    for seed in 0..8 {
        run_against_model(seed, scaled_count(6000), b"", &mut |random| {
            random.below(1 << 40).to_string().into_bytes()
        });
        // Short keys over a small alphabet give keys that are prefixes of each other, the empty
        // key, and many versions.
        run_against_model(seed, scaled_count(4000), b"", &mut |random| {
            (0..random.below(6)).map(|_| [0, b'a', b'b', 0xff][random.below(4) as usize]).collect()
        });
        // These keys differ beyond the 8 bytes that an abbreviated key covers, so their abbreviated
        // keys collide.
        run_against_model(seed, scaled_count(4000), b"", &mut |random| {
            let (tenant, user) = (random.below(20), random.below(1000));
            format!("tenant-{tenant:06}/account-of-user-{user:06}").into_bytes()
        });
    }
}

#[test]
fn wrong_prefix_hint_does_not_affect_results() {
    // The hints sort below or above the keys, match some or none of them, and can be longer than
    // the keys.
    for seed in 0..4 {
        for hint in [&b"m"[..], b"mmmmmmmmmmmmmmmmmmmm", b"\xff\xff", b"\0"] {
            run_against_model(seed, scaled_count(3000), hint, &mut |random| {
                let start = [&b""[..], b"a", b"m", b"mm", b"mmmmmmmmmmmmmmmmmmmmm", b"z\xff"]
                    [random.below(6) as usize];
                [start, random.below(500).to_string().as_bytes()].concat()
            });
        }
        // Keys diverge from the prefix learned from the first leaf, gradually and then completely.
        let mut step = 0;
        run_against_model(seed, scaled_count(8000), b"", &mut |random| {
            step += 1;
            let family = if step < 200 || random.below(6000) > step { "user" } else { "item" };
            format!("{family}{:09}", random.below(1_000_000_000)).into_bytes()
        });
    }
}

#[test]
fn ascending_and_descending_inserts_match_model() {
    for width in [1, 4, 20] {
        let mut step = 0u32;
        run_against_model(1, scaled_count(20_000), b"", &mut |_| {
            step += 1;
            format!("{:0width$}", step * 7).into_bytes()
        });
        let mut step = 1 << 30;
        run_against_model(2, scaled_count(20_000), b"", &mut |_| {
            step -= 3;
            format!("{step:0width$}").into_bytes()
        });
        // Several interleaved ascending streams, with some out-of-order inserts into full leaves.
        let mut step = 0u32;
        run_against_model(3, scaled_count(20_000), b"", &mut |random| {
            step += 1;
            let key_number =
                if random.one_in(10) { random.below(u64::from(step)) as u32 } else { step };
            format!("stream-{}/{key_number:0width$}", step % 5).into_bytes()
        });
    }
}

#[test]
fn ascending_load_fills_its_leaves() {
    let pool = ArenaPool::new(8 << 20, 0);
    let arena = pool.take(0).unwrap();
    let memtable = Memtable::new(Arc::clone(&arena), b"");
    for n in 0..20_000u64 {
        assert!(memtable.insert(format!("{n:016}").as_bytes(), Tag::new(n, Kind::Put), &[7; 100]));
    }
    // Per entry: 136 bytes of data, 12.5 for its slot, and 26 reserved for a split by an
    // out-of-order insert.
    assert!(
        arena.used_bytes() / 20_000 < 180,
        "{} arena bytes per entry",
        arena.used_bytes() / 20_000
    );
}

#[test]
fn long_keys_and_values_match_model() {
    let value = vec![3; 1 << 20];
    let memtable =
        Arc::new(Memtable::new(ArenaPool::new(64 << 20, 0).take(0).unwrap(), b"kkkkkkkkk"));
    let mut model = Model::new();
    for n in 0..scaled_count(300) {
        let mut key = vec![b'k'; crate::base::limits::KEY_BYTES_MAX - (n % 2) as usize];
        let end = key.len() - 4;
        key[end..].copy_from_slice(&((n / 3) as u32).to_be_bytes());
        let value = if n % 100 == 7 { &value[..] } else { b"short" };
        assert!(memtable.insert(&key, Tag::new(n, Kind::Put), value));
        model.insert(model_key(&key, Tag::new(n, Kind::Put)), value.to_vec());
    }
    let keys: Vec<_> = model.keys().map(|key| key.0.clone()).collect();
    check_against_model(&memtable, &model, &mut Random::new(9), &keys);
}

#[test]
fn reused_cursor_finds_each_entry_that_was_inserted_since_its_last_seek() {
    let memtable = Arc::new(Memtable::new(stale_pool(1 << 20).take(0).unwrap(), b""));
    let (mut cursor, mut random) = (memtable.cursor(), Random::new(1));
    for sequence in 1..scaled_count(3000) {
        let (key, tag) = (random.below(50).to_be_bytes(), Tag::new(sequence, Kind::Put));
        cursor.seek(&key, Tag::MAX).unwrap();
        assert!(memtable.insert(&key, tag, b""));
        for _ in 0..2 {
            cursor.seek(&key, Tag::MAX).unwrap();
            assert_eq!((cursor.key(), cursor.tag()), (&key[..], tag));
        }
    }
}

#[test]
fn hot_key_spanning_many_leaves_matches_model() {
    for neighbours in [0, 1, 50] {
        let mut step = 0;
        run_against_model(4, scaled_count(20_000), b"", &mut |_| {
            step += 1;
            match step {
                n if n <= neighbours => format!("hot{n}").into_bytes(),
                n if n <= 2 * neighbours => format!("hop{n}").into_bytes(),
                _ => b"hot".to_vec(),
            }
        });
    }
}

#[test]
fn hot_key_has_constant_cost_per_version() {
    // Work is measured in arena bytes: there must be at most one split per 64 versions.
    let pool = ArenaPool::new(64 << 20, 0);
    let arena = pool.take(0).unwrap();
    let memtable = Memtable::new(Arc::clone(&arena), b"");
    let count = scaled_count(300_000);
    for n in 0..count {
        assert!(memtable.insert(b"counter", Tag::new(n, Kind::Put), b"12345678"));
    }
    assert!(arena.used_bytes() < count as usize * Memtable::insert_cost(7, 8) + 4096);
    assert_eq!(
        memtable.get(b"counter", SEQUENCE_MAX),
        Some((Tag::new(count - 1, Kind::Put), &b"12345678"[..]))
    );
    assert_eq!(memtable.get(b"counter", 17).unwrap().0.sequence(), 17);
}

#[test]
fn insert_into_full_arena_fails_without_changes() {
    for bytes in [4096, 64 << 10, 1 << 20] {
        let arena = stale_pool(bytes).take(0).unwrap();
        let memtables: Vec<_> =
            (0..3).map(|_| Arc::new(Memtable::new(Arc::clone(&arena), b""))).collect();
        let (mut models, mut keys) = (vec![Model::new(); 3], vec![b"x".to_vec()]);
        let mut random = Random::new(bytes as u64);
        let (mut step, mut rejected) = (0, 0);
        while rejected < 50 {
            step += 1;
            let key = random.below(1 << 30).to_string().into_bytes();
            let value = vec![1; random.below(200) as usize];
            let (index, tag) = (random.below(3) as usize, Tag::new(step, Kind::Put));
            let fits = arena.used_bytes() + Memtable::insert_cost(key.len(), value.len())
                <= arena.capacity();
            let usage_before =
                (arena.used_bytes(), memtables[index].len(), memtables[index].data_bytes());
            // An insert succeeds if and only if its cost fits (guarantee 2 of `memtable`).
            assert_eq!(memtables[index].insert(&key, tag, &value), fits);
            if fits {
                models[index].insert(model_key(&key, tag), value);
                keys.push(key);
            } else {
                rejected += 1;
                let usage_after =
                    (arena.used_bytes(), memtables[index].len(), memtables[index].data_bytes());
                assert_eq!(usage_before, usage_after);
            }
        }
        for (memtable, model) in memtables.iter().zip(&models) {
            check_against_model(memtable, model, &mut random, &keys);
        }
    }
}

#[test]
fn batch_within_its_cost_always_fits() {
    // A batch whose summed cost fits never runs out of space (guarantee 2 of `memtable`). The
    // workload splits every leaf: ascending keys, then out-of-order inserts into the full leaves
    // until the arena's budget is used up.
    for seed in 0..6 {
        let mut random = Random::new(seed);
        let pool = ArenaPool::new(600_000, 0);
        let arena = pool.take(0).unwrap();
        let memtable = Memtable::new(Arc::clone(&arena), b"");
        let entry_count_max = arena.capacity() / Memtable::insert_cost(12, 4);
        let ascending_count = entry_count_max as u64 * (seed + 1) / 8;
        for step in 0..entry_count_max as u64 {
            let is_out_of_order = step >= ascending_count;
            let key_number =
                if is_out_of_order { random.below(ascending_count.max(1)) } else { step };
            let key = format!("{key_number:08}{:04}", if is_out_of_order { step } else { 0 });
            assert!(memtable.insert(key.as_bytes(), Tag::new(step, Kind::Put), b"1234"));
        }
    }
}

#[test]
fn learned_prefix_becomes_the_next_hint() {
    let pool = ArenaPool::new(8 << 20, 1);
    let memtable = Memtable::new(pool.take(0).unwrap(), b"");
    assert_eq!(memtable.common_prefix(), b"");
    let mut random = Random::new(1);
    let mut key = || format!("user{:012}", random.below(1_000_000_000_000)).into_bytes();
    for n in 0..1000 {
        assert!(memtable.insert(&key(), Tag::new(n, Kind::Put), b""));
    }
    assert_eq!(memtable.common_prefix(), b"user");
    // A good hint is kept, and a bad one is replaced.
    for hint in [&b"user"[..], b"other", b"user0000000"] {
        let memtable = Memtable::new(pool.take(0).unwrap(), hint);
        assert_eq!(memtable.common_prefix(), hint);
        for n in 0..1000 {
            assert!(memtable.insert(&key(), Tag::new(n, Kind::Put), b""));
        }
        assert_eq!(memtable.common_prefix(), b"user");
    }
}

#[test]
fn a_pinned_value_outlives_the_memtable_and_its_generation() {
    let pool = ArenaPool::new(1 << 16, 1);
    let memtable = Arc::new(Memtable::new(pool.take(0).unwrap(), b""));
    assert!(memtable.insert(b"k", Tag::new(1, Kind::Put), b"value"));
    let mut cursor = memtable.cursor();
    cursor.seek_to_first().unwrap();
    let pinned = cursor.pin_value();
    drop((cursor, memtable));
    let other = Memtable::new(pool.take(0).unwrap(), b"");
    assert!(other.insert(b"k", Tag::new(2, Kind::Put), b"other"));
    assert_eq!(pinned, b"value");
}

/// Runs one writer and two readers. A shared counter gives the readers the number of published
/// entries.
fn run_readers_with_writer(next_key: &(dyn Fn(u64) -> Vec<u8> + Sync)) {
    // Miri is slow, and a few splits are enough for it to detect a data race.
    let (count, get_count) = if cfg!(miri) { (220, 3) } else { (30_000, 50) };
    let memtable = Arc::new(Memtable::new(stale_pool(count as usize * 500).take(0).unwrap(), b""));
    let published = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for reader in 0..2 {
            let (memtable, published) = (&memtable, &published);
            scope.spawn(move || {
                let mut random = Random::new(reader);
                loop {
                    let published_count = published.load(Ordering::Acquire);
                    for _ in 0..if published_count == 0 { 0 } else { get_count } {
                        let n = random.below(published_count);
                        let key = next_key(n);
                        let (tag, value) = memtable.get(&key, n).unwrap();
                        assert_eq!((tag.sequence(), value), (n, &n.to_le_bytes()[..]));
                        // The newest version must be at least as new, and its value must match its
                        // tag.
                        let (tag, value) = memtable.get(&key, SEQUENCE_MAX).unwrap();
                        assert!(tag.sequence() >= n);
                        assert_eq!(value, tag.sequence().to_le_bytes());
                    }
                    let mut cursor = memtable.cursor();
                    let mut visited = 0;
                    let mut last: Option<(Vec<u8>, std::cmp::Reverse<Tag>)> = None;
                    let forward = random.one_in(2);
                    if forward {
                        cursor.seek_to_first().unwrap();
                    } else {
                        cursor.seek_to_last().unwrap();
                    }
                    while cursor.valid() {
                        let current = model_key(cursor.key(), cursor.tag());
                        assert_eq!(cursor.value(), cursor.tag().sequence().to_le_bytes());
                        if let Some(last) = last {
                            assert!(if forward { last < current } else { last > current });
                        }
                        visited += u64::from(cursor.tag().sequence() < published_count);
                        last = Some(current);
                        if forward {
                            cursor.next().unwrap();
                        } else {
                            cursor.prev().unwrap();
                        }
                    }
                    assert_eq!(visited, published_count);
                    if published_count == count {
                        break;
                    }
                }
            });
        }
        for n in 0..count {
            assert!(memtable.insert(&next_key(n), Tag::new(n, Kind::Put), &n.to_le_bytes()));
            published.store(n + 1, Ordering::Release);
        }
    });
}

#[test]
fn concurrent_readers_see_all_published_entries() {
    let scatter = |n: u64| n.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    run_readers_with_writer(&|n| scatter(n).to_be_bytes().to_vec());
    run_readers_with_writer(&|n| format!("{n:020}").into_bytes());
    // Few keys with many versions. Then keys that diverge from the first prefix, so that the index
    // is rebuilt while readers are active.
    run_readers_with_writer(&|n| format!("a-prefix-shared-by-all/{}", n % 50).into_bytes());
    run_readers_with_writer(&|n| {
        format!("{}{}", ["user", "unit", "item"][(n / 1000).min(2) as usize], scatter(n))
            .into_bytes()
    });
}
