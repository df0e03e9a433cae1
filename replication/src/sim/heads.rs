//! Simulates a store that keeps large records in blob files.
//!
//! The workloads write values of 8 bytes. A third of the seeds therefore lower the size from which
//! a record is large, and the others use the server's.

use super::SimRandom;
use crate::node::builtin_engine;
use crate::protocol::Engine;
use crate::quorum::{Quorum, SLOPPY_QUORUM};
use crate::storage::{ReadLimit, StoreRequest, StoreResponse, StoreResult};
use bytes::Bytes;

/// A record reaches this size after one or two overwrites.
const SCALED_LARGE_RECORD_BYTES: u32 = 64;

fn is_scaled(seed: u64) -> bool {
    seed % 3 == 1
}

/// Returns true if the scans of this seed skip even single tombstones.
pub(super) fn has_short_runs(seed: u64) -> bool {
    seed % 16 > 8
}

/// Creates an engine for the process `number` of a run. For some processes no record is large, as
/// for version 0.1.0 in a rolling upgrade.
pub(super) fn create_engine(seed: u64, number: u64, name: &str) -> Option<Box<dyn Engine + Send>> {
    let engine = match (name, number % 4) {
        ("quorum" | SLOPPY_QUORUM, 0) => Quorum::for_server().with_record_heads(u32::MAX),
        ("quorum" | SLOPPY_QUORUM, _) if is_scaled(seed) => {
            Quorum::for_server().with_record_heads(SCALED_LARGE_RECORD_BYTES)
        }
        ("quorum" | SLOPPY_QUORUM, _) => Quorum::for_server(),
        _ => return builtin_engine(name),
    };
    Some(Box::new(if has_short_runs(seed) { engine.with_short_runs() } else { engine }))
}

/// Removes up to 11 bytes from the large records that a conditional write or a read of heads
/// returns. Depending on `token`, that leaves a whole record, its whole head, or less. Also ends
/// the pages of a refinement early, as large records would.
pub(super) fn cut_short(seed: u64, token: u64, request: &StoreRequest, reply: &mut StoreResult) {
    let cut = |record: &mut Bytes| {
        if is_scaled(seed) && record.len() >= SCALED_LARGE_RECORD_BYTES as usize {
            record.truncate(record.len() - (token % 12) as usize);
        }
    };
    match (request, reply) {
        (
            StoreRequest::Read(.., ReadLimit::Heads) | StoreRequest::WriteIf { .. },
            Ok(StoreResponse::Values(values)),
        ) => {
            values.iter_mut().flatten().for_each(cut);
        }
        (StoreRequest::Scan(.., limits), Ok(StoreResponse::Page { entries, .. }))
            if limits.reads_heads =>
        {
            entries.iter_mut().for_each(|(_, record)| cut(record));
        }
        (StoreRequest::SumRecords { .. }, Ok(StoreResponse::Page { entries, is_last })) => {
            let count = 1 + SimRandom::new(token).below(20) as usize;
            *is_last &= entries.len() <= count;
            entries.truncate(count);
        }
        _ => {}
    }
}
