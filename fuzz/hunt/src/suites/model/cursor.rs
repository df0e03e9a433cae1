//! Moves a cursor randomly and checks each position against the oracle.

use super::harness::unexpected_error;
use super::oracle::{Oracle, Time, format_bytes};
use crate::runner::{Random, TestFailure};
use crate::workload::KeyGenerator;
use std::ops::Bound;
use treering_lsm::{Cursor, Error, Keyspace, ReadOptions};

/// A database cursor with its keyspace, read time and bounds, from which the oracle predicts each
/// move.
#[derive(Debug)]
pub(super) struct CheckedCursor {
    cursor: Cursor,
    keyspace_index: usize,
    time: Time,
    lower: Option<Vec<u8>>,
    upper: Option<Vec<u8>>,
    /// The current key, or `None` if the cursor is not positioned on an entry.
    position: Option<Vec<u8>>,
}

/// One cursor movement.
#[derive(Clone, Copy, Debug)]
enum Move {
    First,
    Last,
    Seek,
    SeekForPrev,
    Next,
    Prev,
}

impl CheckedCursor {
    /// Opens a cursor. `options` must select the state that corresponds to the oracle's `time`.
    pub(super) fn new(
        keyspace: &Keyspace,
        keyspace_index: usize,
        time: Time,
        options: ReadOptions,
    ) -> Result<CheckedCursor, Error> {
        let cursor = keyspace.cursor(&options)?;
        let (lower, upper) = (options.lower_bound, options.upper_bound);
        Ok(CheckedCursor { cursor, keyspace_index, time, lower, upper, position: None })
    }

    /// Returns the index of the cursor's keyspace.
    pub(super) fn keyspace_index(&self) -> usize {
        self.keyspace_index
    }

    /// Returns the oracle time that the cursor reads at.
    pub(super) fn time(&self) -> Time {
        self.time
    }

    /// Performs `move_count` random moves, mostly in one direction, and checks each result.
    pub(super) fn move_randomly(
        &mut self,
        move_count: u64,
        random: &mut Random,
        keys: &KeyGenerator,
        oracle: &Oracle,
    ) -> Result<(), TestFailure> {
        let mut target = Vec::new();
        let direction = if random.one_in(2) { Move::Next } else { Move::Prev };
        for index in 0..move_count {
            let roll = if index == 0 && self.position.is_none() {
                random.below(6)
            } else {
                random.below(24)
            };
            let mut movement = match roll {
                0 => Move::First,
                1 => Move::Last,
                2 | 3 => Move::Seek,
                4 | 5 => Move::SeekForPrev,
                6 => Move::Next,
                7 => Move::Prev,
                _ => direction,
            };
            // An unpositioned cursor cannot step, so seek instead.
            if self.position.is_none() && matches!(movement, Move::Next | Move::Prev) {
                movement = Move::Seek;
            }
            if matches!(movement, Move::Seek | Move::SeekForPrev) {
                keys.random_key(random, &mut target);
            }
            self.check_move(movement, &target, oracle)?;
        }
        Ok(())
    }

    fn check_move(
        &mut self,
        movement: Move,
        target: &[u8],
        oracle: &Oracle,
    ) -> Result<(), TestFailure> {
        let lower = self.lower.as_deref().map_or(Bound::Unbounded, Bound::Included);
        let upper = self.upper.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let seek_lower = match &self.lower {
            Some(lower) if &lower[..] > target => Bound::Included(&lower[..]),
            _ => Bound::Included(target),
        };
        let seek_upper = match &self.upper {
            Some(upper) if &upper[..] <= target => Bound::Excluded(&upper[..]),
            _ => Bound::Included(target),
        };
        let position = self.position.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let (keyspace_index, time) = (self.keyspace_index, self.time);
        let (moved, is_forward, bounds) = match movement {
            Move::First => (self.cursor.seek_to_first(), true, (lower, upper)),
            Move::Last => (self.cursor.seek_to_last(), false, (lower, upper)),
            Move::Seek => (self.cursor.seek(target), true, (seek_lower, upper)),
            Move::SeekForPrev => (self.cursor.seek_for_prev(target), false, (lower, seek_upper)),
            Move::Next => (self.cursor.next(), true, (position, upper)),
            Move::Prev => (self.cursor.prev(), false, (lower, position)),
        };
        let moved = moved.map_err(unexpected_error)?;
        let actual = self.cursor.valid().then(|| (self.cursor.key(), self.cursor.value()));
        let expected = match is_forward {
            true => oracle.first_expected(keyspace_index, time, bounds, actual),
            false => oracle.last_expected(keyspace_index, time, bounds, actual),
        };
        if actual != expected || moved != actual.is_some() {
            return Err(format!(
                "{movement:?} {} on a cursor at time {time} (bounds {:?}, {:?}): found {:?}, \
                 expected {:?}",
                format_bytes(target),
                self.lower.as_deref().map(format_bytes),
                self.upper.as_deref().map(format_bytes),
                actual.map(|(key, value)| (format_bytes(key), format_bytes(value))),
                expected.map(|(key, value)| (format_bytes(key), format_bytes(value)))
            ));
        }
        match (expected, &mut self.position) {
            (Some((key, _)), Some(position)) => {
                position.clear();
                position.extend_from_slice(key);
            }
            (expected, position) => *position = expected.map(|(key, _)| key.to_vec()),
        }
        Ok(())
    }
}
