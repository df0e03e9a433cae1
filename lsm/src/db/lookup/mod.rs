//! The search for one key in memtables and tables, including the collection of merge operands.
//! Blocking, batched and asynchronous reads share it. `conflict` searches for newer writes instead.

mod conflict;
mod merge_context;
mod search;

pub(crate) use conflict::ConflictChecker;
pub(crate) use merge_context::{BaseValue, MergeContext, Resolution};
pub(crate) use search::{
    CandidateTables, GetResult, KeySearch, SearchOutcome, finish_cached, search_memtables,
};
