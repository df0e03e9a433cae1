//! A concatenating cursor over the disjoint tables of a sorted level.

use crate::base::cursor::{EntryCursor, SeekTarget};
use crate::base::error::Result;
use crate::base::key::{SequenceNumber, Tag};
use crate::base::slice::PinnedSlice;
use crate::file::bounds::Bounds;
use crate::file::table_cursor::{TableCursor, TableCursorOptions};
use crate::version::table::Table;
use crate::version::tables::Version;
use std::sync::Arc;

/// The tables that a [`LevelCursor`] iterates over.
#[derive(Debug)]
enum Tables {
    /// A whole level of a version, which the cursor keeps alive.
    Level(Arc<Version>, usize),
    /// An explicit list of sorted, disjoint tables.
    List(Vec<Arc<Table>>),
}

impl Tables {
    #[inline]
    fn list(&self) -> &[Arc<Table>] {
        match self {
            Tables::Level(version, level) => version.level(*level).tables(),
            Tables::List(tables) => tables,
        }
    }

    fn lower_bound(&self, key: &[u8]) -> usize {
        match self {
            Tables::Level(version, level) => version.level(*level).lower_bound(key),
            Tables::List(tables) => tables.partition_point(|table| &table.info().largest[..] < key),
        }
    }
}

/// A cursor over sorted, disjoint tables. It opens each table only when it reaches it.
#[derive(Debug)]
pub struct LevelCursor {
    tables: Tables,
    options: TableCursorOptions,
    bounds: Option<Arc<Bounds>>,
    index: usize,
    current: Option<TableCursor>,
}

impl LevelCursor {
    /// Creates a cursor over all tables of a sorted level.
    pub fn over_level(
        version: Arc<Version>,
        level: usize,
        options: TableCursorOptions,
    ) -> LevelCursor {
        LevelCursor::new(Tables::Level(version, level), options)
    }

    /// Creates a cursor over `tables`, which must be sorted and disjoint.
    pub fn over_tables(tables: Vec<Arc<Table>>, options: TableCursorOptions) -> LevelCursor {
        LevelCursor::new(Tables::List(tables), options)
    }

    fn new(tables: Tables, options: TableCursorOptions) -> LevelCursor {
        LevelCursor { tables, options, bounds: None, index: usize::MAX, current: None }
    }

    /// Sets the scan bounds. The cursor does not read ahead beyond them, or step into a table that
    /// is outside them.
    pub fn set_bounds(&mut self, bounds: Arc<Bounds>) {
        self.bounds = Some(bounds);
    }

    /// Opens the only table that can contain `target`, if there is one, without seeking within it.
    /// This is the first phase of a seek.
    pub fn open_table_for(&mut self, target: SeekTarget<'_>) -> Result<()> {
        let tables = self.tables.list();
        let index = match target {
            SeekTarget::First => 0,
            SeekTarget::Last => tables.len().wrapping_sub(1),
            SeekTarget::At(key, _) => self.tables.lower_bound(key),
            SeekTarget::Before(key) => {
                let index = self.tables.lower_bound(key);
                let begins_below =
                    tables.get(index).is_some_and(|table| &table.info().smallest[..] < key);
                if begins_below { index } else { index.wrapping_sub(1) }
            }
        };
        self.open(index)
    }

    /// Returns the cursor of the currently open table.
    #[inline]
    pub fn table_cursor(&mut self) -> Option<&mut TableCursor> {
        self.current.as_mut()
    }

    /// Completes a seek, after [`open_table_for`](Self::open_table_for) has opened the table and
    /// its cursor has located the block.
    pub fn finish_seek(&mut self, target: SeekTarget<'_>) -> Result<()> {
        if let Some(cursor) = &mut self.current {
            cursor.finish_seek(target)?;
        }
        self.skip_exhausted(target.is_forward())
    }

    /// Makes table `index` the current table. There is none if `index` is out of range.
    fn open(&mut self, index: usize) -> Result<()> {
        if self.current.is_some() && self.index == index {
            return Ok(());
        }
        self.current = None;
        let Some(table) = self.tables.list().get(index) else { return Ok(()) };
        let mut cursor = table.cursor(self.options)?;
        if let Some(bounds) = &self.bounds {
            cursor.set_bounds(Arc::clone(bounds));
        }
        self.current = Some(cursor);
        self.index = index;
        Ok(())
    }

    /// Opens table `index` and seeks in it. The cursor becomes invalid if there is no such table.
    fn seek_in(&mut self, index: usize, target: SeekTarget<'_>) -> Result<()> {
        self.open(index)?;
        self.current.as_mut().map_or(Ok(()), |cursor| cursor.seek_to(target))
    }

    /// While the current table is exhausted, moves to the nearest entry of the next or previous
    /// table. A table outside the bounds ends the scan without being opened.
    fn skip_exhausted(&mut self, is_forward: bool) -> Result<()> {
        let (step, target) =
            if is_forward { (1, SeekTarget::First) } else { (-1, SeekTarget::Last) };
        while self.current.as_ref().is_some_and(|cursor| !cursor.valid()) {
            let index = self.index.wrapping_add_signed(step);
            let is_outside = |(bounds, table): (&Bounds, &Arc<Table>)| match is_forward {
                true => bounds.ends_before(&table.info().smallest),
                false => bounds.begins_after(&table.info().largest),
            };
            if self.bounds.as_deref().zip(self.tables.list().get(index)).is_some_and(is_outside) {
                self.current = None;
            } else {
                self.seek_in(index, target)?;
            }
        }
        Ok(())
    }

    #[inline]
    fn cursor(&self) -> &TableCursor {
        self.current.as_ref().expect("the cursor is not positioned at an entry")
    }
}

impl EntryCursor for LevelCursor {
    #[inline]
    fn valid(&self) -> bool {
        self.current.as_ref().is_some_and(EntryCursor::valid)
    }

    #[inline]
    fn key(&self) -> &[u8] {
        self.cursor().key()
    }

    #[inline]
    fn tag(&self) -> Tag {
        self.cursor().tag()
    }

    #[inline]
    fn value(&self) -> &[u8] {
        self.cursor().value()
    }

    fn pin_value(&self) -> PinnedSlice {
        self.cursor().pin_value()
    }

    fn seek_to(&mut self, target: SeekTarget<'_>) -> Result<()> {
        self.open_table_for(target)?;
        if let Some(cursor) = &mut self.current {
            cursor.begin_seek(target)?;
        }
        self.finish_seek(target)
    }

    /// Skips tables that the range tombstone covers entirely, without opening them.
    fn next_skipping_covered(
        &mut self,
        key: Option<&[u8]>,
        tombstone_sequence: SequenceNumber,
    ) -> Result<()> {
        let tables = self.tables.list();
        let is_older_than_tombstone =
            |table: &Table| table.info().sequence_max < tombstone_sequence;
        let ends_before = |table: &Table| key.is_none_or(|key| &table.info().largest[..] < key);
        if !tables.get(self.index).is_some_and(|table| is_older_than_tombstone(table)) {
            return self.next();
        }
        let skipped = tables[self.index..].iter();
        let skipped = skipped
            .take_while(|table| is_older_than_tombstone(table) && ends_before(table))
            .count();
        let index = self.index + skipped;
        let begins_at_key = tables.get(index).is_some_and(|table| is_older_than_tombstone(table));
        let key = key.filter(|_| begins_at_key);
        self.seek_in(index, key.map_or(SeekTarget::First, |key| SeekTarget::At(key, Tag::MAX)))?;
        self.skip_exhausted(true)
    }

    fn prev_skipping_covered(
        &mut self,
        key: &[u8],
        tombstone_sequence: SequenceNumber,
    ) -> Result<()> {
        let tables = self.tables.list();
        let is_older_than_tombstone =
            |table: &Table| table.info().sequence_max < tombstone_sequence;
        let begins_after = |table: &Table| &table.info().smallest[..] >= key;
        if !tables.get(self.index).is_some_and(|table| is_older_than_tombstone(table)) {
            return self.prev();
        }
        let skipped = tables[..=self.index].iter().rev();
        let skipped = skipped
            .take_while(|table| is_older_than_tombstone(table) && begins_after(table))
            .count();
        let index = self.index.wrapping_sub(skipped);
        let ends_before_key = tables.get(index).is_some_and(|table| is_older_than_tombstone(table));
        let target = if ends_before_key { SeekTarget::Before(key) } else { SeekTarget::Last };
        self.seek_in(index, target)?;
        self.skip_exhausted(false)
    }

    #[inline]
    fn releasable_bytes(&self) -> usize {
        self.current.as_ref().map_or(0, EntryCursor::releasable_bytes)
    }

    fn release_value(&mut self) {
        self.current.iter_mut().for_each(EntryCursor::release_value);
    }

    #[inline]
    fn is_released(&self) -> bool {
        self.current.as_ref().is_some_and(EntryCursor::is_released)
    }

    fn load_value(&mut self) -> Result<()> {
        self.current.as_mut().map_or(Ok(()), EntryCursor::load_value)
    }

    #[inline]
    fn next(&mut self) -> Result<()> {
        if let Some(cursor) = &mut self.current {
            cursor.next()?;
            if !cursor.valid() {
                return self.skip_exhausted(true);
            }
        }
        Ok(())
    }

    #[inline]
    fn prev(&mut self) -> Result<()> {
        if let Some(cursor) = &mut self.current {
            cursor.prev()?;
            if !cursor.valid() {
                return self.skip_exhausted(false);
            }
        }
        Ok(())
    }
}
