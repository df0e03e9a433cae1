//! The state of a simulated disk, protected by one mutex: namespace, files, locks, fault rules and
//! the call counter.

use super::inode::{Inode, SyncState};
use super::map::MapMemory;
use super::names::{FileId, NameChange, Namespace};
use crate::io::fault::{Call, CallTarget, Fault, FaultKind, FaultRules};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use treering_random::Random;

/// On average, all mappings are snapshotted once per this many calls.
const SNAPSHOT_ONE_IN: u64 = 64;

pub(super) fn errno(code: i32) -> io::Error {
    io::Error::from_raw_os_error(code)
}

/// The description of a call that is used for counting, tracing and fault injection.
pub(super) struct CallInfo<'a> {
    pub(super) target: CallTarget<'a>,
    pub(super) offset: u64,
    /// The CRC of the data of a write.
    pub(super) checksum: u32,
}

impl<'a> CallInfo<'a> {
    pub(super) fn new(target: CallTarget<'a>) -> CallInfo<'a> {
        CallInfo { target, offset: 0, checksum: 0 }
    }
}

/// The outcome that fault injection selects for a call.
#[derive(Clone, Copy)]
pub(super) enum CallOutcome {
    Proceed,
    /// The power cut occurs during this call.
    PowerCut,
    Fail(i32),
    Short(usize),
    Flip,
    /// The call returns `Ok` but makes nothing durable.
    IgnoreSync,
}

impl CallOutcome {
    /// Returns the error of a call that fails.
    pub(super) fn check(self) -> io::Result<CallOutcome> {
        match self {
            CallOutcome::PowerCut => Err(errno(libc::EIO)),
            CallOutcome::Fail(code) => Err(errno(code)),
            _ => Ok(self),
        }
    }

    /// Returns how many of the `requested` bytes are transferred.
    pub(super) fn length(self, requested: usize) -> usize {
        if let CallOutcome::Short(length) = self { length } else { requested }
    }
}

pub(super) struct State {
    pub(super) names: Namespace,
    pub(super) durable_names: Namespace,
    /// Directory changes that are not yet durable, with their sequence numbers.
    pub(super) name_changes: Vec<(u64, NameChange)>,
    pub(super) inodes: BTreeMap<FileId, Inode>,
    /// Locked files. The value is 0 for an exclusive lock, otherwise 1 plus the number of shared
    /// holders.
    pub(super) locks: BTreeMap<FileId, u64>,
    pub(super) free_bytes: Option<u64>,
    /// The lowest value of `free_bytes` after a file has grown.
    pub(super) free_bytes_min: u64,
    /// The amount by which the files exceed the capacity, after a power cut has restored files
    /// whose space was reused. Released space pays it off first.
    pub(super) overdraft_bytes: u64,
    /// Files take space in multiples of this.
    pub(super) block_bytes: u64,
    pub(super) random: Random,
    pub(super) io_count: u64,
    pub(super) power_cut_index: Option<u64>,
    pub(super) power_is_cut: bool,
    pub(super) faults: FaultRules,
    /// The call in progress, to which out-of-space failures are attributed.
    current_call: Call,
    pub(super) trace: u64,
    next_file: FileId,
    next_sequence: u64,
}

impl State {
    pub(super) fn new(seed: u64) -> State {
        State {
            names: Namespace::new(),
            durable_names: Namespace::new(),
            name_changes: Vec::new(),
            inodes: BTreeMap::new(),
            locks: BTreeMap::new(),
            free_bytes: None,
            free_bytes_min: u64::MAX,
            overdraft_bytes: 0,
            block_bytes: 1,
            random: Random::new(seed),
            io_count: 0,
            power_cut_index: None,
            power_is_cut: false,
            faults: FaultRules::default(),
            current_call: Call::List,
            trace: 0,
            next_file: 1,
            next_sequence: 1,
        }
    }

    /// Returns an empty state that inherits the free space and continues the file and sequence
    /// numbers. Faults and call counters are reset.
    pub(super) fn successor(&self, seed: u64) -> State {
        State {
            free_bytes: self.free_bytes,
            overdraft_bytes: self.overdraft_bytes,
            block_bytes: self.block_bytes,
            next_file: self.next_file,
            next_sequence: self.next_sequence,
            ..State::new(seed)
        }
    }

    /// Counts and traces a call, and returns its outcome.
    ///
    /// # Errors
    /// EIO after the power has been cut.
    pub(super) fn begin_call(&mut self, call_info: &CallInfo<'_>) -> io::Result<CallOutcome> {
        let index = self.io_count;
        self.io_count += 1;
        self.current_call = call_info.target.call;
        self.add_to_trace(call_info);
        if self.power_is_cut {
            return Err(errno(libc::EIO));
        }
        if self.random.one_in(SNAPSHOT_ONE_IN) {
            for inode in self.inodes.values_mut() {
                inode.snapshot_map(&mut self.random);
            }
        }
        if self.power_cut_index.is_some_and(|cut_index| index >= cut_index) {
            self.power_is_cut = true;
            return Ok(CallOutcome::PowerCut);
        }
        Ok(match self.faults.next_fault(index, &call_info.target) {
            // The real backends retry on EINTR, so the call proceeds. Delays are not simulated.
            None | Some(Fault::Error(libc::EINTR) | Fault::Delay(_)) => CallOutcome::Proceed,
            Some(Fault::Error(code)) => CallOutcome::Fail(code),
            Some(Fault::Short) => CallOutcome::Short(
                call_info.target.short_length().unwrap_or(call_info.target.length),
            ),
            Some(Fault::Flip) => CallOutcome::Flip,
            Some(Fault::SyncIgnored) => CallOutcome::IgnoreSync,
        })
    }

    fn add_to_trace(&mut self, call_info: &CallInfo<'_>) {
        let mut bytes = Vec::with_capacity(64);
        bytes.push(call_info.target.call as u8);
        bytes.extend_from_slice(call_info.target.path.as_os_str().as_encoded_bytes());
        bytes.extend_from_slice(&call_info.offset.to_le_bytes());
        bytes.extend_from_slice(&(call_info.target.length as u64).to_le_bytes());
        bytes.extend_from_slice(&call_info.checksum.to_le_bytes());
        self.trace = xxhash_rust::xxh3::xxh3_64_with_seed(&bytes, self.trace);
    }

    pub(super) fn allocate_sequence(&mut self) -> u64 {
        self.next_sequence += 1;
        self.next_sequence - 1
    }

    /// Returns the file at `path`, or fails with ENOENT.
    pub(super) fn find(&self, path: &Path) -> io::Result<FileId> {
        self.names.lookup(path)?.ok_or_else(|| errno(libc::ENOENT))
    }

    pub(super) fn find_or_create(&mut self, path: &Path) -> io::Result<FileId> {
        Ok(self.names.lookup(path)?.unwrap_or_else(|| self.create_file(path)))
    }

    pub(super) fn inode(&mut self, id: FileId) -> &mut Inode {
        self.inodes.get_mut(&id).expect("an inode exists while a name or handle refers to it")
    }

    pub(super) fn create_directory(&mut self, path: &Path) -> io::Result<()> {
        self.names.create_directory(path)?;
        self.durable_names.create_directory(path)
    }

    pub(super) fn create_file(&mut self, path: &Path) -> FileId {
        let file = self.next_file;
        self.next_file += 1;
        self.inodes.insert(file, Inode::default());
        self.change_names(NameChange::Create { path: path.to_owned(), file });
        file
    }

    pub(super) fn change_names(&mut self, change: NameChange) {
        self.names.apply(&change);
        let sequence = self.allocate_sequence();
        self.name_changes.push((sequence, change));
    }

    pub(super) fn sync_directory(&mut self, path: &Path) -> io::Result<()> {
        if !self.names.is_directory(path) {
            return Err(errno(libc::ENOENT));
        }
        let (durable, pending) = std::mem::take(&mut self.name_changes)
            .into_iter()
            .partition::<Vec<_>, _>(|(_, change)| change.is_synced_by(path));
        self.name_changes = pending;
        let mut replaced = Vec::new();
        for (_, change) in &durable {
            if let NameChange::Rename { to, .. } = change {
                replaced.extend(self.durable_names.lookup(to).ok().flatten());
            }
            self.durable_names.apply(change);
        }
        let files = durable.iter().map(|(_, change)| change.file()).chain(replaced);
        files.for_each(|file| self.remove_if_unreachable(file));
        Ok(())
    }

    /// Removes the inode if no handle, lock or name (visible, pending or durable) refers to it.
    pub(super) fn remove_if_unreachable(&mut self, file: FileId) {
        let is_linked = self.names.contains(file);
        let is_closed = self.inodes.get(&file).is_some_and(|inode| inode.handle_count == 0);
        if is_linked || !is_closed || self.locks.contains_key(&file) {
            return;
        }
        let is_reachable = self.durable_names.contains(file)
            || self.name_changes.iter().any(|(_, change)| change.file() == file);
        if !is_reachable {
            self.inodes.remove(&file);
        }
    }

    /// Cleans up after a name, handle or lock of `file` was removed.
    pub(super) fn release_file(&mut self, file: FileId) {
        self.release_space_if_deleted(file);
        self.remove_if_unreachable(file);
    }

    /// Releases the space of a file that has no name and is not open. Its data is kept as long as a
    /// power cut could restore a name.
    pub(super) fn release_space_if_deleted(&mut self, file: FileId) {
        if self.names.contains(file) || self.locks.contains_key(&file) {
            return;
        }
        if let Some(inode) = self.inodes.get_mut(&file).filter(|i| i.handle_count == 0 && !i.freed)
        {
            inode.freed = true;
            let bytes = inode.allocated_size();
            self.release_space(self.growth(0, bytes));
        }
    }

    /// Returns the number of bytes in use.
    pub(super) fn used_bytes(&self) -> u64 {
        self.inodes
            .values()
            .filter(|inode| !inode.freed)
            .map(|inode| self.growth(0, inode.allocated_size()))
            .sum()
    }

    /// Returns the space that a file takes in addition when it grows to `new_size`.
    pub(super) fn growth(&self, old_size: u64, new_size: u64) -> u64 {
        let allocated = |size: u64| size.next_multiple_of(self.block_bytes);
        allocated(new_size).saturating_sub(allocated(old_size))
    }

    pub(super) fn release_space(&mut self, bytes: u64) {
        let repaid_bytes = bytes.min(self.overdraft_bytes);
        self.overdraft_bytes -= repaid_bytes;
        self.free_bytes = self.free_bytes.map(|free| free + bytes - repaid_bytes);
    }

    /// Reserves space for a file to grow. Returns false if there is not enough.
    pub(super) fn reserve_space(&mut self, bytes: u64) -> bool {
        match &mut self.free_bytes {
            Some(free) if *free < bytes => {
                self.faults.counts.add(self.current_call, FaultKind::DiskFull);
                false
            }
            Some(free) => {
                *free -= bytes;
                self.free_bytes_min = self.free_bytes_min.min(*free);
                true
            }
            None => true,
        }
    }

    pub(super) fn map(&mut self, id: FileId, length: usize) -> io::Result<Arc<MapMemory>> {
        if length == 0 {
            return Err(errno(libc::EINVAL));
        }
        let size = self.inode(id).size();
        let growth = (length as u64).saturating_sub(size);
        if !self.reserve_space(self.growth(size, length as u64)) {
            return Err(errno(libc::ENOSPC));
        }
        if growth > 0 {
            let sequence = self.allocate_sequence();
            self.inode(id).write(sequence, size, &vec![0; growth as usize], SyncState::Pending);
        }
        let sequence = self.allocate_sequence();
        self.inode(id).map(sequence, length).ok_or_else(|| errno(libc::EBUSY))
    }
}
