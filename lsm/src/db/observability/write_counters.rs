//! Counters for writes, write stalls and ingests.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Cumulative counters of the write path, reported in [`Stats`](crate::Stats).
#[derive(Debug, Default)]
pub(crate) struct WriteCounters {
    pub(crate) operations: AtomicU64,
    pub(crate) bytes: AtomicU64,
    pub(crate) stalled_nanos: AtomicU64,
    pub(crate) stalls: AtomicU64,
    pub(crate) ingested_files: AtomicU64,
    pub(crate) ingested_bytes: AtomicU64,
}

impl WriteCounters {
    #[inline]
    pub(crate) fn record_write(&self, operations: u64, bytes: u64) {
        self.operations.fetch_add(operations, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn record_stall(&self, time: Duration) {
        self.stalled_nanos.fetch_add(time.as_nanos() as u64, Ordering::Relaxed);
        self.stalls.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn record_ingest(&self, files: u64, bytes: u64) {
        self.ingested_files.fetch_add(files, Ordering::Relaxed);
        self.ingested_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn reset(&self) {
        for counter in [
            &self.operations,
            &self.bytes,
            &self.stalled_nanos,
            &self.stalls,
            &self.ingested_files,
            &self.ingested_bytes,
        ] {
            counter.store(0, Ordering::Relaxed);
        }
    }
}
