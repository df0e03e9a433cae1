//! The [`File`] implementation of the simulated disk.

use super::inode::SyncState;
use super::names::FileId;
use super::state::{CallInfo, CallOutcome, State, errno};
use crate::base::limits::IO_ALIGN;
use crate::base::sync::DeviceMutex;
use crate::io::fault::{Call, CallTarget, flip_bit};
use crate::io::{File, OpenMode, Operation, transfer_unit};
use std::fmt;
use std::io;
use std::os::fd::RawFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A failed write takes partial effect in multiples of this size.
const SECTOR_BYTES: usize = 512;

pub(super) struct SimFile {
    pub(super) state: Arc<DeviceMutex<State>>,
    pub(super) id: FileId,
    pub(super) path: PathBuf,
    /// The path without `.` components, for the trace and the fault rules.
    pub(super) normalized_path: PathBuf,
    pub(super) mode: OpenMode,
}

impl SimFile {
    fn call_info(&self, call: Call) -> CallInfo<'_> {
        CallInfo::new(CallTarget::new(call, &self.normalized_path))
    }

    fn transfer_info(&self, call: Call, offset: u64, bytes: &[u8], checksum: u32) -> CallInfo<'_> {
        let unit = transfer_unit(self, call.operation());
        let target = CallTarget {
            length: bytes.len(),
            unit,
            ..CallTarget::new(call, &self.normalized_path)
        };
        CallInfo { target, offset, checksum }
    }

    /// Rejects unaligned direct I/O with EINVAL, as a real device would.
    fn check_alignment(&self, operation: Operation, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let unit = transfer_unit(self, operation);
        let aligned =
            (bytes.as_ptr() as usize | bytes.len() | offset as usize).is_multiple_of(unit);
        if aligned { Ok(()) } else { Err(errno(libc::EINVAL)) }
    }

    fn check_writable(&self) -> io::Result<()> {
        if self.mode.write { Ok(()) } else { Err(errno(libc::EBADF)) }
    }

    /// Begins a call that reports writeback errors. An error abandons the file's pending changes.
    fn begin_writeback(&self, state: &mut State, call: Call) -> io::Result<CallOutcome> {
        let outcome = state.begin_call(&self.call_info(call))?;
        if let CallOutcome::Fail(_) = outcome {
            state.inode(self.id).abandon_pending();
        }
        outcome.check()
    }

    /// Applies the partial effect of a failed write: a random number of leading sectors. A write
    /// interrupted by a power cut may also be applied in full, and the crash image then decides
    /// which sectors survive. The data is marked abandoned, as after a failed sync.
    fn write_partially(&self, state: &mut State, offset: u64, bytes: &[u8], is_power_cut: bool) {
        let length = if is_power_cut && state.random.one_in(2) {
            bytes.len()
        } else {
            state.random.below(bytes.len() as u64 + 1) as usize / SECTOR_BYTES * SECTOR_BYTES
        };
        let size = state.inode(self.id).allocated_size();
        let growth = state.growth(size, offset + length as u64);
        if state.free_bytes.is_none_or(|free| free >= growth) && state.reserve_space(growth) {
            let sequence = state.allocate_sequence();
            state.inode(self.id).write(sequence, offset, &bytes[..length], SyncState::Abandoned);
        }
    }

    /// Reserves space for a write and returns how many of its bytes fit. Fails with ENOSPC if none
    /// do.
    fn reserve_for_write(
        &self,
        state: &mut State,
        offset: u64,
        length: usize,
    ) -> io::Result<usize> {
        let size = state.inode(self.id).allocated_size();
        let growth = state.growth(size, offset + length as u64);
        if state.reserve_space(growth) {
            return Ok(length);
        }
        let free_bytes = state.free_bytes.unwrap_or(0) / state.block_bytes * state.block_bytes;
        let available_bytes =
            state.growth(0, size).saturating_add(free_bytes).saturating_sub(offset);
        let unit = if self.mode.direct { IO_ALIGN as u64 } else { 1 };
        let length = available_bytes / unit * unit;
        if length == 0 {
            return Err(errno(libc::ENOSPC));
        }
        // The shortened write fits in the free space, so this cannot fail.
        state.reserve_space(state.growth(size, offset + length));
        Ok(length as usize)
    }
}

impl File for SimFile {
    fn path(&self) -> &Path {
        &self.path
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        self.check_alignment(Operation::Read, offset, buffer)?;
        let mut state = self.state.lock();
        let outcome = state.begin_call(&self.transfer_info(Call::Read, offset, buffer, 0))?;
        let length = outcome.check()?.length(buffer.len());
        let count = state.inode(self.id).read(offset, &mut buffer[..length]);
        if matches!(outcome, CallOutcome::Flip) && count > 0 {
            flip_bit(buffer, state.random.below(count as u64 * 8));
        }
        Ok(count)
    }

    fn write_at(&self, offset: u64, bytes: &[u8], durable: bool) -> io::Result<usize> {
        self.check_writable()?;
        self.check_alignment(Operation::Write, offset, bytes)?;
        let call = if durable { Call::WriteDurable } else { Call::Write };
        let mut state = self.state.lock();
        let outcome =
            state.begin_call(&self.transfer_info(call, offset, bytes, crc32c::crc32c(bytes)))?;
        if let CallOutcome::PowerCut | CallOutcome::Fail(libc::EIO) = outcome {
            let is_power_cut = matches!(outcome, CallOutcome::PowerCut);
            self.write_partially(&mut state, offset, bytes, is_power_cut);
        }
        let length = outcome.check()?.length(bytes.len());
        let length = self.reserve_for_write(&mut state, offset, length)?;
        let durable = durable && !matches!(outcome, CallOutcome::IgnoreSync);
        let sync_state = if durable { SyncState::Durable } else { SyncState::Pending };
        let sequence = state.allocate_sequence();
        if matches!(outcome, CallOutcome::Flip) {
            let mut corrupted = bytes[..length].to_vec();
            flip_bit(&mut corrupted, state.random.below(length as u64 * 8));
            state.inode(self.id).write(sequence, offset, &corrupted, sync_state);
        } else {
            state.inode(self.id).write(sequence, offset, &bytes[..length], sync_state);
        }
        Ok(length)
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        if !matches!(self.begin_writeback(&mut state, Call::Sync)?, CallOutcome::IgnoreSync) {
            let sequence = state.allocate_sequence();
            state.inode(self.id).sync(sequence);
        }
        Ok(())
    }

    fn check_writeback(&self) -> io::Result<()> {
        self.begin_writeback(&mut self.state.lock(), Call::CheckWriteback).map(drop)
    }

    fn size(&self) -> io::Result<u64> {
        let mut state = self.state.lock();
        state.begin_call(&self.call_info(Call::Size))?.check()?;
        Ok(state.inode(self.id).size())
    }

    fn identity(&self) -> Option<(u64, u64)> {
        Some((0, self.id))
    }

    fn set_size(&self, size: u64) -> io::Result<()> {
        self.check_writable()?;
        let mut state = self.state.lock();
        let outcome =
            state.begin_call(&CallInfo { offset: size, ..self.call_info(Call::SetSize) })?;
        let result = match outcome {
            CallOutcome::Fail(code) => return Err(errno(code)),
            CallOutcome::PowerCut if state.random.one_in(2) => return Err(errno(libc::EIO)),
            CallOutcome::PowerCut => Err(errno(libc::EIO)),
            _ => Ok(()),
        };
        let inode = state.inode(self.id);
        let reserved_bytes = if size < inode.size() { 0 } else { inode.reserved_bytes };
        let (old, new) = (inode.allocated_size(), size.max(reserved_bytes));
        let (growth, shrinkage) = (state.growth(old, new), state.growth(new, old));
        if !state.reserve_space(growth) {
            return Err(errno(libc::ENOSPC));
        }
        state.release_space(shrinkage);
        let sequence = state.allocate_sequence();
        state.inode(self.id).set_size(sequence, size);
        state.inode(self.id).reserved_bytes = reserved_bytes;
        result
    }

    /// Changes no contents, so it is not counted as a call, and only a full disk makes it fail.
    fn reserve(&self, size: u64) -> io::Result<()> {
        self.check_writable()?;
        let mut state = self.state.lock();
        let old_size = state.inode(self.id).allocated_size();
        let growth = state.growth(old_size, size);
        if state.free_bytes.is_some_and(|free| free < growth) || !state.reserve_space(growth) {
            return Err(errno(libc::ENOSPC));
        }
        state.inode(self.id).reserved_bytes = size.max(old_size);
        Ok(())
    }

    fn direct(&self) -> bool {
        self.mode.direct
    }

    /// For direct I/O, alternates by file id between the largest supported alignment and a common
    /// smaller one, so that tests cover both.
    fn read_unit(&self) -> usize {
        match self.mode.direct {
            false => 1,
            true if self.id.is_multiple_of(2) => IO_ALIGN,
            true => SECTOR_BYTES,
        }
    }

    fn descriptor(&self) -> Option<RawFd> {
        None
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        state.inode(self.id).handle_count -= 1;
        state.release_file(self.id);
    }
}

impl fmt::Debug for SimFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimFile({})", self.path.display())
    }
}
