//! The `sim` backend: an in-memory disk that distinguishes volatile from durable state.
//!
//! Each file tracks its visible contents, its durable contents, and the ordered list of changes
//! between the two. Directories track their entries in the same way. Simulating a power cut means
//! choosing which pending changes survive, whole or torn. The model is intended to be harsher than
//! any correct real disk, so that passing here implies passing there. Every failure is reproducible
//! from its seed.
//!
//! Guarantees:
//! 1. `sync_data` makes a file's data and size durable, but not its name. `sync_directory` makes
//!    names durable, but not data. A `durable` write covers its own bytes. If it extends the file,
//!    it also makes exactly that size durable, regardless of older changes. Direct writes need a
//!    sync like all others.
//! 2. Any subset of the sectors (512 or 4096 bytes) of a pending write may survive. Lost sectors
//!    show their previous contents, or zeros beyond the old size. Size and data survive
//!    independently, and the size may end at a sector boundary inside the write. Where pending
//!    writes overlap, a sector may show any state from its history, but never bytes that were not
//!    written there. Truncated bytes may reappear until the truncation is synced, but never
//!    afterwards.
//! 3. Pending creates, renames and unlinks survive or are lost independently. A rename is atomic:
//!    the file has exactly one of the names. An unlinked file keeps its data as long as a power cut
//!    could restore its name.
//! 4. After a power cut, each page of a shared mapping shows its current contents, an older
//!    version, or the durable contents. `sync_data` on the file covers the mapping.
//! 5. If `sync_data` fails, no later sync makes the changes that were then pending durable, because
//!    Linux drops dirty pages whose writeback failed. They may or may not survive a power cut.
//! 6. With a single thread, the same calls and seed produce the same results and the same
//!    [`SimDisk::trace`].
//!
//! Limitations:
//! - Permissions, symbolic links and timing are not modelled.
//! - After a failed sync, reads see the unwritten data until a power cut. A real page cache may
//!   evict it sooner.
//! - Space is accounted by file size, including holes, and is released at the last close.
//! - A power cut can restore a file whose space was reused. The disk then has no free space until
//!   its files fit again.
//! - Directories are durable once created, as [`Disk`] specifies, and cannot be removed.

mod file;
mod image;
mod inode;
mod map;
mod names;
mod queue;
mod state;
#[cfg(test)]
mod tests;

pub use super::fault::{Call, Fault, FaultCounts, FaultKind};
pub use image::{LossModel, PendingChange};

use super::fault::CallTarget;
use super::{Disk, File, Lock, OpenMode, Queue, SharedMap};
use crate::base::sync::DeviceMutex;
use file::SimFile;
use map::SimMap;
use names::{NameChange, normalize};
use queue::SimQueue;
use state::{CallInfo, CallOutcome, State, errno};
use std::fmt;
use std::io;
use std::path::Path;
use std::sync::Arc;

/// The value that `free_bytes` returns when no limit is set.
const FREE_BYTES_UNLIMITED: u64 = 1 << 40;

/// A simulated disk. Clones share the same state.
#[derive(Clone)]
pub struct SimDisk {
    state: Arc<DeviceMutex<State>>,
}

impl SimDisk {
    /// Creates an empty disk. `seed` determines the order of queue completions, the partial effects
    /// of failed calls, and when mappings are snapshotted.
    pub fn new(seed: u64) -> SimDisk {
        SimDisk::from_state(State::new(seed))
    }

    fn from_state(state: State) -> SimDisk {
        SimDisk { state: Arc::new(DeviceMutex::new(state)) }
    }

    /// Returns the number of calls made so far on the disk, its files and its queues. The first
    /// call has index 0. A queued request is counted when it executes, once per transfer.
    pub fn io_count(&self) -> u64 {
        self.state.lock().io_count
    }

    /// Schedules a power cut at the call with this index. That call fails with EIO and may take
    /// partial effect. All later calls fail with no effect.
    pub fn cut_power_at(&self, index: u64) {
        self.state.lock().power_cut_index = Some(index);
    }

    /// Returns true once the scheduled power cut has occurred.
    pub fn power_is_cut(&self) -> bool {
        self.state.lock().power_is_cut
    }

    /// Injects a fault into the call with this index and, if `once` is false, into all later calls.
    /// A fault that does not apply to the call (such as a short transfer on a sync) has no effect
    /// and does not count as fired.
    pub fn fail_at(&self, index: u64, fault: impl Into<Fault>, once: bool) {
        self.state.lock().faults.add_at_index(index, fault.into(), once);
    }

    /// Injects a fault into the first call whose kind and path `matches` accepts or, if `once` is
    /// false, into every such call.
    pub fn fail_matching(
        &self,
        matches: impl Fn(Call, &Path) -> bool + Send + Sync + 'static,
        fault: impl Into<Fault>,
        once: bool,
    ) {
        self.state.lock().faults.add_matching(Arc::new(matches), fault.into(), once);
    }

    /// Removes all armed faults, and cancels the power cut if it has not yet occurred.
    pub fn clear_faults(&self) {
        let mut state = self.state.lock();
        state.faults.clear();
        if !state.power_is_cut {
            state.power_cut_index = None;
        }
    }

    /// Returns the number of faults that have fired, including out-of-space failures. A fault test
    /// should check that it is not 0.
    pub fn fault_count(&self) -> u64 {
        self.state.lock().faults.counts.total()
    }

    /// Returns the counts of fired faults by call and kind.
    pub fn fault_counts(&self) -> FaultCounts {
        self.state.lock().faults.counts.clone()
    }

    /// Sets the remaining free space. `None` removes the limit.
    pub fn set_free_bytes(&self, free: Option<u64>) {
        let mut state = self.state.lock();
        (state.free_bytes, state.overdraft_bytes) = (free, 0);
    }

    /// Makes files take space in multiples of `bytes`, instead of single bytes. Call it before
    /// limiting the free space.
    pub fn set_block_bytes(&self, bytes: u64) {
        self.state.lock().block_bytes = bytes;
    }

    /// Returns the least free space that a write has left since the last call. Returns `u64::MAX`
    /// if there was no write, or if the space is unlimited.
    pub fn take_free_bytes_min(&self) -> u64 {
        std::mem::replace(&mut self.state.lock().free_bytes_min, u64::MAX)
    }

    /// Returns a running hash of all calls so far: kind, path, offset, length and written data.
    pub fn trace(&self) -> u64 {
        self.state.lock().trace
    }

    /// Returns a hash of all file names and their visible contents. It does not depend on the calls
    /// that produced them.
    pub fn fingerprint(&self) -> u64 {
        self.state.lock().fingerprint()
    }

    /// Returns the disk as the next process sees it after this process is killed. No data is lost,
    /// including stores into mappings, and unsynced changes remain unsynced. Locks are released,
    /// and queued requests that have not executed are discarded. Faults, the scheduled power cut
    /// and counters are reset.
    ///
    /// If other threads are still storing into a mapping, each 8-byte word is copied either before
    /// or after a concurrent store.
    pub fn after_kill(&self) -> SimDisk {
        SimDisk::from_state(self.state.lock().after_kill())
    }

    /// Returns one possible state of the disk after a power cut at this moment. The same seed and
    /// state produce the same result.
    pub fn after_power_cut(&self, seed: u64, model: LossModel) -> SimDisk {
        SimDisk::from_state(self.state.lock().after_power_cut(seed, model))
    }

    /// Returns all changes that are not yet durable, in issue order: directory changes, writes and
    /// size changes. Each mapped file counts as one change.
    pub fn pending_changes(&self) -> Vec<PendingChange> {
        self.state.lock().pending_changes()
    }

    /// Returns the disk after a power cut that keeps exactly the pending changes whose sequence
    /// number `keep` accepts. They are kept whole, including their effect on the file size.
    /// Together with [`SimDisk::pending_changes`], this lets a small test enumerate every subset.
    pub fn after_power_cut_keeping(&self, keep: impl Fn(u64) -> bool) -> SimDisk {
        SimDisk::from_state(self.state.lock().after_power_cut_keeping(&keep))
    }

    /// Simulates corruption of stored data by flipping bit number `bit` of a file, in both its
    /// visible and its durable contents.
    ///
    /// # Errors
    /// `NotFound` if the file does not exist or is too short.
    pub fn flip_bit(&self, path: &Path, bit: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        let id = state.find(&normalize(path))?;
        if state.inode(id).flip_bit(bit) { Ok(()) } else { Err(errno(libc::ENOENT)) }
    }

    /// Runs `operation`, a call that transfers no data. A power cut occurs randomly before or after
    /// the call takes effect. An injected error always occurs before.
    fn run_metadata_call<T>(
        &self,
        call: Call,
        path: &Path,
        operation: impl FnOnce(&mut State) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut state = self.state.lock();
        match state.begin_call(&CallInfo::new(CallTarget::new(call, path)))? {
            CallOutcome::PowerCut => {
                if state.random.one_in(2) {
                    let _ignored = operation(&mut state);
                }
                Err(errno(libc::EIO))
            }
            CallOutcome::Fail(code) => Err(errno(code)),
            _ => operation(&mut state),
        }
    }
}

impl fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.state.try_lock() {
            Some(state) => write!(f, "SimDisk({} calls)", state.io_count),
            None => f.write_str("SimDisk(busy)"),
        }
    }
}

impl Disk for SimDisk {
    fn name(&self) -> &'static str {
        "sim"
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        let path = normalize(path);
        self.run_metadata_call(Call::CreateDirectory, &path, |state| state.create_directory(&path))
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let path = normalize(path);
        self.run_metadata_call(Call::List, &path, |state| state.names.list(&path))
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let normalized_path = normalize(path);
        let id = self.run_metadata_call(Call::Open, &normalized_path, |state| {
            let id = match state.names.lookup(&normalized_path)? {
                Some(_) if mode.create && mode.exclusive => return Err(errno(libc::EEXIST)),
                Some(id) => id,
                None if mode.create => state.create_file(&normalized_path),
                None => return Err(errno(libc::ENOENT)),
            };
            state.inode(id).handle_count += 1;
            Ok(id)
        })?;
        let (state, path) = (self.state.clone(), path.to_owned());
        Ok(Arc::new(SimFile { state, id, path, normalized_path, mode }))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let path = normalize(path);
        self.run_metadata_call(Call::Remove, &path, |state| {
            let file = state.find(&path)?;
            state.change_names(NameChange::Unlink { path: path.clone(), file });
            state.release_file(file);
            Ok(())
        })
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let (from, to) = (normalize(from), normalize(to));
        self.run_metadata_call(Call::Rename, &from, |state| {
            let file = state.find(&from)?;
            let replaced = state.names.lookup(&to)?;
            if replaced != Some(file) {
                state.change_names(NameChange::Rename { from: from.clone(), to: to.clone(), file });
                replaced.into_iter().for_each(|file| state.release_file(file));
            }
            Ok(())
        })
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        let (from, to) = (normalize(from), normalize(to));
        self.run_metadata_call(Call::Link, &from, |state| {
            let file = state.find(&from)?;
            if state.names.lookup(&to)?.is_some() {
                return Err(errno(libc::EEXIST));
            }
            state.change_names(NameChange::Create { path: to.clone(), file });
            Ok(())
        })
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        let path = normalize(path);
        let mut state = self.state.lock();
        match state
            .begin_call(&CallInfo::new(CallTarget::new(Call::SyncDirectory, &path)))?
            .check()?
        {
            CallOutcome::IgnoreSync => Ok(()),
            _ => state.sync_directory(&path),
        }
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Lock>> {
        let path = normalize(path);
        let file = self.run_metadata_call(Call::Lock, &path, |state| {
            let file = state.find_or_create(&path)?;
            if state.locks.contains_key(&file) {
                return Err(errno(libc::EWOULDBLOCK));
            }
            state.locks.insert(file, 0);
            Ok(file)
        })?;
        Ok(Box::new(SimLock { state: self.state.clone(), file }))
    }

    fn lock_shared(&self, path: &Path) -> io::Result<Box<dyn Lock>> {
        let path = normalize(path);
        let file = self.run_metadata_call(Call::Lock, &path, |state| {
            let file = state.find(&path)?;
            let lock_count = state.locks.entry(file).or_insert(1);
            match *lock_count {
                0 => return Err(errno(libc::EWOULDBLOCK)),
                _ => *lock_count += 1,
            }
            Ok(file)
        })?;
        Ok(Box::new(SimLock { state: self.state.clone(), file }))
    }

    fn map_shared(&self, path: &Path, length: usize) -> io::Result<Box<dyn SharedMap>> {
        let path = normalize(path);
        let memory = self.run_metadata_call(Call::Map, &path, |state| {
            let id = state.find_or_create(&path)?;
            state.map(id, length)
        })?;
        Ok(Box::new(SimMap { memory, length }))
    }

    fn queue(&self, depth: usize) -> Box<dyn Queue> {
        let seed = self.state.lock().random.next_u64();
        Box::new(SimQueue::new(depth, seed))
    }

    fn link_count(&self, path: &Path) -> io::Result<u64> {
        let state = self.state.lock();
        let file = state.find(&normalize(path))?;
        Ok(state.names.link_count(file))
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        let path = normalize(path);
        self.run_metadata_call(Call::FreeBytes, &path, |state| {
            Ok(state.free_bytes.unwrap_or(FREE_BYTES_UNLIMITED))
        })
    }
}

/// A lock on a simulated file, released on drop.
struct SimLock {
    state: Arc<DeviceMutex<State>>,
    file: names::FileId,
}

impl Lock for SimLock {}

impl Drop for SimLock {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        // The count is 1 plus the number of shared holders, so the last holder sees 2.
        match state.locks.get_mut(&self.file) {
            Some(lock_count) if *lock_count > 2 => *lock_count -= 1,
            _ => {
                state.locks.remove(&self.file);
                state.release_file(self.file);
            }
        }
    }
}

impl fmt::Debug for SimLock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimLock({})", self.file)
    }
}
