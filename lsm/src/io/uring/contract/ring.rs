//! An in-memory fake of an io_uring. It injects the faults that a kernel may produce, and reports
//! misuse by the queue.

use super::file::descriptor_to_request;
use super::scenario::{Address, RequestState, Scenario, TransferResult, pattern};
use crate::base::limits::IO_ALIGN;
use crate::io::Operation;
use crate::io::uring::ring::{BUSY_TRIES_MAX, Kernel, Transfer};
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;

/// A transfer that is in the ring.
pub(super) struct Entry {
    slot: u64,
    pub(super) request_index: usize,
    offset: u64,
    pointer: Address,
    length: usize,
}

impl Entry {
    /// Returns the byte that fills a read buffer while it is in the ring.
    fn fill_byte(&self) -> u8 {
        0xa5 ^ self.request_index as u8
    }

    /// Overwrites the buffer of a read, as the kernel may do at any time.
    fn fill(&self) {
        // SAFETY: the caller of `push` guarantees that the memory is valid until the completion.
        unsafe { self.pointer.0.write_bytes(self.fill_byte(), self.length) };
    }

    fn bytes(&self) -> &[u8] {
        // SAFETY: the caller of `push` guarantees that the memory is valid until the completion,
        // and only this thread writes to it until then.
        unsafe { std::slice::from_raw_parts(self.pointer.0, self.length) }
    }

    /// Returns true if only the ring has written to the buffer.
    pub(super) fn is_untouched(&self, request: &RequestState) -> bool {
        match request.operation {
            Operation::Read => {
                let fill_bytes = [self.fill_byte(); 64];
                self.bytes().chunks(64).all(|chunk| *chunk == fill_bytes[..chunk.len()])
            }
            Operation::Write => {
                self.bytes() == pattern(request.pattern_offset, self.offset, self.length)
            }
        }
    }
}

pub(super) struct FakeRing {
    pub(super) scenario: Arc<Mutex<Scenario>>,
}

impl Kernel for FakeRing {
    /// Small, so that requests are split into several transfers.
    const TRANSFER_BYTES_MAX: usize = 2 * IO_ALIGN;

    fn entries(&self) -> usize {
        self.scenario.lock().ring_entries
    }

    unsafe fn push(&mut self, transfer: &Transfer) {
        let mut scenario = self.scenario.lock();
        let Transfer { slot, operation, descriptor, offset, pointer, length } = *transfer;
        let (request_index, length) = (descriptor_to_request(descriptor), length as usize);
        let mut in_use =
            scenario.submission_queue.iter().chain(&scenario.in_kernel).map(|entry| entry.slot);
        let mut completed_slots = scenario.completion_queue.iter().map(|(slot, _, _)| *slot);
        let violation = if scenario.failure_errno.is_some() {
            "push into a failed ring"
        } else if scenario.in_ring_count() >= scenario.ring_entries {
            "push into a full ring"
        } else if in_use.any(|in_use| in_use == slot)
            || completed_slots.any(|in_use| in_use == slot)
        {
            "push with a slot that is still in flight"
        } else if length > Self::TRANSFER_BYTES_MAX || length == 0 {
            "push with an invalid transfer length"
        } else {
            ""
        };
        if !violation.is_empty() {
            scenario.report_violation(violation);
        }
        if !scenario.check_transfer(request_index, operation, offset, pointer, length) {
            // Drop the invalid entry. It never completes, so the scenario ends when the queue waits
            // on the empty ring.
            return;
        }
        let entry = Entry { slot, request_index, offset, pointer: Address(pointer), length };
        match operation {
            Operation::Read => entry.fill(),
            Operation::Write if !entry.is_untouched(&scenario.requests[request_index]) => {
                scenario.report_violation(format!(
                    "request {request_index}: pushed data differs from the caller's data"
                ));
            }
            Operation::Write => {}
        }
        scenario.requests[request_index].in_ring = true;
        scenario.submission_queue.push(entry);
    }

    fn enter_once(&mut self, min_complete: usize) -> io::Result<()> {
        let scenario = &mut *self.scenario.lock();
        scenario.enter_count += 1;
        if scenario.is_permanently_busy() {
            if scenario.completion_queue.is_empty() {
                scenario.busy_count += 1;
                // Record the failure early: the queue may have used some of its retries before the
                // ring became busy.
                if scenario.busy_count == BUSY_TRIES_MAX / 2 {
                    scenario.fail_ring(libc::EBUSY);
                }
            }
            return Err(io::Error::from_raw_os_error(libc::EBUSY));
        }
        if scenario.failure_errno.is_some() {
            scenario.report_violation("enter on a failed ring");
            return Err(io::Error::from_raw_os_error(libc::EBADF));
        }
        if let Some((code, is_permanent)) = scenario.enter_error() {
            if is_permanent {
                scenario.fail_ring(code);
            }
            return Err(io::Error::from_raw_os_error(code));
        }
        let pushed_count = scenario.submission_queue.len();
        let submit_count = scenario.submit_count();
        let submitted = scenario.submission_queue.drain(..submit_count);
        scenario.in_kernel.extend(submitted);
        if min_complete > 0 || !scenario.holds_back_completions() {
            let mut position = 0;
            while position < scenario.in_kernel.len() {
                if scenario.is_late() {
                    position += 1;
                } else {
                    complete(scenario, position);
                }
            }
        }
        // `io_uring_enter` does not wait if it could not submit every entry.
        if min_complete > 0 && scenario.completion_queue.is_empty() && submit_count == pushed_count
        {
            if scenario.in_kernel.is_empty() {
                scenario.report_violation("wait on an empty ring would block forever");
                scenario.fail_ring(libc::EIO);
                return Err(io::Error::from_raw_os_error(libc::EIO));
            }
            let position = scenario.random_index(scenario.in_kernel.len());
            complete(scenario, position);
        }
        Ok(())
    }

    fn has_unsubmitted(&mut self) -> bool {
        !self.scenario.lock().submission_queue.is_empty()
    }

    fn has_completion(&mut self) -> bool {
        !self.scenario.lock().completion_queue.is_empty()
    }

    fn pop(&mut self) -> Option<(u64, i32)> {
        let scenario = &mut *self.scenario.lock();
        if scenario.completion_queue.is_empty() {
            return None;
        }
        let position = scenario.random_index(scenario.completion_queue.len());
        let (slot, result, request_index) = scenario.completion_queue.swap_remove_back(position)?;
        scenario.requests[request_index].in_ring = false;
        Some((slot, result))
    }

    fn pause(&mut self) {}

    fn recycle(self) {
        let mut scenario = self.scenario.lock();
        if scenario.in_ring_count() > 0 {
            scenario.report_violation("ring recycled with requests in flight");
        }
        if scenario.failure_errno.is_some() {
            scenario.report_violation("failed ring recycled");
        }
        scenario.recycled = true;
    }
}

/// Executes or fails the submitted entry at `position`, and posts its completion.
fn complete(scenario: &mut Scenario, position: usize) {
    let entry = scenario.in_kernel.swap_remove(position);
    let (index, slot) = (entry.request_index, entry.slot);
    scenario.counts.transfers += 1;
    if scenario.requests[index].is_file_closed {
        scenario.report_violation(format!("request {index}: dropped while in the ring"));
        scenario.completion_queue.push_back((slot, -libc::EBADF, index));
        return;
    }
    if !entry.is_untouched(&scenario.requests[index]) {
        scenario.report_violation(format!("request {index}: buffer modified while in the ring"));
    }
    let result = match scenario.choose_result(index, entry.offset, entry.length, false) {
        TransferResult::Failed(code) => -code,
        TransferResult::Transferred(count) => {
            let request = &scenario.requests[index];
            if request.operation == Operation::Read {
                let bytes = pattern(request.pattern_offset, entry.offset, count);
                // SAFETY: the caller of `push` guarantees that the memory is valid until the
                // completion, and `count` is at most the entry's length.
                unsafe { entry.pointer.0.copy_from_nonoverlapping(bytes.as_ptr(), count) };
            }
            count as i32
        }
    };
    scenario.completion_queue.push_back((slot, result, index));
}
