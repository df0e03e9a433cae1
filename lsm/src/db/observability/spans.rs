//! `tracing` spans for long operations such as open, recovery, flush, compaction, checkpoint and
//! close. Without the Cargo feature `tracing`, a span is a zero-sized value and its fields are not
//! evaluated.
//!
//! Each span is entered on the thread that does the work, at level INFO and with target `treering`.
//! Ordinary reads and writes have no spans, because a span costs more than a read.

/// Enters a span, which is exited when the returned guard is dropped.
#[cfg(feature = "tracing")]
macro_rules! span {
    ($name:literal $($fields:tt)*) => {
        tracing::info_span!(target: "treering", $name $($fields)*).entered()
    };
}

/// Expands to [`NoSpan`], because the `tracing` feature is disabled.
#[cfg(not(feature = "tracing"))]
macro_rules! span {
    ($name:literal $($fields:tt)*) => {
        crate::db::observability::spans::NoSpan
    };
}

pub(crate) use span;

/// A placeholder for the span guard when the `tracing` feature is disabled.
#[cfg(not(feature = "tracing"))]
pub(crate) struct NoSpan;
