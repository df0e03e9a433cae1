//! Chooses the level for an ingested table, as a pure function of a [`Version`].
//!
//! An ingested table is newer than all existing data, so it can go into any level as long as
//! neither that level nor one above it overlaps its key range. The deepest such level saves the
//! most compaction work.

use crate::base::limits::LEVEL_COUNT;
use crate::base::options::KeyspaceOptions;
use crate::base::planted::{Bug, planted};
use crate::job::pick;
use crate::version::shape::Shape;

/// Returns the level for an ingested table with the key range `smallest..=largest`.
pub fn level_for(
    shape: &Shape,
    options: &KeyspaceOptions,
    smallest: &[u8],
    largest: &[u8],
) -> usize {
    let meets =
        |level: usize| shape.level(level).overlapping_tables(smallest, largest).next().is_some();
    if planted(Bug::IngestTooDeep) && !meets(LEVEL_COUNT - 1) {
        return LEVEL_COUNT - 1;
    }
    // A running compaction may write anywhere between the smallest and largest key of its inputs.
    if meets(0) || meets_work(shape, smallest, largest) {
        return 0;
    }
    let free = (1..LEVEL_COUNT).take_while(|&level| !meets(level)).last().unwrap_or(0);
    // A table above the base level would have to be compacted immediately, so use L0 instead.
    let base = pick::targets(&pick::level_bytes(shape), options).base_level;
    if free < base { 0 } else { free }
}

/// Returns true if the key range overlaps the combined range of all running compactions' inputs.
fn meets_work(shape: &Shape, smallest: &[u8], largest: &[u8]) -> bool {
    let tables = shape.levels().iter().flat_map(|level| level.tables());
    let busy = || tables.clone().filter(|table| table.is_busy()).map(|table| table.info());
    let first = busy().map(|info| &info.smallest[..]).min();
    let last = busy().map(|info| &info.largest[..]).max();
    first.zip(last).is_some_and(|(first, last)| first <= largest && smallest <= last)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::format::table_info::TableInfo;
    use crate::io::sim::SimDisk;
    use crate::mem::budget::MemoryBudget;
    use crate::mem::cache::BlockCache;
    use crate::version::table::{Table, TableContext};
    use std::path::Path;
    use std::sync::Arc;

    /// Builds a version of 1 MiB tables from (level, file number, smallest key, largest key)
    /// tuples.
    pub(in crate::job) fn shape_of(tables: &[(usize, u64, &[u8], &[u8])]) -> Shape {
        let budget = MemoryBudget::new(4 << 20);
        let context = Arc::new(TableContext {
            disk: Arc::new(SimDisk::new(1)),
            directory: "/db".into(),
            direct: false,
            cache: BlockCache::new(Arc::clone(&budget)),
            budget,
            graveyard: crate::base::sync::Mutex::default(),
        });
        let made = tables.iter().map(|&(level, table_id, smallest, largest)| {
            let (smallest, largest) = (smallest.to_vec(), largest.to_vec());
            let file_bytes = 1 << 20;
            let info =
                TableInfo { table_id, file_bytes, smallest, largest, ..TableInfo::default() };
            (level, Arc::new(Table::new(info, Arc::clone(&context))))
        });
        let made: Vec<_> = made.collect();
        Shape::default().apply(&[], &made, Path::new("/db/MANIFEST")).unwrap()
    }

    #[test]
    fn a_table_from_outside_never_goes_below_what_is_older() {
        // Reads search the levels from top to bottom and must find the newest version first.
        let options = KeyspaceOptions::default();
        let level = |shape: &Shape, smallest: &[u8], largest: &[u8]| {
            level_for(shape, &options, smallest, largest)
        };
        assert_eq!(level(&Shape::default(), b"a", b"z"), 6);
        let shape = shape_of(&[(0, 1, b"c", b"d"), (5, 2, b"m", b"p"), (6, 3, b"a", b"k")]);
        assert_eq!(level(&shape, b"d", b"e"), 0);
        assert_eq!(level(&shape, b"x", b"z"), 6);
        assert_eq!(level(&shape, b"e", b"f"), 5);
        // Level 4 is above the base level.
        assert_eq!(level(&shape, b"l", b"m"), 0);
    }

    #[test]
    fn a_table_from_outside_keeps_out_of_the_way_of_a_running_compaction() {
        // A compaction's output must not overlap any other table in its level.
        let shape = shape_of(&[(6, 2, b"c", b"d"), (6, 3, b"p", b"q")]);
        let options = KeyspaceOptions::default();
        assert_eq!(level_for(&shape, &options, b"f", b"g"), 6);
        let inputs = shape.level(6).tables();
        assert!(inputs.iter().all(|table| table.try_reserve()));
        assert_eq!(level_for(&shape, &options, b"f", b"g"), 0);
        assert_eq!(level_for(&shape, &options, b"x", b"y"), 6);
    }
}
