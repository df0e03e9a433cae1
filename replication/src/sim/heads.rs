//! Simulates a store that keeps large records in blob files.
//!
//! The workloads write values of 8 bytes. A third of the seeds therefore lower the size from which
//! a record is large, and the others use the server's.

use crate::engine::Engine;
use crate::node::{EngineFactory, create_engine};
use crate::quorum::{Quorum, SLOPPY_QUORUM};
use crate::store::{LARGE_RECORD_BYTES, StoreError, StoreRequest, StoreResponse};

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

/// Removes up to 11 bytes from the large records that a conditional write returns. Depending on
/// `token`, that leaves a whole record, its whole head, or less.
pub(super) fn cut_short(
    seed: u64,
    token: u64,
    request: &StoreRequest,
    reply: &mut Result<StoreResponse, StoreError>,
) {
    if let (StoreRequest::WriteIf { .. }, Ok(StoreResponse::Values(values))) = (request, reply)
        && is_scaled(seed)
    {
        let records = values.iter_mut().flatten();
        for record in records.filter(|it| it.len() >= SCALED_LARGE_RECORD_BYTES as usize) {
            record.truncate(record.len() - (token % 12) as usize);
        }
    }
}
