//! Tests of the `visible` module. A numbered guarantee refers to that module's documentation.

use super::*;
use crate::base::merge::Append;
use crate::base::range_tombstones::RangeTombstones;
use crate::version::merge::MergeCursor;
use crate::version::merge::tests::{Entries, VecCursor, random_key};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound;
use treering_random::Random;

type TestCursor = VisibleCursor<VecCursor>;

fn put(key: &str, sequence: u64) -> (Vec<u8>, Reverse<Tag>, Vec<u8>) {
    let value = sequence.to_string().into_bytes();
    (key.into(), Reverse(Tag::new(sequence, Kind::Put)), value)
}

fn delete(key: &str, sequence: u64) -> (Vec<u8>, Reverse<Tag>, Vec<u8>) {
    (key.into(), Reverse(Tag::new(sequence, Kind::Delete)), vec![])
}

fn cursor_over(
    entries: Entries,
    snapshot: u64,
    lower: Option<&str>,
    upper: Option<&str>,
) -> TestCursor {
    let bound = |bound: Option<&str>| bound.map(|bound| bound.as_bytes().to_vec());
    VisibleCursor::new(VecCursor::new(entries), snapshot, bound(lower), bound(upper))
}

#[test]
fn random_moves_match_model() {
    // Guarantee 1, over a merging cursor with long version chains, bounds and random snapshots.
    for seed in 0..80 {
        println!("seed {seed}");
        let mut random = Random::new(seed);
        let (count, keys) = (random.below(400) + 1, random.below(60) + 1);
        let keys: Vec<_> = (0..keys).map(|_| random_key(&mut random)).collect();
        let any_key = |random: &mut Random| keys[random.below(keys.len() as u64) as usize].clone();
        let mut per_source = vec![Entries::new(); 3];
        let mut versions = BTreeMap::new();
        let mut tombstones = RangeTombstones::default();
        let hot_key = any_key(&mut random);
        for sequence in 0..count {
            let key = if random.one_in(3) { hot_key.clone() } else { any_key(&mut random) };
            if seed % 2 == 0 && random.one_in(20) {
                let end = any_key(&mut random);
                tombstones.add(&key, &end, sequence);
                for key in keys.iter().filter(|k| **k >= key && (end.is_empty() || **k < end)) {
                    versions.insert((key.clone(), sequence), (Kind::DeleteRange, vec![]));
                }
                continue;
            }
            let kind = match random.below(if seed % 3 == 0 { 3 } else { 6 }) {
                0 => Kind::Delete,
                1 | 2 => Kind::Put,
                _ => Kind::Merge,
            };
            let value = sequence.to_le_bytes().to_vec();
            let tag = Tag::new(sequence, kind);
            per_source[random.below(3) as usize].push((key.clone(), Reverse(tag), value.clone()));
            versions.insert((key, sequence), (kind, value));
        }
        for _ in 0..12 {
            let snapshot = random.below(count + 1);
            let mut bound = || random.one_in(2).then(|| any_key(&mut random));
            let (lower, upper) = (bound(), bound());
            let mut model = BTreeMap::new();
            for ((key, sequence), (kind, value)) in &versions {
                let is_inside = lower.as_ref().is_none_or(|lower| key >= lower)
                    && upper.as_ref().is_none_or(|upper| key < upper);
                if *sequence <= snapshot && is_inside {
                    match kind {
                        Kind::Put => drop(model.insert(key.clone(), value.clone())),
                        Kind::Delete | Kind::DeleteRange => drop(model.remove(key)),
                        // The merge operator is `Append`.
                        Kind::Merge => model.entry(key.clone()).or_default().extend(value),
                    }
                }
            }
            let merge = MergeCursor::new(per_source.iter().cloned().map(VecCursor::new).collect());
            let range_tombstones =
                RangeTombstoneLookup::from_tombstones(tombstones.clone(), snapshot);
            let mut cursor = VisibleCursor::new(merge, snapshot, lower, upper)
                .with_range_tombstones(range_tombstones)
                .with_merge_operator(Some(Arc::new(Append)));
            for _ in 0..80 {
                let target =
                    if random.one_in(2) { any_key(&mut random) } else { random_key(&mut random) };
                let current_key = cursor.valid().then(|| cursor.key().to_vec());
                let (is_valid, expected) = match (random.below(10), current_key) {
                    (0, _) => (cursor.seek_to_first(), model.iter().next()),
                    (1, _) => (cursor.seek_to_last(), model.iter().next_back()),
                    (2, _) => (cursor.seek(&target), model.range(target..).next()),
                    (3, _) => (cursor.seek_for_prev(&target), model.range(..=target).next_back()),
                    (4..7, Some(current_key)) => {
                        let keys_after = (Bound::Excluded(current_key), Bound::Unbounded);
                        (cursor.next(), model.range(keys_after).next())
                    }
                    (_, Some(current_key)) => {
                        (cursor.prev(), model.range(..current_key).next_back())
                    }
                    (_, None) => continue,
                };
                assert_eq!(is_valid.unwrap(), expected.is_some());
                assert_eq!(cursor.valid(), expected.is_some());
                if let Some((key, value)) = expected {
                    assert_eq!((cursor.key(), cursor.value()), (&key[..], &value[..]));
                    assert_eq!(cursor.pin_value(), value);
                }
            }
        }
    }
}

#[test]
fn tombstones_beyond_a_bound_are_not_scanned() {
    // Checks guarantee 2 in the module documentation.
    let mut entries: Entries = (0..1000).map(|n| delete(&format!("a{n:04}"), n)).collect();
    entries.extend((0..1000).map(|n| delete(&format!("z{n:04}"), n)));
    entries.push(put("m", 5));
    let mut cursor = cursor_over(entries, 2000, Some("b"), Some("n"));
    assert!(cursor.seek_to_first().unwrap());
    assert!(!cursor.next().unwrap());
    assert!(cursor.seek_to_last().unwrap());
    assert!(!cursor.prev().unwrap());
    assert!(!cursor.seek(b"n").unwrap());
    assert!(!cursor.seek_for_prev(b"a").unwrap());
    assert!(cursor.inner().steps < 12, "{} steps", cursor.inner().steps);
}

#[test]
fn range_deleted_entries_are_skipped_by_seeking() {
    let old: Entries = (1000..4000).map(|n| put(&format!("k{n}"), n)).collect();
    let mut mixed: Entries = (1000..4000).map(|n| put(&format!("k{n}"), n)).collect();
    mixed.extend([put("k2500", 9000), put("a", 1), put("z", 1)]);
    for (entries, expected_keys, steps_max) in
        [(vec![old], vec![], 40), (vec![mixed], vec!["a", "k2500", "z"], 7000)]
    {
        let sources = entries.into_iter().map(VecCursor::new).collect();
        let mut tombstones = RangeTombstones::default();
        tombstones.add(b"k", b"l", 8000);
        let range_tombstones = RangeTombstoneLookup::from_tombstones(tombstones, 10_000);
        let mut cursor = VisibleCursor::new(MergeCursor::new(sources), 10_000, None, None)
            .with_range_tombstones(range_tombstones);
        let mut keys = Vec::new();
        cursor.seek_to_first().unwrap();
        while cursor.valid() {
            keys.push(String::from_utf8(cursor.key().to_vec()).unwrap());
            cursor.next().unwrap();
        }
        assert_eq!(keys, expected_keys);
        cursor.seek_to_last().unwrap();
        while cursor.valid() {
            assert_eq!(keys.pop().unwrap().as_bytes(), cursor.key());
            cursor.prev().unwrap();
        }
        assert!(keys.is_empty());
        let steps = cursor.inner().sources()[0].steps;
        assert!(steps < steps_max, "{steps} steps");
    }
}

#[test]
fn long_version_chain_is_skipped_by_seeking() {
    // Guarantee 3, in both directions, for versions that are newer than the snapshot, shadowed,
    // or below a tombstone.
    for snapshot in [500, 1500] {
        let mut entries: Entries = (100..1000).map(|n| put("hot", n)).collect();
        entries.extend((100..999).map(|n| put("gone", n)));
        entries.push(delete("gone", 999));
        entries.extend([put("a", 1), put("z", 1)]);
        let mut cursor = cursor_over(entries, snapshot, None, None);
        let mut keys = Vec::new();
        assert!(cursor.seek_to_first().unwrap());
        loop {
            keys.push((String::from_utf8(cursor.key().to_vec()).unwrap(), cursor.value().to_vec()));
            if !cursor.next().unwrap() {
                break;
            }
        }
        assert_eq!(keys.len(), if snapshot == 500 { 4 } else { 3 });
        assert!(cursor.seek_to_last().unwrap());
        while let Some(expected) = keys.pop() {
            assert_eq!((cursor.key(), cursor.value()), (expected.0.as_bytes(), &expected.1[..]));
            assert_eq!(cursor.prev().unwrap(), !keys.is_empty());
        }
        assert!(cursor.inner().steps < 100, "{} steps", cursor.inner().steps);
    }
}

#[test]
fn invalid_cursor_stays_invalid() {
    let mut cursor = cursor_over(vec![put("k", 1)], 0, None, None);
    assert!(!cursor.next().unwrap() && !cursor.prev().unwrap());
    assert!(!cursor.seek_to_first().unwrap(), "the only version is newer than the snapshot");
    assert!(!cursor.seek_to_last().unwrap());
    assert!(!cursor.valid());
}
