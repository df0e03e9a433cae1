//! Compaction filters: user callbacks that remove or modify entries during compaction.
//!
//! A filter belongs to the running program. It is not recorded on disk, and the database can be
//! opened without it. A filter's changes behave like writes made at the moment the compaction's
//! output is installed.

use crate::base::error::{Error, Result};
use crate::base::key::SequenceNumber;
use crate::base::limits::VALUE_BYTES_MAX;
use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

/// An entry passed to [`CompactionFilter::filter`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct FilterEntry<'a> {
    /// The entry's key.
    pub key: &'a [u8],
    /// The entry's value.
    pub value: &'a [u8],
    /// Sequence number of the write. It is 0 if an earlier compaction zeroed it because the entry
    /// is visible to every reader.
    pub sequence: SequenceNumber,
    /// Output level of the compaction, from 1 to 6.
    pub level: usize,
}

/// A [`CompactionFilter`]'s decision for one entry.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub enum FilterDecision {
    /// Keep the entry unchanged.
    #[default]
    Keep,
    /// Remove the entry as if the key had been deleted. Older versions of the key do not reappear.
    Remove,
    /// Replace the entry's value with this one.
    Replace(Vec<u8>),
}

/// A callback that removes or modifies entries during compaction, for example to garbage-collect
/// data by application rules.
///
/// Register a filter under the name of its keyspace in
/// [`Options::compaction_filters`](crate::Options::compaction_filters).
///
/// # When the filter runs
///
/// The filter is called for each value that is not visible to a live snapshot and not shadowed by a
/// newer entry in the same compaction. It is not called for tombstones or merge operands, but it is
/// called for the value that a compaction produces by merging operands.
///
/// An entry may be filtered many times or never, because compactions run on no fixed schedule and
/// flushes do not call the filter. Trivial moves are disabled in a keyspace that has a filter, so
/// every table is filtered on its way to the next level. Within a level, only a manual compaction
/// calls the filter.
///
/// # Consistency
///
/// Snapshot reads remain repeatable. If a snapshot is taken during a compaction in which the filter
/// changed an entry, and that snapshot is still live when the compaction finishes, the compaction
/// is rerun without the filter. Open cursors are unaffected. Transactions treat a removal as a
/// change to the key, as they do a delete.
///
/// # Failures
///
/// If the filter panics or returns a value longer than
/// [`limits::VALUE_BYTES_MAX`](crate::limits::VALUE_BYTES_MAX), the entry is kept unchanged and
/// [`Stats::filter_failures`](crate::Stats::filter_failures) is incremented.
///
/// # Examples
///
/// ```
/// use std::sync::Arc;
/// use treering_lsm::{CompactionFilter, Db, FilterEntry, FilterDecision, Options};
///
/// /// Removes sessions whose counter has reached zero.
/// #[derive(Debug)]
/// struct Sessions;
///
/// impl CompactionFilter for Sessions {
///     fn filter(&self, entry: &FilterEntry<'_>) -> FilterDecision {
///         if entry.value == b"0" { FilterDecision::Remove } else { FilterDecision::Keep }
///     }
/// }
///
/// # let directory = tempfile::tempdir()?;
/// let mut options = Options::default();
/// options.compaction_filters.push(("default".into(), Arc::new(Sessions)));
/// let db = Db::open(directory.path(), options)?;
/// db.put(b"ann", b"0")?;
/// db.put(b"bob", b"7")?;
/// db.compact()?;
/// assert!(db.get(b"ann")?.is_none() && db.get(b"bob")?.is_some());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub trait CompactionFilter: Send + Sync + Debug {
    /// Decides whether to keep, remove or replace `entry`.
    ///
    /// Background threads call this method concurrently. It must not access the database.
    fn filter(&self, entry: &FilterEntry<'_>) -> FilterDecision;
}

/// The compaction filters of a database, indexed by keyspace name.
#[derive(Clone, Debug, Default)]
pub struct CompactionFilters {
    list: Vec<(String, Arc<dyn CompactionFilter>)>,
}

impl CompactionFilters {
    /// Creates the registry from pairs of keyspace name and filter.
    ///
    /// # Errors
    /// Returns [`Error::InvalidOption`] if a keyspace has more than one filter.
    pub fn new(filters: &[(String, Arc<dyn CompactionFilter>)]) -> Result<CompactionFilters> {
        for (index, (name, _)) in filters.iter().enumerate() {
            if filters[..index].iter().any(|(other, _)| other == name) {
                let detail = format!(
                    "keyspace {name:?} has more than one filter; combine them into a single filter"
                );
                return Err(Error::invalid_option("compaction_filters", detail));
            }
        }
        Ok(CompactionFilters { list: filters.to_vec() })
    }

    /// Returns the filter for `keyspace`, if it has one.
    pub fn get(&self, keyspace: &str) -> Option<Arc<dyn CompactionFilter>> {
        let entry = self.list.iter().find(|(name, _)| name == keyspace);
        entry.map(|(_, filter)| Arc::clone(filter))
    }
}

/// Runs `filter` on `entry`. Returns `None` if the filter panics or returns an oversized value.
pub fn run_filter(
    filter: &dyn CompactionFilter,
    entry: &FilterEntry<'_>,
) -> Option<FilterDecision> {
    match catch_unwind(AssertUnwindSafe(|| filter.filter(entry))).ok()? {
        FilterDecision::Replace(value) if value.len() > VALUE_BYTES_MAX => None,
        decision => Some(decision),
    }
}
