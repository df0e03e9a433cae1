//! Simulates a store that keeps large records in blob files.
//!
//! The workloads write values of 8 bytes. A third of the seeds therefore lower the size from which
//! a record is large, and the others use the server's.

use crate::engine::Engine;
use crate::node::{EngineFactory, create_engine};
use crate::quorum::{Quorum, SLOPPY_QUORUM};
use crate::store::{LARGE_RECORD_BYTES, PageLimits, StoreError, StoreRequest, StoreResponse};
use bytes::Bytes;

/// A record reaches this size after one or two overwrites.
const SCALED_LARGE_RECORD_BYTES: u32 = 64;

fn is_scaled(seed: u64) -> bool {
    seed % 3 == 1
}

/// Returns the engines for the process `number` of a run. Some store no heads, as in a rolling
/// upgrade.
pub(super) fn engine_factory(seed: u64, number: u64) -> EngineFactory {
    match (is_scaled(seed), number % 4) {
        (_, 0) => create_engine,
        (true, _) => create_with_heads::<SCALED_LARGE_RECORD_BYTES>,
        (false, _) => create_with_heads::<LARGE_RECORD_BYTES>,
    }
}

fn create_with_heads<const MIN_BYTES: u32>(name: &str) -> Option<Box<dyn Engine + Send>> {
    match name {
        "quorum" | SLOPPY_QUORUM => Some(Box::new(Quorum::new().with_record_heads(MIN_BYTES))),
        _ => create_engine(name),
    }
}

/// Removes up to 11 bytes from the large records that a conditional write or a scan of heads
/// returns. Depending on `token`, that leaves a whole record, its whole head, or less.
pub(super) fn cut_short(
    seed: u64,
    token: u64,
    request: &StoreRequest,
    reply: &mut Result<StoreResponse, StoreError>,
) {
    let cut = |record: &mut Bytes| {
        if is_scaled(seed) && record.len() >= SCALED_LARGE_RECORD_BYTES as usize {
            record.truncate(record.len() - (token % 12) as usize);
        }
    };
    match (request, reply) {
        (StoreRequest::WriteIf { .. }, Ok(StoreResponse::Values(values))) => {
            values.iter_mut().flatten().for_each(cut);
        }
        (StoreRequest::Scan(.., limits), Ok(StoreResponse::Page { entries, .. }))
            if PageLimits::of(*limits).reads_heads =>
        {
            entries.iter_mut().for_each(|(_, record)| cut(record));
        }
        _ => {}
    }
}
