//! Defines the bytes in which a flipped bit must always be detected, according to
//! docs/internals/format.md.

use super::targets::TargetKind;

/// The size of the mark record that ends a manifest. A mark has no payload and only records how
/// much of the manifest is durable.
const MARK_BYTES: usize = 17;

/// Returns true if reads or `verify` must detect corruption at `offset` in a file of `length`
/// bytes.
pub(super) fn must_be_detected(kind: TargetKind, length: usize, offset: usize) -> bool {
    match kind {
        TargetKind::Current | TargetKind::Table | TargetKind::Blob => true,
        // A corrupt final mark looks like a torn tail, and losing it drops no edit.
        TargetKind::Manifest => offset < length - MARK_BYTES,
        // WAL segments and the WAL ring buffer duplicate each other and contain unused bytes. The
        // ballast file only reserves disk space and is never read.
        TargetKind::Segment | TargetKind::Ring | TargetKind::Ballast => false,
    }
}
