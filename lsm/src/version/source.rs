//! The inputs of a merging cursor. [`Source`] is an enum rather than a trait object to avoid a
//! virtual call on every step.

use crate::base::cursor::{EntryCursor, SeekTarget};
use crate::base::error::Result;
use crate::base::key::{SequenceNumber, Tag};
use crate::base::slice::PinnedSlice;
use crate::file::table_cursor::TableCursor;
use crate::mem::memtable_cursor::MemtableCursor;
use crate::version::level_cursor::LevelCursor;
use crate::version::seek;

/// A cursor over one sorted input of a merge.
#[derive(Debug)]
pub enum Source {
    /// A memtable.
    Memtable(MemtableCursor),
    /// A single table.
    Table(Box<TableCursor>),
    /// A sorted level.
    Level(Box<LevelCursor>),
}

macro_rules! each {
    ($self:expr, $cursor:ident => $call:expr) => {
        match $self {
            Source::Memtable($cursor) => $call,
            Source::Table($cursor) => $call,
            Source::Level($cursor) => $call,
        }
    };
}

impl EntryCursor for Source {
    #[inline(always)]
    fn valid(&self) -> bool {
        each!(self, cursor => cursor.valid())
    }

    #[inline(always)]
    fn key(&self) -> &[u8] {
        each!(self, cursor => cursor.key())
    }

    #[inline(always)]
    fn tag(&self) -> Tag {
        each!(self, cursor => cursor.tag())
    }

    #[inline(always)]
    fn value(&self) -> &[u8] {
        each!(self, cursor => cursor.value())
    }

    fn pin_value(&self) -> PinnedSlice {
        each!(self, cursor => cursor.pin_value())
    }

    fn seek_to(&mut self, target: SeekTarget<'_>) -> Result<()> {
        each!(self, cursor => cursor.seek_to(target))
    }

    #[inline(always)]
    fn next(&mut self) -> Result<()> {
        each!(self, cursor => cursor.next())
    }

    #[inline]
    fn prev(&mut self) -> Result<()> {
        each!(self, cursor => cursor.prev())
    }

    fn next_skipping_covered(
        &mut self,
        key: Option<&[u8]>,
        tombstone_sequence: SequenceNumber,
    ) -> Result<()> {
        match self {
            Source::Memtable(cursor) if cursor.newest_sequence() < tombstone_sequence => {
                cursor.skip_to(key)
            }
            Source::Memtable(cursor) => cursor.next(),
            Source::Table(cursor) if cursor.sequence_max() < tombstone_sequence => {
                cursor.skip_to(key)
            }
            Source::Table(cursor) => cursor.next(),
            Source::Level(cursor) => cursor.next_skipping_covered(key, tombstone_sequence),
        }
    }

    fn prev_skipping_covered(
        &mut self,
        key: &[u8],
        tombstone_sequence: SequenceNumber,
    ) -> Result<()> {
        match self {
            Source::Memtable(cursor) if cursor.newest_sequence() < tombstone_sequence => {
                cursor.seek_before(key)
            }
            Source::Memtable(cursor) => cursor.prev(),
            Source::Table(cursor) if cursor.sequence_max() < tombstone_sequence => {
                cursor.seek_before(key)
            }
            Source::Table(cursor) => cursor.prev(),
            Source::Level(cursor) => cursor.prev_skipping_covered(key, tombstone_sequence),
        }
    }

    #[inline]
    fn releasable_bytes(&self) -> usize {
        each!(self, cursor => cursor.releasable_bytes())
    }

    fn release_value(&mut self) {
        each!(self, cursor => cursor.release_value())
    }

    #[inline]
    fn is_released(&self) -> bool {
        each!(self, cursor => cursor.is_released())
    }

    fn load_value(&mut self) -> Result<()> {
        each!(self, cursor => cursor.load_value())
    }

    #[inline]
    fn seek_all(sources: &mut [Source], target: SeekTarget<'_>) -> Result<()> {
        seek::seek_all(sources, target)
    }
}
