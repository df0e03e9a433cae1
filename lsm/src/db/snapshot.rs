//! Snapshots and the registry of live ones.
//!
//! A snapshot is a sequence number. Flushes and compactions consult the registry and keep every
//! version of a key that a live snapshot can see. The primary does not know the snapshots of a
//! secondary, so those pin their read state instead.

use crate::base::error::{Error, Result};
use crate::base::key::{SEQUENCE_MAX, SequenceNumber};
use crate::base::process::{Process, ProcessLocal};
use crate::base::sync::{Mutex, MutexGuard};
use crate::version::read_state::{CurrentReadState, StatePin};
use crate::version::timeline::Timeline;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

/// The live snapshots of a database, as a reference count per sequence number.
#[derive(Debug, Default)]
pub(crate) struct Snapshots {
    live: Mutex<BTreeMap<SequenceNumber, usize>>,
    /// Held while taking a snapshot, and by operations that must block new snapshots. In the lock
    /// order it follows the commit lock and precedes all other locks.
    creation_lock: Mutex<()>,
    /// Detects a forked child, which must not touch the locks. Snapshots taken in the child are not
    /// registered and cannot be read from.
    process: Process,
    timeline: Arc<Timeline>,
}

impl Snapshots {
    pub(crate) fn new(timeline: Arc<Timeline>) -> Snapshots {
        Snapshots { timeline, ..Snapshots::default() }
    }

    /// Takes a snapshot at the newest visible sequence number.
    pub(crate) fn take(self: &Arc<Self>, current: &CurrentReadState) -> Snapshot {
        if !self.process.is_current() {
            let registration = Registration {
                sequence: current.visible_sequence(),
                snapshots: Arc::clone(self),
                pin: None,
            };
            return Snapshot { registration: Arc::new(registration) };
        }
        let _creation_guard = self.creation_lock.lock();
        let mut live = self.live.lock();
        // Read the sequence number under the lock. A job that listed the snapshots earlier misses
        // this one, but that is safe, because all of its input is already visible to this snapshot.
        let pin = current.pin().map(ProcessLocal::new);
        let sequence = pin.as_ref().map_or_else(|| current.visible_sequence(), |pin| pin.sequence);
        *live.entry(sequence).or_insert(0) += 1;
        let registration = Registration { sequence, snapshots: Arc::clone(self), pin };
        Snapshot { registration: Arc::new(registration) }
    }

    /// Blocks the creation of snapshots until the returned guard is dropped.
    pub(crate) fn block_creation(&self) -> MutexGuard<'_, ()> {
        self.creation_lock.lock()
    }

    /// Returns the sequence number of the newest live snapshot.
    pub(crate) fn newest(&self) -> Option<SequenceNumber> {
        self.live.lock().keys().next_back().copied()
    }

    /// Returns the sequence numbers of all live snapshots in ascending order. Jobs must also keep
    /// the versions on both sides of an overdue expiry cutoff apart, so those count as snapshots.
    pub(crate) fn list(&self) -> Vec<SequenceNumber> {
        let mut sequences = self.timeline.merge_barriers();
        sequences.extend(self.live.lock().keys());
        sequences.sort_unstable();
        sequences.dedup();
        sequences
    }

    /// Returns the sequence number of the oldest live snapshot, or `SEQUENCE_MAX` if there is none.
    pub(crate) fn oldest(&self) -> SequenceNumber {
        self.live.lock().keys().next().copied().unwrap_or(SEQUENCE_MAX)
    }

    /// Returns the number of live snapshots. Clones of a snapshot count once.
    pub(crate) fn count(&self) -> usize {
        self.live.lock().values().sum()
    }
}

/// A snapshot's entry in the registry. Clones of the snapshot share it, and dropping it removes it.
struct Registration {
    sequence: SequenceNumber,
    snapshots: Arc<Snapshots>,
    pin: Option<ProcessLocal<StatePin>>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        if !self.snapshots.process.is_current() {
            return;
        }
        let mut live = self.snapshots.live.lock();
        if let Some(count) = live.get_mut(&self.sequence) {
            *count -= 1;
            if *count == 0 {
                live.remove(&self.sequence);
            }
        }
    }
}

/// An immutable, consistent view of all keyspaces at one point in time. Returned by
/// [`Db::snapshot`](crate::Db::snapshot).
///
/// To read from a snapshot, set [`ReadOptions::snapshot`](crate::ReadOptions::snapshot). A snapshot
/// is cheap to take and to clone, and is released when its last clone is dropped. It cannot be used
/// with another database, or after the database is reopened.
///
/// Compaction keeps every version that a live snapshot can see, so a long-lived snapshot costs disk
/// space. Unlike a cursor, a snapshot does not pin memtables or table files, except in a
/// [secondary](crate::Db::open_secondary).
#[derive(Clone)]
pub struct Snapshot {
    registration: Arc<Registration>,
}

impl Snapshot {
    /// Returns the value to pass to [`CurrentReadState::read`]: the sequence number, or in a
    /// secondary the pin number. Fails if this snapshot does not belong to `snapshots`.
    pub(crate) fn sequence_in(&self, snapshots: &Arc<Snapshots>) -> Result<SequenceNumber> {
        if Arc::ptr_eq(&self.registration.snapshots, snapshots) {
            let Registration { sequence, pin, .. } = &*self.registration;
            return Ok(pin.as_ref().map_or(*sequence, |pin| pin.number));
        }
        let detail = "the snapshot belongs to another database or to an earlier open of this one; \
            take a new snapshot";
        Err(Error::invalid_option("snapshot", detail))
    }

    /// Returns the snapshot's sequence number. The snapshot sees all commits up to and including
    /// this number.
    pub fn sequence(&self) -> u64 {
        self.registration.sequence
    }
}

impl fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Snapshot({})", self.registration.sequence)
    }
}
