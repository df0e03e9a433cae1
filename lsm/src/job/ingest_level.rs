//! Chooses the level for an ingested or loaded table, as a pure function of a [`Version`].
//!
//! An ingested table is newer than all existing data, so it can go into any level as long as
//! neither that level nor one above it overlaps its key range. The deepest such level saves the
//! most compaction work.

use crate::base::limits::LEVEL_COUNT;
use crate::base::options::KeyspaceOptions;
use crate::base::planted::{Bug, planted};
use crate::job::pick;
use crate::version::tables::Version;

/// Returns the level for an ingested table with the key range `smallest..=largest`.
pub fn choose_level(
    version: &Version,
    options: &KeyspaceOptions,
    smallest: &[u8],
    largest: &[u8],
) -> usize {
    let overlaps =
        |level: usize| version.level(level).overlapping_tables(smallest, largest).next().is_some();
    // `planted` is always false except in mutation-testing builds.
    if planted(Bug::IngestTooDeep) && !overlaps(LEVEL_COUNT - 1) {
        return LEVEL_COUNT - 1;
    }
    // A running compaction may write anywhere between the smallest and largest key of its inputs.
    if overlaps(0) || overlaps_running_compactions(version, smallest, largest) {
        return 0;
    }
    let deepest_free = (1..LEVEL_COUNT).take_while(|&level| !overlaps(level)).last().unwrap_or(0);
    // A table above the base level would have to be compacted immediately, so use L0 instead.
    let base_level = pick::targets(&pick::level_bytes(version), options).base_level;
    if deepest_free < base_level { 0 } else { deepest_free }
}

/// Returns the deepest level, down to `level_max`, in which a table with this key range overlaps no
/// other and would not have to be compacted immediately. The levels above it may overlap the range.
pub(crate) fn deepest_free_level(
    version: &Version,
    options: &KeyspaceOptions,
    (smallest, largest): (&[u8], &[u8]),
    level_max: usize,
) -> Option<usize> {
    if overlaps_running_compactions(version, smallest, largest) {
        return None;
    }
    let base_level = pick::targets(&pick::level_bytes(version), options).base_level;
    (base_level..=level_max)
        .rfind(|level| version.level(*level).overlapping_tables(smallest, largest).next().is_none())
}

/// Returns true if the key range overlaps the combined range of all running compactions' inputs.
fn overlaps_running_compactions(version: &Version, smallest: &[u8], largest: &[u8]) -> bool {
    let tables = version.levels().iter().flat_map(|level| level.tables());
    let reserved_tables =
        || tables.clone().filter(|table| table.is_busy()).map(|table| table.info());
    let first = reserved_tables().map(|info| &info.smallest[..]).min();
    let last = reserved_tables().map(|info| &info.largest[..]).max();
    first.zip(last).is_some_and(|(first, last)| first <= largest && smallest <= last)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::format::table_info::TableInfo;
    use crate::io::sim::SimDisk;
    use crate::mem::budget::MemoryBudget;
    use crate::version::table::{Table, TableContext};
    use std::path::Path;
    use std::sync::Arc;

    /// Builds a version of 1 MiB tables from (level, file number, smallest key, largest key)
    /// tuples.
    pub(in crate::job) fn version_of(tables: &[(usize, u64, &[u8], &[u8])]) -> Version {
        let budget = MemoryBudget::new(4 << 20);
        let context = Arc::new(TableContext::new(Arc::new(SimDisk::new(1)), "/db".into(), budget));
        let added = tables.iter().map(|&(level, table_id, smallest, largest)| {
            let (smallest, largest) = (smallest.to_vec(), largest.to_vec());
            let file_bytes = 1 << 20;
            let info =
                TableInfo { table_id, file_bytes, smallest, largest, ..TableInfo::default() };
            (level, Arc::new(Table::new(info, Arc::clone(&context))))
        });
        let added: Vec<_> = added.collect();
        Version::default().apply(&[], &added, Path::new("/db/MANIFEST")).unwrap()
    }

    #[test]
    fn ingested_table_is_never_placed_below_older_data() {
        // Reads search the levels from top to bottom and must find the newest version first.
        let options = KeyspaceOptions::default();
        let level = |version: &Version, smallest: &[u8], largest: &[u8]| {
            choose_level(version, &options, smallest, largest)
        };
        assert_eq!(level(&Version::default(), b"a", b"z"), 6);
        let version = version_of(&[(0, 1, b"c", b"d"), (5, 2, b"m", b"p"), (6, 3, b"a", b"k")]);
        assert_eq!(level(&version, b"d", b"e"), 0);
        assert_eq!(level(&version, b"x", b"z"), 6);
        assert_eq!(level(&version, b"e", b"f"), 5);
        // Level 4 is above the base level.
        assert_eq!(level(&version, b"l", b"m"), 0);
    }

    #[test]
    fn ingested_table_avoids_running_compactions() {
        // A compaction's output must not overlap any other table in its level.
        let version = version_of(&[(6, 2, b"c", b"d"), (6, 3, b"p", b"q")]);
        let options = KeyspaceOptions::default();
        assert_eq!(choose_level(&version, &options, b"f", b"g"), 6);
        let inputs = version.level(6).tables();
        assert!(inputs.iter().all(|table| table.try_reserve()));
        assert_eq!(choose_level(&version, &options, b"f", b"g"), 0);
        assert_eq!(choose_level(&version, &options, b"x", b"y"), 6);
    }
}
