//! The in-memory file of one request. Its descriptor is meaningful only to the fake ring.

use super::scenario::{Scenario, TransferResult, pattern};
use crate::io::{File, Operation};
use parking_lot::Mutex;
use std::fmt;
use std::io;
use std::os::fd::RawFd;
use std::path::Path;
use std::sync::Arc;

/// The first fake descriptor, far above any real one.
const DESCRIPTOR_BASE: RawFd = 1 << 30;

/// Returns the index of the request whose file has this descriptor.
pub(super) fn descriptor_to_request(descriptor: RawFd) -> usize {
    (descriptor - DESCRIPTOR_BASE) as usize
}

pub(super) struct FakeFile {
    pub(super) scenario: Arc<Mutex<Scenario>>,
    pub(super) request_index: usize,
    pub(super) alignment: usize,
}

impl FakeFile {
    /// Simulates a blocking call and returns the number of bytes that it transfers.
    fn transfer(
        &self,
        scenario: &mut Scenario,
        operation: Operation,
        offset: u64,
        pointer: *const u8,
        length: usize,
    ) -> io::Result<usize> {
        scenario.counts.blocking_calls += 1;
        if !scenario.check_transfer(self.request_index, operation, offset, pointer, length) {
            return Err(io::Error::from_raw_os_error(libc::EINVAL));
        }
        match scenario.choose_result(self.request_index, offset, length, true) {
            TransferResult::Transferred(count) => Ok(count),
            TransferResult::Failed(code) => Err(io::Error::from_raw_os_error(code)),
        }
    }
}

impl File for FakeFile {
    fn path(&self) -> &Path {
        Path::new("fake")
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let scenario = &mut *self.scenario.lock();
        let (pointer, length) = (buffer.as_ptr(), buffer.len());
        let count = self.transfer(scenario, Operation::Read, offset, pointer, length)?;
        let pattern_offset = scenario.requests[self.request_index].pattern_offset;
        buffer[..count].copy_from_slice(pattern(pattern_offset, offset, count));
        Ok(count)
    }

    fn write_at(&self, offset: u64, bytes: &[u8], durable: bool) -> io::Result<usize> {
        let scenario = &mut *self.scenario.lock();
        let (pointer, length) = (bytes.as_ptr(), bytes.len());
        let count = self.transfer(scenario, Operation::Write, offset, pointer, length)?;
        let index = self.request_index;
        if durable || bytes != pattern(scenario.requests[index].pattern_offset, offset, length) {
            scenario.report_violation(format!(
                "request {index}: wrong data or durability flag in a write"
            ));
        }
        Ok(count)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.scenario.lock().report_violation("the queue must not sync a file");
        Ok(())
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.scenario.lock().requests[self.request_index].file_size)
    }

    fn set_size(&self, _size: u64) -> io::Result<()> {
        self.scenario.lock().report_violation("the queue must not resize a file");
        Ok(())
    }

    fn direct(&self) -> bool {
        self.alignment > 1
    }

    fn read_unit(&self) -> usize {
        self.alignment
    }

    fn descriptor(&self) -> Option<RawFd> {
        Some(DESCRIPTOR_BASE + self.request_index as RawFd)
    }
}

impl Drop for FakeFile {
    fn drop(&mut self) {
        // The driver holds this lock while it frees leaked requests, after all checks are done.
        let Some(mut scenario) = self.scenario.try_lock() else { return };
        let request = &mut scenario.requests[self.request_index];
        request.is_file_closed = true;
        if request.in_ring {
            let index = self.request_index;
            scenario.report_violation(format!("request {index}: file closed while in the ring"));
        }
    }
}

impl fmt::Debug for FakeFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FakeFile({})", self.request_index)
    }
}
