//! Counts of the rows that an import skipped or should draw attention to.

use crate::base::text::counted;

const SIBLING: &str = "with a sibling; a last-writer-wins keyspace keeps only the last one, and a \
    raft keyspace rejects it";

/// A number of rows, and the line of the first.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tally {
    pub(crate) count: u64,
    first_line: u64,
}

impl Tally {
    pub(super) fn add(&mut self, line: u64) {
        if self.count == 0 {
            self.first_line = line;
        }
        self.count += 1;
    }
}

/// One [`Tally`] for each kind of row. [`Tallies::describe`] defines the kinds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tallies {
    pub(super) before_start: Tally,
    pub(crate) blank: Tally,
    pub(crate) expired: Tally,
    pub(crate) duplicate: Tally,
    pub(super) sibling: Tally,
    pub(super) spaces_kept: Tally,
    pub(super) extra_cells: Tally,
    pub(super) total: Tally,
    pub(super) rounded: Tally,
    pub(super) decimal_key: Tally,
}

impl Tallies {
    /// Returns one message for each kind of row that occurred.
    pub(crate) fn describe(&self) -> Vec<String> {
        let kinds = [
            (self.before_start, "skipped because of --from-line"),
            (self.blank, "skipped as blank"),
            (self.expired, "skipped as expired"),
            (self.duplicate, "with the key of an earlier row; the last row of a key wins"),
            (self.sibling, SIBLING),
            (self.spaces_kept, "with spaces around a cell, which were kept; see --spaces"),
            (self.extra_cells, "with empty cells beyond the header, which were ignored"),
            (self.rounded, "with a cell such as 1.7E+12, which a spreadsheet may have rounded"),
            (self.decimal_key, "with a key such as 7.0, which was kept and differs from the key 7"),
            (self.total, "with a key such as \"Total\", treated as data; remove it if it is a sum"),
        ];
        let describe = |(tally, kind): (Tally, &str)| {
            format!("{} (first on line {}) {kind}", counted(tally.count, "row"), tally.first_line)
        };
        kinds.into_iter().filter(|(tally, _)| tally.count > 0).map(describe).collect()
    }
}
