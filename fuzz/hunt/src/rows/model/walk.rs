//! Moves a cursor randomly and checks each position against the oracle.

use super::oracle::{Oracle, Time, show};
use super::world::failed;
use crate::drive::{Random, Failure};
use crate::world::Keys;
use std::ops::Bound;
use treering_lsm::{Cursor, Error, Keyspace, ReadOptions};

/// A database cursor with its keyspace, read time and bounds, from which the oracle predicts each
/// move.
#[derive(Debug)]
pub(super) struct Walk {
    cursor: Cursor,
    at: usize,
    time: Time,
    lower: Option<Vec<u8>>,
    upper: Option<Vec<u8>>,
    /// The current key, or `None` if the cursor is not positioned on an entry.
    here: Option<Vec<u8>>,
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

impl Walk {
    /// Opens a cursor. `options` must select the state that corresponds to the oracle's `time`.
    pub(super) fn new(
        keyspace: &Keyspace,
        at: usize,
        time: Time,
        options: ReadOptions,
    ) -> Result<Walk, Error> {
        let cursor = keyspace.cursor(&options)?;
        let (lower, upper) = (options.lower_bound, options.upper_bound);
        Ok(Walk { cursor, at, time, lower, upper, here: None })
    }

    /// Returns the index of the cursor's keyspace.
    pub(super) fn keyspace(&self) -> usize {
        self.at
    }

    /// Returns the oracle time that the cursor reads at.
    pub(super) fn time(&self) -> Time {
        self.time
    }

    /// Performs `moves` random moves, mostly in one direction, and checks each result.
    pub(super) fn wander(
        &mut self,
        moves: u64,
        random: &mut Random,
        keys: &Keys,
        oracle: &Oracle,
    ) -> Result<(), Failure> {
        let mut target = Vec::new();
        let ahead = if random.one_in(2) { Move::Next } else { Move::Prev };
        for index in 0..moves {
            let draw =
                if index == 0 && self.here.is_none() { random.below(6) } else { random.below(24) };
            let mut step = match draw {
                0 => Move::First,
                1 => Move::Last,
                2 | 3 => Move::Seek,
                4 | 5 => Move::SeekForPrev,
                6 => Move::Next,
                7 => Move::Prev,
                _ => ahead,
            };
            // An unpositioned cursor cannot step, so seek instead.
            if self.here.is_none() && matches!(step, Move::Next | Move::Prev) {
                step = Move::Seek;
            }
            if matches!(step, Move::Seek | Move::SeekForPrev) {
                keys.draw(random, &mut target);
            }
            self.go(step, &target, oracle)?;
        }
        Ok(())
    }

    fn go(&mut self, step: Move, target: &[u8], oracle: &Oracle) -> Result<(), Failure> {
        let lower = self.lower.as_deref().map_or(Bound::Unbounded, Bound::Included);
        let upper = self.upper.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let from = match &self.lower {
            Some(lower) if &lower[..] > target => Bound::Included(&lower[..]),
            _ => Bound::Included(target),
        };
        let to = match &self.upper {
            Some(upper) if &upper[..] <= target => Bound::Excluded(&upper[..]),
            _ => Bound::Included(target),
        };
        let here = self.here.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let (at, time) = (self.at, self.time);
        let (moved, is_first, bounds) = match step {
            Move::First => (self.cursor.seek_to_first(), true, (lower, upper)),
            Move::Last => (self.cursor.seek_to_last(), false, (lower, upper)),
            Move::Seek => (self.cursor.seek(target), true, (from, upper)),
            Move::SeekForPrev => (self.cursor.seek_for_prev(target), false, (lower, to)),
            Move::Next => (self.cursor.next(), true, (here, upper)),
            Move::Prev => (self.cursor.prev(), false, (lower, here)),
        };
        let moved = moved.map_err(failed)?;
        let found = self.cursor.valid().then(|| (self.cursor.key(), self.cursor.value()));
        let expected = match is_first {
            true => oracle.first_in(at, time, bounds, found),
            false => oracle.last_in(at, time, bounds, found),
        };
        if found != expected || moved != found.is_some() {
            return Err(format!(
                "{step:?} {} on a cursor at time {time} (bounds {:?}, {:?}): found {:?}, expected {:?}",
                show(target),
                self.lower.as_deref().map(show),
                self.upper.as_deref().map(show),
                found.map(|(key, value)| (show(key), show(value))),
                expected.map(|(key, value)| (show(key), show(value)))
            ));
        }
        match (expected, &mut self.here) {
            (Some((key, _)), Some(here)) => {
                here.clear();
                here.extend_from_slice(key);
            }
            (expected, here) => *here = expected.map(|(key, _)| key.to_vec()),
        }
        Ok(())
    }
}
