//! Instrumentation for the rest of the `db` module: event listeners and their queue, latency
//! histograms, write counters and tracing spans. The `stats` module builds reports from this data.

mod event_queue;
mod histograms;
mod listener;
pub(crate) mod spans;
mod write_counters;

pub use listener::{
    BackgroundFailed, BackgroundRecovered, Closed, CompactionBegun, CompactionEnded,
    CompactionReason, DiskFull, DiskHasSpace, EventListener, EventTable, EventsMissed, FlushBegun,
    FlushEnded, Ingested, Job, LogReleased, LogSegmentStarted, Opened, PENDING_EVENTS_MAX,
    Poisoned, StallBegun, StallEnded, TableCreated, TableDeleted, WriteThrottle,
    WriteThrottleChanged,
};

pub(crate) use event_queue::EventQueue;
pub(crate) use histograms::{Histograms, TimedOperation};
pub(crate) use spans::span;
pub(crate) use write_counters::WriteCounters;
