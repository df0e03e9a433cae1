//! Tracks whether this node's disk is full.
//!
//! A log cannot skip an entry, so a replica that refused one could not receive a later delete
//! either. On a full disk, it therefore continues on the reserve, and reports that to its leader.
//! The leader rejects the writes that add data unless a majority of the voters has room. If
//! one has, it marks its appends as optional, and the replica skips them until it has room too.

use crate::request::{Request, Step};
use crate::storage::{Change, StoreRequest};

const PROBE_INTERVAL_US: u64 = 500_000;
/// Larger probes could fail forever on the smallest volumes.
const PROBE_BYTES_MAX: usize = 256 << 10;

#[derive(Debug, Default)]
pub(crate) struct Disk {
    /// The size of a probe, if an ordinary write has failed for lack of space. A small probe would
    /// succeed while large entries do not fit, and each that it let in would use the reserve.
    probe_bytes: Option<usize>,
    /// When the next probe is due, unless one is in flight.
    probe_due_us: Option<u64>,
}

impl Disk {
    pub(crate) fn is_full(&self) -> bool {
        self.probe_bytes.is_some()
    }

    /// Records that `changes` have failed for lack of space, or are about to use the reserve.
    pub(crate) fn set_full(&mut self, now_us: u64, changes: &[Change]) {
        if !self.is_full() {
            self.probe_due_us = Some(now_us + PROBE_INTERVAL_US);
        }
        let value_bytes = |it: &Change| if let Change::Put(.., it) = it { it.len() } else { 0 };
        // A value is stored in the log and as a record.
        let bytes = 2 * changes.iter().map(value_bytes).sum::<usize>();
        self.probe_bytes = self.probe_bytes.max(Some(bytes.min(PROBE_BYTES_MAX)));
    }

    /// Returns the probe that the caller must send now, if any.
    pub(crate) fn start_probe(&mut self, now_us: u64) -> Option<StoreRequest> {
        self.probe_due_us.take_if(|due_us| *due_us <= now_us)?;
        self.probe_bytes.map(StoreRequest::probe_disk)
    }

    pub(crate) fn on_probe(&mut self, now_us: u64, is_full: bool) {
        match is_full {
            true => self.probe_due_us = Some(now_us + PROBE_INTERVAL_US),
            false => self.probe_bytes = None,
        }
    }
}

/// Returns whether `request` can store a value. The engine turns every write into a transaction.
pub(crate) fn adds_data(request: &Request) -> bool {
    let stores = |step: &Step| match step {
        Step::Run { adds_data, .. } => *adds_data,
        _ => !matches!(step, Step::Get(_) | Step::Delete(_) | Step::Input { .. }),
    };
    request.transaction().is_some_and(|it| it.steps.iter().any(stores))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::ColumnFamily;

    #[test]
    fn disk_has_room_again_only_if_the_largest_rejected_write_fits_twice() {
        let (mut disk, due_us) = (Disk::default(), PROBE_INTERVAL_US);
        for bytes in [10, 60_000, 10] {
            disk.set_full(
                0,
                &[Change::Put(ColumnFamily::System, "".into(), vec![1; bytes].into())],
            );
        }
        for (now_us, is_full) in [(due_us, true), (2 * due_us, false)] {
            assert!(disk.start_probe(now_us - 1).is_none() && disk.is_full());
            assert_eq!(disk.start_probe(now_us), Some(StoreRequest::probe_disk(120_000)));
            assert!(disk.start_probe(now_us).is_none());
            disk.on_probe(now_us, is_full);
        }
        assert!(!disk.is_full());
    }
}
