//! A merging cursor, which combines several sorted sources into one sorted run.
//!
//! It uses a loser tree (Knuth, TAOCP vol. 3, 5.4.1). Each inner node stores the source that lost
//! the comparison at that node, and the overall winner is stored above the root. After a move, only
//! the winner's path is replayed. That takes log2(k) comparisons for k sources, half as many as a
//! binary heap needs.
//!
//! ```text
//!                    winner: 2
//!                       |
//!               1: loser of the final                 sources 0..k are the leaves k..2k;
//!              /                     \                the parent of node n is n / 2
//!        2: loser                 3: loser
//!       /        \               /        \
//!     4 = src 0  5 = src 1    6 = src 2   7 = src 3
//! ```
//!
//! The tree caches the *head* (abbreviated key) of each source's current key, so most comparisons
//! do not touch the keys. A head is the 8 bytes that follow a prefix shared by all current keys.
//! The prefix is 2 bytes shorter than their longest common prefix, so that it stays valid for about
//! 65,000 further keys, and it is recomputed when the merge moves beyond it. For reverse iteration
//! the heads are inverted, so the same tree finds the largest key.
//!
//! Guarantees:
//! 1. Entries are returned by user key ascending, then by tag descending. Entries with equal key
//!    and tag are ordered by source index, with the lower (newer) source first. Reverse iteration
//!    returns exactly the opposite order.
//! 2. A change of direction repositions all other sources around the current entry, so no entry is
//!    repeated or skipped.
//! 3. With a single source, calls are passed through without using the tree.
//! 4. After an error, the cursor is invalid until the next seek.
//! 5. Between moves, the sources other than the winner hold at most `IDLE_BYTES_MAX` in large
//!    blocks. The remaining blocks are released, and reloaded when their source wins.

use crate::base::cursor::{EntryCursor, SeekTarget};
use crate::base::error::Result;
use crate::base::key::{self, SequenceNumber, Tag};
use crate::base::slice::PinnedSlice;
use crate::mem::prefix::Prefix;

/// Number of trailing bytes of the common prefix that are kept in the heads.
const PREFIX_SLACK_BYTES: usize = 2;

/// Minimum number of moves between two recomputations of the prefix.
const REBUILD_MOVES_MIN: u32 = 64;

/// Bytes of large blocks that the sources other than the winner may hold.
const IDLE_BYTES_MAX: usize = 2 << 20;

/// Counts the large blocks of sources against [`IDLE_BYTES_MAX`].
#[derive(Debug, Default)]
pub(super) struct IdleBlockBudget {
    held_bytes: usize,
}

impl IdleBlockBudget {
    /// Releases the large block of `source` unless it fits in the remaining budget.
    #[inline]
    pub(super) fn keep_or_release(&mut self, source: &mut impl EntryCursor) {
        let bytes = source.releasable_bytes();
        if self.held_bytes + bytes <= IDLE_BYTES_MAX {
            self.held_bytes += bytes;
        } else {
            source.release_value();
        }
    }
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Direction {
    Forward,
    Backward,
}

/// A source's entry in the tree. `head` is inverted for reverse iteration, and is `u64::MAX` if the
/// source is exhausted.
#[derive(Clone, Copy, Debug)]
struct TreeEntry {
    head: u64,
    source: u32,
}

/// A cursor that merges several sorted cursors.
#[derive(Debug)]
pub struct MergeCursor<C> {
    sources: Vec<C>,
    /// `tree[0]` is the overall winner. The other nodes hold losers.
    tree: Vec<TreeEntry>,
    /// Scratch space for the subtree winners during a rebuild. Node `count + i` is source `i`.
    winners: Vec<TreeEntry>,
    prefix: Prefix,
    direction: Direction,
    /// Number of moves since the prefix was computed.
    moves_since_rebuild: u32,
    valid: bool,
    /// True if a source may be released, in which case each new winner must be checked.
    may_have_released_source: bool,
}

impl<C: EntryCursor> MergeCursor<C> {
    /// Creates a cursor over `sources`, which are ordered newest first. The cursor is invalid until
    /// the first seek.
    pub fn new(sources: Vec<C>) -> MergeCursor<C> {
        let tree = (0..sources.len() as u32).map(|source| TreeEntry { head: u64::MAX, source });
        MergeCursor {
            tree: tree.collect(),
            winners: vec![TreeEntry { head: u64::MAX, source: 0 }; 2 * sources.len()],
            sources,
            prefix: Prefix::default(),
            direction: Direction::Forward,
            moves_since_rebuild: 0,
            valid: false,
            may_have_released_source: false,
        }
    }

    /// Returns the underlying cursors.
    pub fn sources(&self) -> &[C] {
        &self.sources
    }

    #[inline]
    fn winner(&self) -> usize {
        self.tree[0].source as usize
    }

    #[inline(always)]
    fn current(&self) -> &C {
        assert!(self.valid, "the cursor is not positioned at an entry");
        &self.sources[self.winner()]
    }

    /// Seeks all sources to `target` and rebuilds the tree.
    fn seek_sources(&mut self, direction: Direction, target: SeekTarget<'_>) -> Result<()> {
        self.valid = false;
        C::seek_all(&mut self.sources, target)?;
        self.direction = direction;
        self.rebuild_tree();
        self.enforce_idle_budget()
    }

    /// Calls [`release_idle_and_load_winner`](Self::release_idle_and_load_winner) if needed, after
    /// all sources have moved.
    #[inline]
    fn enforce_idle_budget(&mut self) -> Result<()> {
        self.may_have_released_source = false;
        let is_large = |source: &C| source.is_released() || source.releasable_bytes() > 0;
        if self.sources.iter().any(is_large) { self.release_idle_and_load_winner() } else { Ok(()) }
    }

    /// Releases surplus blocks and loads the winner. A released source may expose only a bound on
    /// its key, so its path is replayed after loading.
    #[cold]
    fn release_idle_and_load_winner(&mut self) -> Result<()> {
        self.may_have_released_source = true;
        while self.valid {
            let (winner, mut budget) = (self.winner(), IdleBlockBudget::default());
            for (index, source) in self.sources.iter_mut().enumerate() {
                if index != winner {
                    budget.keep_or_release(source);
                }
            }
            if !self.sources[winner].is_released() {
                break;
            }
            self.valid = false;
            self.sources[winner].load_value()?;
            self.replay();
        }
        Ok(())
    }

    /// Recomputes the common prefix and rebuilds the whole tree.
    fn rebuild_tree(&mut self) {
        let count = self.sources.len();
        self.moves_since_rebuild = 0;
        if count <= 1 {
            self.valid = self.sources.first().is_some_and(C::valid);
            return;
        }
        self.update_prefix();
        for source in 0..count {
            self.winners[count + source] = self.tree_entry(source);
        }
        for node in (1..count).rev() {
            let (left, right) = (self.winners[2 * node], self.winners[2 * node + 1]);
            let (winner, loser) =
                if self.is_before(left, right) { (left, right) } else { (right, left) };
            self.winners[node] = winner;
            self.tree[node] = loser;
        }
        self.tree[0] = self.winners[1];
        self.valid = self.sources[self.winner()].valid();
    }

    fn update_prefix(&mut self) {
        let mut keys = self.sources.iter().filter(|source| source.valid()).map(C::key);
        let Some(first) = keys.next() else { return };
        let shared_length = keys.map(|key| key::common_prefix_len(first, key)).min().unwrap_or(0);
        let bytes = &first[..shared_length.saturating_sub(PREFIX_SLACK_BYTES)];
        if bytes != self.prefix.bytes() {
            self.prefix = Prefix::new(bytes);
        }
    }

    #[inline(always)]
    fn tree_entry(&self, source: usize) -> TreeEntry {
        let cursor = &self.sources[source];
        let head = if cursor.valid() {
            let head = self.prefix.head(cursor.key());
            if self.direction == Direction::Forward { head } else { !head }
        } else {
            u64::MAX
        };
        TreeEntry { head, source: source as u32 }
    }

    /// Returns true if `left` comes before `right` in the current direction.
    #[inline]
    fn is_before(&self, left: TreeEntry, right: TreeEntry) -> bool {
        if left.head != right.head {
            return left.head < right.head;
        }
        self.is_before_by_full_key(left, right)
    }

    #[inline(never)]
    fn is_before_by_full_key(&self, left: TreeEntry, right: TreeEntry) -> bool {
        let (a, b) = (&self.sources[left.source as usize], &self.sources[right.source as usize]);
        if !a.valid() || !b.valid() {
            return a.valid();
        }
        let order = (a.key().cmp(b.key()))
            .then_with(|| b.tag().cmp(&a.tag()))
            .then(left.source.cmp(&right.source));
        if self.direction == Direction::Forward { order.is_lt() } else { order.is_gt() }
    }

    /// Replays the winner's path to the root after the winner has moved.
    #[inline(always)]
    fn replay(&mut self) {
        let count = self.sources.len();
        let mut winner = self.tree_entry(self.winner());
        self.moves_since_rebuild = self.moves_since_rebuild.saturating_add(1);
        if winner.head == u64::MAX
            && self.moves_since_rebuild >= REBUILD_MOVES_MIN
            && self.is_outside_prefix()
        {
            return self.rebuild_tree();
        }
        let mut node = (winner.source as usize + count) / 2;
        while node > 0 {
            let other = self.tree[node];
            let overtaken = self.is_before(other, winner);
            self.tree[node] = if overtaken { winner } else { other };
            winner = if overtaken { other } else { winner };
            node /= 2;
        }
        self.tree[0] = winner;
        self.valid = winner.head != u64::MAX || self.sources[winner.source as usize].valid();
    }

    /// Returns true if the source that just moved is at a key that does not start with the prefix.
    #[cold]
    fn is_outside_prefix(&self) -> bool {
        let source = &self.sources[self.winner()];
        source.valid() && !self.prefix.matches(source.key())
    }

    /// Advances the winner in the current direction by calling `step`, and updates the tree.
    #[inline(always)]
    fn advance(&mut self, step: impl FnOnce(&mut C) -> Result<()>) -> Result<()> {
        assert!(self.valid, "the cursor is not positioned at an entry");
        self.valid = false;
        let winner = self.winner();
        step(&mut self.sources[winner])?;
        if self.sources.len() == 1 {
            self.valid = self.sources[0].valid();
            return Ok(());
        }
        let is_large = self.sources[winner].releasable_bytes() > 0;
        self.replay();
        if is_large || self.may_have_released_source && self.sources[self.winner()].is_released() {
            return self.release_idle_and_load_winner();
        }
        Ok(())
    }

    /// Reverses the direction and moves by one entry. Repositions all other sources around the
    /// current entry (guarantee 2), moves the winner, and rebuilds the tree.
    #[cold]
    fn reverse_and_advance(&mut self, direction: Direction) -> Result<()> {
        assert!(self.valid, "the cursor is not positioned at an entry");
        self.valid = false;
        self.direction = direction;
        let winner = self.winner();
        let (key, tag) = (self.sources[winner].key().to_vec(), self.sources[winner].tag());
        let mut budget = IdleBlockBudget::default();
        for (index, source) in self.sources.iter_mut().enumerate() {
            if index == winner {
                match direction {
                    Direction::Forward => source.next()?,
                    Direction::Backward => source.prev()?,
                }
                budget.keep_or_release(source);
                continue;
            }
            source.seek(&key, tag)?;
            // An equal entry in a newer source sorts before the current one.
            let is_before =
                index < winner && source.valid() && source.tag() == tag && source.key() == key;
            match direction {
                Direction::Forward if is_before => source.next()?,
                Direction::Backward if is_before => {}
                Direction::Forward => {}
                Direction::Backward if source.valid() => source.prev()?,
                Direction::Backward => source.seek_to_last()?,
            }
            budget.keep_or_release(source);
        }
        self.rebuild_tree();
        self.enforce_idle_budget()
    }
}

impl<C: EntryCursor> EntryCursor for MergeCursor<C> {
    #[inline]
    fn valid(&self) -> bool {
        self.valid
    }

    #[inline(always)]
    fn key(&self) -> &[u8] {
        self.current().key()
    }

    #[inline(always)]
    fn tag(&self) -> Tag {
        self.current().tag()
    }

    #[inline(always)]
    fn value(&self) -> &[u8] {
        self.current().value()
    }

    fn pin_value(&self) -> PinnedSlice {
        self.current().pin_value()
    }

    fn seek_to(&mut self, target: SeekTarget<'_>) -> Result<()> {
        let direction = if target.is_forward() { Direction::Forward } else { Direction::Backward };
        self.seek_sources(direction, target)
    }

    #[inline(always)]
    fn next(&mut self) -> Result<()> {
        if self.direction != Direction::Forward {
            return self.reverse_and_advance(Direction::Forward);
        }
        self.advance(C::next)
    }

    #[inline]
    fn prev(&mut self) -> Result<()> {
        if self.direction != Direction::Backward {
            return self.reverse_and_advance(Direction::Backward);
        }
        self.advance(C::prev)
    }

    fn next_skipping_covered(
        &mut self,
        key: Option<&[u8]>,
        tombstone_sequence: SequenceNumber,
    ) -> Result<()> {
        if self.direction != Direction::Forward {
            return self.reverse_and_advance(Direction::Forward);
        }
        self.advance(|source| source.next_skipping_covered(key, tombstone_sequence))
    }

    fn prev_skipping_covered(
        &mut self,
        key: &[u8],
        tombstone_sequence: SequenceNumber,
    ) -> Result<()> {
        if self.direction != Direction::Backward {
            return self.reverse_and_advance(Direction::Backward);
        }
        self.advance(|source| source.prev_skipping_covered(key, tombstone_sequence))
    }

    fn releasable_bytes(&self) -> usize {
        if self.valid { self.current().releasable_bytes() } else { 0 }
    }

    fn release_value(&mut self) {
        if self.valid {
            let winner = self.winner();
            self.sources[winner].release_value();
        }
    }

    fn is_released(&self) -> bool {
        self.valid && self.current().is_released()
    }

    fn load_value(&mut self) -> Result<()> {
        self.release_idle_and_load_winner()
    }
}

#[cfg(test)]
pub(super) mod tests;
