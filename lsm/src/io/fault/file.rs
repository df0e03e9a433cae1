//! A [`File`] wrapper that applies the fault rules of its `FaultDisk` to each call.

use super::rule::{Call, CallTarget, Fault, flip_bit};
use super::{Shared, State};
use crate::base::limits::IO_ALIGN;
use crate::io::{Advice, AlignedBuffer, File, transfer_unit};
use std::fmt;
use std::io;
use std::os::fd::RawFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A failed buffered write takes partial effect in multiples of this size.
const SECTOR_BYTES: usize = 512;

pub(super) struct FaultFile {
    pub(super) inner: Arc<dyn File>,
    pub(super) shared: Arc<Shared>,
    /// Set once an injected error has failed a sync or durable write of this file.
    sync_failed: AtomicBool,
}

impl FaultFile {
    pub(super) fn new(inner: Arc<dyn File>, shared: Arc<Shared>) -> FaultFile {
        FaultFile { inner, shared, sync_failed: AtomicBool::new(false) }
    }

    /// Describes a transfer of `length` bytes for matching against the fault rules.
    pub(super) fn transfer_target(&self, call: Call, length: usize) -> CallTarget<'_> {
        let unit = transfer_unit(&*self.inner, call.operation());
        CallTarget { length, unit, ..CallTarget::new(call, self.inner.path()) }
    }

    /// Returns the error for a failed write. For EIO, first writes a random number of leading
    /// sectors.
    pub(super) fn fail_write(&self, code: i32, offset: u64, bytes: &[u8]) -> io::Error {
        let unit = if self.inner.direct() { IO_ALIGN } else { SECTOR_BYTES };
        let length = self.shared.random_below(bytes.len() as u64 + 1) as usize / unit * unit;
        if code == libc::EIO && length > 0 {
            // The injected error is returned regardless of the result of this partial write.
            let _ignored = self.inner.write_at(offset, &bytes[..length], false);
        }
        io::Error::from_raw_os_error(code)
    }

    /// Records a sync or durable write and its injected `fault`, for `syncs_after_failure`. A
    /// durable write that fails with ENOSPC is not a failed sync, because it leaves no dirty data
    /// that a later sync could miss.
    fn record_sync(&self, call: Call, fault: Option<Fault>) {
        if self.sync_failed.load(Ordering::Relaxed) {
            let State { syncs_after_failure, .. } = &mut *self.shared.state.lock();
            *syncs_after_failure += 1;
        }
        let is_failed_sync = match fault {
            Some(Fault::Error(code)) => call == Call::Sync || code != libc::ENOSPC,
            _ => false,
        };
        if is_failed_sync {
            self.sync_failed.store(true, Ordering::Relaxed);
        }
    }
}

impl File for FaultFile {
    fn path(&self) -> &Path {
        self.inner.path()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let target = self.transfer_target(Call::Read, buffer.len());
        match self.shared.next_fault(target) {
            Some(Fault::Error(code)) => Err(io::Error::from_raw_os_error(code)),
            Some(Fault::Short) => {
                let length = target.short_length().unwrap_or(buffer.len());
                self.inner.read_at(offset, &mut buffer[..length])
            }
            Some(Fault::Flip) => {
                let count = self.inner.read_at(offset, buffer)?;
                if count > 0 {
                    flip_bit(buffer, self.shared.random_below(count as u64 * 8));
                }
                Ok(count)
            }
            _ => self.inner.read_at(offset, buffer),
        }
    }

    fn write_at(&self, offset: u64, bytes: &[u8], durable: bool) -> io::Result<usize> {
        let call = if durable { Call::WriteDurable } else { Call::Write };
        let target = self.transfer_target(call, bytes.len());
        let fault = self.shared.next_fault(target);
        if durable {
            self.record_sync(call, fault);
        }
        match fault {
            Some(Fault::Error(code)) => Err(self.fail_write(code, offset, bytes)),
            Some(Fault::Short) => {
                let length = target.short_length().unwrap_or(bytes.len());
                self.inner.write_at(offset, &bytes[..length], durable)
            }
            Some(Fault::Flip) => {
                // The copy is aligned because the file may use direct I/O.
                let mut corrupted = AlignedBuffer::copy_of(bytes);
                flip_bit(&mut corrupted, self.shared.random_below(bytes.len() as u64 * 8));
                self.inner.write_at(offset, &corrupted, durable)
            }
            Some(Fault::SyncIgnored) => self.inner.write_at(offset, bytes, false),
            _ => self.inner.write_at(offset, bytes, durable),
        }
    }

    fn sync_data(&self) -> io::Result<()> {
        let fault = self.shared.next_fault(CallTarget::new(Call::Sync, self.path()));
        self.record_sync(Call::Sync, fault);
        match fault {
            Some(Fault::Error(code)) => Err(io::Error::from_raw_os_error(code)),
            Some(Fault::SyncIgnored) => Ok(()),
            _ => self.inner.sync_data(),
        }
    }

    fn check_writeback(&self) -> io::Result<()> {
        self.shared.check(Call::CheckWriteback, self.path())?;
        self.inner.check_writeback()
    }

    fn size(&self) -> io::Result<u64> {
        self.shared.check(Call::Size, self.path())?;
        self.inner.size()
    }

    fn identity(&self) -> Option<(u64, u64)> {
        self.inner.identity()
    }

    fn set_size(&self, size: u64) -> io::Result<()> {
        self.shared.check(Call::SetSize, self.path())?;
        self.inner.set_size(size)
    }

    fn reserve(&self, size: u64) -> io::Result<()> {
        self.inner.reserve(size)
    }

    fn direct(&self) -> bool {
        self.inner.direct()
    }

    fn read_unit(&self) -> usize {
        self.inner.read_unit()
    }

    fn advise(&self, offset: u64, length: u64, advice: Advice) {
        self.inner.advise(offset, length, advice);
    }

    /// Returns `None`, so that an io_uring queue cannot bypass fault injection.
    fn descriptor(&self) -> Option<RawFd> {
        None
    }
}

impl fmt::Debug for FaultFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FaultFile({:?})", self.inner)
    }
}
