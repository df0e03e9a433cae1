//! The `fault` backend: a wrapper that injects faults into any other disk.
//!
//! The simulated disk has its own fault injection and also loses unsynced data. This wrapper
//! injects the same faults above real files and a real io_uring, so that tests exercise the storage
//! engine's error handling with real threads, descriptors and queues.
//!
//! ```text
//!   engine ──> FaultDisk ── rules: (index | matcher) -> fault ──> uring, posix or sim
//!                  └── FaultFile, FaultQueue: the rules see each call and request once
//! ```
//!
//! A rule fires either once or on every matching call.
//!
//! Guarantees:
//! 1. With no rules armed, the wrapper behaves like the inner disk. Calls that no fault affects are
//!    forwarded to the inner disk, file or queue.
//! 2. Each disk call, file call and queued request (at `push`) gets a sequential index. The first
//!    armed rule that matches and is applicable fires. Fired faults are counted by call and kind.
//! 3. No request bypasses the rules. A wrapped file exposes no descriptor, so an io_uring queue
//!    that is unaware of the wrapper falls back to a blocking call, which is checked.
//! 4. The queue keeps the [`Queue`] contract: an error affects only its own request, a short
//!    transfer is resumed, and every request completes exactly once with its own buffer.
//! 5. Callers never see EINTR, as [`io`](super) requires. The real backends retry on EINTR, so
//!    an injected EINTR counts as fired and the call then proceeds. Injected EAGAIN and ECANCELED
//!    are returned like any other error: a blocking call on a regular file should never return
//!    them, so a retry would not help. When an io_uring completion reports them, the `uring`
//!    backend handles them.
//! 6. A failed sync does not reach the inner disk, and the next sync does and succeeds. Linux
//!    behaves the same way, but that success is misleading because Linux has already dropped the
//!    dirty pages. [`FaultDisk::syncs_after_failure`] counts such unsafe retries.
//!
//! Data loss is not modelled: the inner disk keeps everything written to it. Use the `sim` backend
//! to test power cuts.

mod file;
mod queue;
mod rule;
#[cfg(test)]
mod tests;

pub use rule::{Call, Fault, FaultCounts, FaultKind};
pub(in crate::io) use rule::{CallTarget, FaultRules, flip_bit};

use super::{Disk, File, Lock, OpenMode, Queue, SharedMap};
use crate::base::clock::{Clock, SystemClock};
use file::FaultFile;
use parking_lot::Mutex;
use queue::FaultQueue;
use std::fmt;
use std::io;
use std::path::Path;
use std::sync::Arc;
use treering_random::Random;

/// A disk that injects faults into calls to another disk. Clones share the same disk and rules.
#[derive(Clone)]
pub struct FaultDisk {
    inner: Arc<dyn Disk>,
    shared: Arc<Shared>,
}

/// The fault rules and their state, shared by the disk, its files and its queues.
struct Shared {
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
}

struct State {
    faults: FaultRules,
    io_count: u64,
    random: Random,
    syncs_after_failure: u64,
}

impl Shared {
    /// Counts a call and returns the fault to inject, if any. The caller must apply a delay itself.
    fn next_fault_without_delay(&self, target: CallTarget<'_>) -> Option<Fault> {
        let mut state = self.state.lock();
        let index = state.io_count;
        state.io_count += 1;
        match state.faults.next_fault(index, &CallTarget { supports_delay: true, ..target }) {
            // The real backends retry on EINTR, so the call proceeds.
            Some(Fault::Error(libc::EINTR)) => None,
            fault => fault,
        }
    }

    /// Counts a call and sleeps if a delay is injected. Returns any other injected fault.
    fn next_fault(&self, target: CallTarget<'_>) -> Option<Fault> {
        match self.next_fault_without_delay(target) {
            Some(Fault::Delay(delay)) => {
                self.clock.sleep(delay);
                None
            }
            fault => fault,
        }
    }

    /// Returns the injected error of a call that transfers no data, or else its other fault.
    fn check(&self, call: Call, path: &Path) -> io::Result<Option<Fault>> {
        match self.next_fault(CallTarget::new(call, path)) {
            Some(Fault::Error(code)) => Err(io::Error::from_raw_os_error(code)),
            fault => Ok(fault),
        }
    }

    fn random_below(&self, bound: u64) -> u64 {
        self.state.lock().random.below(bound)
    }
}

impl FaultDisk {
    /// Wraps `inner`, with no faults armed. `seed` determines which bits are flipped and how much
    /// of a failed write takes effect.
    pub fn new(inner: Arc<dyn Disk>, seed: u64) -> FaultDisk {
        FaultDisk::with_clock(inner, seed, Arc::new(SystemClock::new()))
    }

    /// Like [`new`](FaultDisk::new), but injected delays sleep on `clock`.
    pub fn with_clock(inner: Arc<dyn Disk>, seed: u64, clock: Arc<dyn Clock>) -> FaultDisk {
        let state = State {
            faults: FaultRules::default(),
            io_count: 0,
            random: Random::new(seed),
            syncs_after_failure: 0,
        };
        FaultDisk { inner, shared: Arc::new(Shared { clock, state: Mutex::new(state) }) }
    }

    /// Returns the wrapped disk.
    pub fn inner(&self) -> &Arc<dyn Disk> {
        &self.inner
    }

    /// Returns the number of calls so far, counting each queued request as one. The first call has
    /// index 0.
    pub fn io_count(&self) -> u64 {
        self.shared.state.lock().io_count
    }

    /// Injects a fault into the call with this index and, if `once` is false, into all later calls.
    /// A fault that does not apply to the call (such as a short transfer on a sync) has no effect
    /// and does not count as fired.
    pub fn fail_at(&self, index: u64, fault: impl Into<Fault>, once: bool) {
        self.shared.state.lock().faults.add_at_index(index, fault.into(), once);
    }

    /// Injects a fault into the first call whose kind and path `matches` accepts or, if `once` is
    /// false, into every such call. `matches` must not call this disk.
    pub fn fail_matching(
        &self,
        matches: impl Fn(Call, &Path) -> bool + Send + Sync + 'static,
        fault: impl Into<Fault>,
        once: bool,
    ) {
        self.shared.state.lock().faults.add_matching(Arc::new(matches), fault.into(), once);
    }

    /// Removes all faults that are still armed.
    pub fn clear_faults(&self) {
        self.shared.state.lock().faults.clear();
    }

    /// Returns the number of faults that have fired. A fault test should check that it is not 0.
    pub fn fault_count(&self) -> u64 {
        self.shared.state.lock().faults.counts.total()
    }

    /// Returns the counts of fired faults by call and kind.
    pub fn fault_counts(&self) -> FaultCounts {
        self.shared.state.lock().faults.counts.clone()
    }

    /// Returns the number of syncs and durable writes issued on an open file after an injected
    /// error failed an earlier one. The storage engine guarantees that this stays 0.
    pub fn syncs_after_failure(&self) -> u64 {
        self.shared.state.lock().syncs_after_failure
    }

    /// Returns the inner disk for `call`, or the error that is injected instead.
    fn admit(&self, call: Call, path: &Path) -> io::Result<&dyn Disk> {
        self.shared.check(call, path).map(|_| &*self.inner)
    }
}

impl fmt::Debug for FaultDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FaultDisk({:?})", self.inner)
    }
}

impl Disk for FaultDisk {
    fn name(&self) -> &'static str {
        "fault"
    }

    fn resolve(&self, path: &Path) -> io::Result<std::path::PathBuf> {
        self.inner.resolve(path)
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        self.admit(Call::CreateDirectory, path)?.create_directory(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        self.admit(Call::List, path)?.list(path)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let file = self.admit(Call::Open, path)?.open(path, mode)?;
        Ok(Arc::new(FaultFile::new(file, self.shared.clone())))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.admit(Call::Remove, path)?.remove(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.admit(Call::Rename, from)?.rename(from, to)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.admit(Call::Link, from)?.hard_link(from, to)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        match self.shared.check(Call::SyncDirectory, path)? {
            Some(Fault::SyncIgnored) => Ok(()),
            _ => self.inner.sync_directory(path),
        }
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Lock>> {
        self.admit(Call::Lock, path)?.lock(path)
    }

    fn lock_shared(&self, path: &Path) -> io::Result<Box<dyn Lock>> {
        self.admit(Call::Lock, path)?.lock_shared(path)
    }

    fn map_shared(&self, path: &Path, length: usize) -> io::Result<Box<dyn SharedMap>> {
        self.admit(Call::Map, path)?.map_shared(path, length)
    }

    fn queue(&self, depth: usize) -> Box<dyn Queue> {
        Box::new(FaultQueue::new(self.inner.queue(depth), self.shared.clone()))
    }

    fn ring(&self, depth: usize) -> Option<Box<dyn Queue>> {
        let inner = self.inner.ring(depth)?;
        Some(Box::new(FaultQueue::new(inner, self.shared.clone())))
    }

    fn link_count(&self, path: &Path) -> io::Result<u64> {
        self.inner.link_count(path)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        self.admit(Call::FreeBytes, path)?.free_bytes(path)
    }
}
