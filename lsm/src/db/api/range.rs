//! Range and prefix scans of a keyspace, as double-ended iterators.

use crate::base::error::Result;
use crate::base::key_range::{KeyRange, half_open_bounds, prefix_end};
use crate::base::slice::PinnedSlice;
use crate::db::api::keyspace::Keyspace;
use crate::db::read::{Cursor, ReadOptions};
use std::ops::Bound;

/// A [`DoubleEndedIterator`] over the entries of a key range, in key order. Returned by
/// [`Keyspace::range`] and [`Keyspace::prefix`].
///
/// Each item is an owned key and a pinned value. The iterator reads from one snapshot, which it
/// holds until it is dropped, and it ends after the first error. To scan without copying each key,
/// use a [`Cursor`].
#[derive(Debug)]
pub struct Range {
    front: Cursor,
    /// Created by the first call to `next_back`.
    back: Option<Cursor>,
    keyspace: Keyspace,
    options: ReadOptions,
    front_started: bool,
    is_finished: bool,
}

impl Range {
    pub(crate) fn new(keyspace: &Keyspace, mut options: ReadOptions) -> Result<Range> {
        // The two cursors are created at different times, so they need a snapshot to see the same
        // state.
        let db = &keyspace.handle.inner;
        options.snapshot.get_or_insert_with(|| db.snapshots.take(&db.current));
        let front = keyspace.cursor(&options)?;
        Ok(Range {
            front,
            back: None,
            keyspace: keyspace.clone(),
            options,
            front_started: false,
            is_finished: false,
        })
    }

    fn step_front(&mut self) -> Result<Option<(Vec<u8>, PinnedSlice)>> {
        let has_entry =
            if self.front_started { self.front.next()? } else { self.front.seek_to_first()? };
        self.front_started = true;
        let reached_back = |back: &Cursor| !back.valid() || back.key() <= self.front.key();
        if !has_entry || self.back.as_ref().is_some_and(reached_back) {
            return Ok(None);
        }
        Ok(Some((self.front.key().to_vec(), self.front.pin_value())))
    }

    fn step_back(&mut self) -> Result<Option<(Vec<u8>, PinnedSlice)>> {
        let (back, has_entry) = match &mut self.back {
            Some(back) => {
                let has_entry = back.prev()?;
                (back, has_entry)
            }
            None => {
                let back = self.back.insert(self.keyspace.cursor(&self.options)?);
                let has_entry = back.seek_to_last()?;
                (back, has_entry)
            }
        };
        let reached_front = self.front_started
            && (!self.front.valid() || (has_entry && back.key() <= self.front.key()));
        if !has_entry || reached_front {
            return Ok(None);
        }
        Ok(Some((back.key().to_vec(), back.pin_value())))
    }

    fn finish_step<T>(&mut self, step: Result<Option<T>>) -> Option<Result<T>> {
        self.is_finished |= !matches!(step, Ok(Some(_)));
        step.transpose()
    }
}

impl Iterator for Range {
    type Item = Result<(Vec<u8>, PinnedSlice)>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.is_finished {
            return None;
        }
        let step = self.step_front();
        self.finish_step(step)
    }
}

impl DoubleEndedIterator for Range {
    fn next_back(&mut self) -> Option<Self::Item> {
        if self.is_finished {
            return None;
        }
        let step = self.step_back();
        self.finish_step(step)
    }
}

impl std::iter::FusedIterator for Range {}

impl Keyspace {
    /// Returns the entry with the smallest key, or `None` if the keyspace is empty. For a snapshot
    /// or a part of the keyspace, call `next` on a [`range`](Keyspace::range) instead.
    ///
    /// # Errors
    /// Same as [`Keyspace::get_with`].
    pub fn first(&self) -> Result<Option<(Vec<u8>, PinnedSlice)>> {
        let mut cursor = self.cursor(&ReadOptions::default())?;
        Ok(cursor.seek_to_first()?.then(|| (cursor.key().to_vec(), cursor.pin_value())))
    }

    /// Returns the entry with the largest key, or `None` if the keyspace is empty. For a snapshot
    /// or a part of the keyspace, call `next_back` on a [`range`](Keyspace::range) instead.
    ///
    /// # Errors
    /// Same as [`Keyspace::get_with`].
    pub fn last(&self) -> Result<Option<(Vec<u8>, PinnedSlice)>> {
        let mut cursor = self.cursor(&ReadOptions::default())?;
        Ok(cursor.seek_to_last()?.then(|| (cursor.key().to_vec(), cursor.pin_value())))
    }

    /// Returns an iterator over the entries in `range`, in key order. The bounds in `options`, if
    /// any, narrow the range further. Use [`rev`](Iterator::rev) to scan backwards.
    ///
    /// # Errors
    /// Same as [`Keyspace::cursor`]. Read errors are returned as items of the iterator.
    ///
    /// # Examples
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let db = treering_lsm::Db::open(directory.path(), Default::default())?;
    /// let keyspace = db.default_keyspace();
    /// for name in ["ann", "bob", "cyd"] {
    ///     keyspace.put(name.as_bytes(), b"1")?;
    /// }
    /// let names = keyspace.range("b".., &Default::default())?;
    /// let names: Result<Vec<_>, _> = names.map(|entry| entry.map(|(key, _)| key)).collect();
    /// assert_eq!(names?, [b"bob", b"cyd"]);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn range(&self, range: impl KeyRange, options: &ReadOptions) -> Result<Range> {
        Range::new(self, options.clone().with_narrowed_bounds(half_open_bounds(&range)))
    }

    /// Returns an iterator over the entries whose keys start with `prefix`, in key order. The
    /// bounds in `options`, if any, narrow the range further.
    ///
    /// If [`KeyspaceOptions::prefix_bytes`](crate::KeyspaceOptions::prefix_bytes) is set and
    /// `prefix` is at least that long, the scan uses the filters to skip tables that contain no
    /// matching key.
    ///
    /// # Errors
    /// Same as [`Keyspace::range`].
    ///
    /// # Examples
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// let mut options = treering_lsm::Options::default();
    /// options.default_keyspace.prefix_bytes = Some(5);
    /// let db = treering_lsm::Db::open(directory.path(), options)?;
    /// let keyspace = db.default_keyspace();
    /// for key in ["user1/mail", "user1/name", "user2/name"] {
    ///     keyspace.put(key.as_bytes(), b"1")?;
    /// }
    /// assert_eq!(keyspace.prefix(b"user1", &Default::default())?.count(), 2);
    /// assert_eq!(keyspace.prefix(b"user3", &Default::default())?.count(), 0);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn prefix(&self, prefix: &[u8], options: &ReadOptions) -> Result<Range> {
        let bounds = (Some(prefix.to_vec()), prefix_end(prefix));
        Range::new(self, options.clone().with_narrowed_bounds(bounds))
    }
}

/// Returns the range of the keys that start with `prefix`.
pub(crate) fn prefix_range(prefix: &[u8]) -> (Bound<Vec<u8>>, Bound<Vec<u8>>) {
    (Bound::Included(prefix.to_vec()), prefix_end(prefix).map_or(Bound::Unbounded, Bound::Excluded))
}
