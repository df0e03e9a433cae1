//! Sorts the slots of a leaf, which are stored in insertion order, for a split or a cursor.

use crate::base::key::{abbreviated_key, common_prefix_len, is_same_key};
use crate::mem::entry::{Entry, EntryOffset};
use crate::mem::leaf::{LEAF_SLOTS, Leaf};
use std::cmp::Reverse;
use std::ptr::NonNull;

/// Shorter runs of equal heads are sorted by comparing their entries.
const LONG_RUN_SLOTS: usize = 8;

/// A slot packed for sorting, with the head in the high bits and the inverted entry offset in the
/// low bits. Slots with equal heads must be ordered by comparing their entries. They usually hold
/// versions of one key, which the inversion already puts in order, newest first.
pub(super) type Pair = u128;

#[inline]
pub(super) fn pair(head: u64, entry: EntryOffset) -> Pair {
    u128::from(head) << 64 | u128::from(!entry)
}

#[inline]
pub(super) fn pair_head(pair: Pair) -> u64 {
    (pair >> 64) as u64
}

#[inline]
pub(super) fn pair_entry(pair: Pair) -> EntryOffset {
    !(pair as EntryOffset)
}

/// Fills `pairs` with the first slots of `leaf`, in entry order. `entry` finds an entry in the
/// arena at `base`. Returns false only if no 2 different keys have the same head.
#[inline]
pub(super) fn sort<'a>(
    leaf: &Leaf,
    pairs: &mut [Pair],
    base: NonNull<u8>,
    entry: impl Fn(EntryOffset) -> Entry<'a>,
) -> bool {
    let (count, sorted_count) = (pairs.len(), leaf.sorted_count(pairs.len()));
    let fill = |pairs: &mut [Pair]| {
        let slots = leaf.heads(count).iter().zip(leaf.entries(count));
        pairs.iter_mut().zip(slots).for_each(|(slot, (head, entry))| *slot = pair(*head, *entry));
    };
    if sorted_count == count {
        fill(pairs);
        return true;
    }
    let mut unordered = [0; LEAF_SLOTS];
    fill(&mut unordered);
    unordered[sorted_count..count].sort_unstable();
    merge(&unordered[..sorted_count], &unordered[sorted_count..count], pairs);
    // Runs of equal heads still need to be sorted by their full keys and tags. A split holds the
    // commit lock, so the cache misses on those entries are overlapped first.
    let mut has_runs = false;
    for pair in pairs.windows(2).filter(|pair| pair_head(pair[0]) == pair_head(pair[1])) {
        pair.iter().for_each(|pair| Entry::prefetch::<2>(base, pair_entry(*pair)));
        has_runs = true;
    }
    let (entry, mut may_collide) = (|pair| entry(pair_entry(pair)), false);
    if has_runs {
        for run in runs(pairs).filter(|run| !is_history_of_one_key(run, entry)) {
            sort_run(run, &mut unordered, entry);
            may_collide = true;
        }
    }
    may_collide
}

/// Returns whether `run` holds only versions of one key, newest first.
#[inline]
fn is_history_of_one_key<'a>(run: &[Pair], entry: impl Fn(Pair) -> Entry<'a>) -> bool {
    let (key, mut newer) = (entry(run[0]).key(), entry(run[0]).tag());
    run[1..].iter().map(|pair| entry(*pair)).all(|older| {
        older.tag() < std::mem::replace(&mut newer, older.tag()) && is_same_key(key, older.key())
    })
}

/// Returns the runs of several pairs with equal heads.
#[inline]
fn runs(pairs: &mut [Pair]) -> impl Iterator<Item = &mut [Pair]> {
    let runs = pairs.chunk_by_mut(|left, right| pair_head(*left) == pair_head(*right));
    runs.filter(|run| run.len() > 1)
}

/// Sorts pairs with equal heads.
#[inline]
fn sort_run<'a>(run: &mut [Pair], scratch: &mut [Pair], entry: impl Fn(Pair) -> Entry<'a>) {
    let order = |pair: &Pair| (entry(*pair).key(), Reverse(entry(*pair).tag()));
    if run.len() < LONG_RUN_SLOTS {
        return run.sort_unstable_by_key(order);
    }
    // Keys that end in a counter differ only after their heads. Heads from the first differing byte
    // cost less than the comparisons that they save.
    let (head, first) = (pair_head(run[0]), entry(run[0]).key());
    let shared = run.iter().map(|pair| entry(*pair).key()).fold(first, |shared, key| {
        match key.get(..shared.len()).is_some_and(|start| is_same_key(start, shared)) {
            true => shared,
            false => &shared[..common_prefix_len(shared, key)],
        }
    });
    for slot in run.iter_mut() {
        *slot = pair(abbreviated_key(entry(*slot).key(), shared.len()), pair_entry(*slot));
    }
    // The slots from before the last split come last, and are in order already.
    let sorted_start = run.windows(2).rposition(|it| it[0] > it[1]).map_or(0, |index| index + 1);
    let scratch = &mut scratch[..run.len()];
    scratch.copy_from_slice(run);
    scratch[..sorted_start].sort_unstable();
    merge(&scratch[..sorted_start], &scratch[sorted_start..], run);
    runs(run).for_each(|run| run.sort_unstable_by_key(order));
    run.iter_mut().for_each(|slot| *slot = pair(head, pair_entry(*slot)));
}

/// Merges two sorted runs, without branches that depend on the order of the pairs.
fn merge(left: &[Pair], right: &[Pair], merged: &mut [Pair]) {
    let (mut left_index, mut right_index, mut merged_index) = (0, 0, 0);
    while left_index < left.len() && right_index < right.len() {
        let (from_left, from_right) = (left[left_index], right[right_index]);
        let is_left = from_left <= from_right;
        merged[merged_index] = if is_left { from_left } else { from_right };
        left_index += usize::from(is_left);
        right_index += usize::from(!is_left);
        merged_index += 1;
    }
    let rest = if left_index < left.len() { &left[left_index..] } else { &right[right_index..] };
    merged[merged_index..].copy_from_slice(rest);
}
