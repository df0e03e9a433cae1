//! The [`Queue`] of the `uring` backend. A slab owns each request, indexed by slot, until the ring
//! completes it.
//!
//! ```text
//!   push ──> staged ──> (submit, wait) ──> ring ──> ready ──> wait
//!              └── blocking call ────────────────────┘
//! ```
//!
//! Buffered writes use a blocking call, as does a request that is the only one in flight at `wait`.
//! Results from the ring are handled as follows:
//!
//! | result | meaning | action |
//! | --- | --- | --- |
//! | all bytes | success | complete the request |
//! | some bytes | interrupted, or end of file | resubmit the rest |
//! | 0, or less than an alignment unit | end of file, or no progress | blocking call |
//! | EAGAIN, EINTR, ECANCELED | not executed: would block, or its worker exited | blocking call |
//! | EPERM, EACCES, ENOSYS, EOPNOTSUPP | a policy refuses io_uring | blocking call |
//! | any other error | failure | complete with the error |
//!
//! The blocking call is `execute_blocking`, and its result is final. Its retries are bounded, and
//! repeating a positional read or write is harmless. If the ring itself fails, every request in it
//! completes with that error, unless that is a refusal too.

use super::ring::{ENTRY_COUNT_MAX, Kernel, Transfer, is_refusal};
use crate::base::planted::{Bug, planted};
use crate::io::doorbell::Doorbell;
use crate::io::{AlignedBuffer, Completion, Operation, Progress, Queue, Request};
use crate::io::{execute_blocking, progress};
use std::any::Any;
use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::sync::Arc;

/// A request in the ring.
struct InFlight {
    request: Request,
    /// The number of bytes already transferred.
    transferred: usize,
}

pub(super) struct UringQueue<K: Kernel> {
    /// `None` after the ring has failed. All requests then use blocking calls.
    ring: Option<K>,
    depth: usize,
    staged: VecDeque<Request>,
    slots: Vec<Option<InFlight>>,
    free_slots: Vec<usize>,
    /// The number of requests in the submission queue or in the kernel.
    in_ring: usize,
    ready: VecDeque<Completion>,
}

impl<K: Kernel> UringQueue<K> {
    pub(super) fn new(ring: K, depth: usize) -> UringQueue<K> {
        let depth = depth.clamp(1, ENTRY_COUNT_MAX).min(ring.entries());
        UringQueue {
            ring: Some(ring),
            depth,
            staged: VecDeque::new(),
            slots: Vec::new(),
            free_slots: Vec::new(),
            in_ring: 0,
            ready: VecDeque::new(),
        }
    }

    /// Executes a request immediately with blocking calls.
    fn execute_now(&mut self, mut request: Request) {
        let result = execute_blocking(&mut request, 0);
        self.ready.push_back(Completion::from_request(request, result));
    }

    /// Completes a request that the ring cannot execute, for the reason `code`.
    fn repeat_or_fail(&mut self, request: Request, code: i32) {
        if may_repeat(&request, code) {
            return self.execute_now(request);
        }
        let result = Err(io::Error::from_raw_os_error(code));
        self.ready.push_back(Completion::from_request(request, result));
    }

    /// Moves all staged requests into the submission queue. Staged requests and those in the ring
    /// together never exceed `depth`.
    fn push_staged(&mut self) {
        while let Some(request) = self.staged.pop_front() {
            if self.ring.is_none() {
                self.repeat_or_fail(request, libc::ENOSYS);
                continue;
            }
            let slot = self.free_slots.pop().unwrap_or(self.slots.len());
            if slot == self.slots.len() {
                self.slots.push(None);
            }
            self.in_ring += 1;
            self.push_remainder(slot, InFlight { request, transferred: 0 });
        }
    }

    /// Adds the remainder of a request to the submission queue, tagged with its slot.
    fn push_remainder(&mut self, slot: usize, mut in_flight: InFlight) {
        let Some(ring) = &mut self.ring else { return };
        let transfer = transfer::<K>(slot, &mut in_flight);
        self.slots[slot] = Some(in_flight);
        // SAFETY: the slab owns the buffer and keeps the file open until the completion, or else
        // leaks both. Each occupied slot has one entry in flight. At most `depth` slots are
        // occupied, and `depth` is at most the ring's entry count.
        unsafe { ring.push(&transfer) };
    }

    /// Calls `io_uring_enter`. If the ring fails, completes all of its requests with the error.
    fn enter(&mut self, min_complete: usize) {
        let Some(ring) = &mut self.ring else { return };
        if let Err(error) = ring.enter(min_complete) {
            self.abandon(&error);
        }
    }

    /// Processes all available completions.
    fn reap(&mut self) {
        while let Some((slot, result)) = self.ring.as_mut().and_then(K::pop) {
            let slot = slot as usize;
            let in_flight = self.slots.get_mut(slot).and_then(Option::take);
            let in_flight = in_flight.expect("the kernel completes each entry exactly once");
            self.advance(slot, in_flight, result);
        }
    }

    /// Handles the result of one transfer by completing the request or resubmitting the rest.
    fn advance(&mut self, slot: usize, mut in_flight: InFlight, result: i32) {
        let InFlight { request, transferred } = &mut in_flight;
        let (length, operation, offset) = (request.buffer.len(), request.operation, request.offset);
        let step = match usize::try_from(result) {
            Ok(0) => Ok(Progress::Stalled),
            Ok(count) => progress(&*request.file, operation, offset, length, *transferred, count),
            Err(_) if -result == libc::ECANCELED && planted(Bug::CancelledIoSucceeds) => {
                Ok(Progress::Done(length))
            }
            Err(_) if matches!(-result, libc::EAGAIN | libc::EINTR | libc::ECANCELED) => {
                Ok(Progress::Stalled)
            }
            Err(_) if may_repeat(request, -result) => Ok(Progress::Stalled),
            Err(_) => Err(io::Error::from_raw_os_error(-result)),
        };
        let result = match step {
            Ok(Progress::More(total)) => {
                *transferred = total;
                self.push_remainder(slot, in_flight);
                return;
            }
            Ok(Progress::Stalled) => execute_blocking(request, *transferred),
            Ok(Progress::Done(total)) => Ok(total),
            Err(error) => Err(error),
        };
        self.free_slots.push(slot);
        self.in_ring -= 1;
        self.ready.push_back(Completion::from_request(in_flight.request, result));
    }

    /// Handles a ring failure. The kernel may still write to the buffers in flight, so they are
    /// leaked together with the ring.
    fn abandon(&mut self, error: &io::Error) {
        std::mem::forget(self.ring.take());
        let code = error.raw_os_error().unwrap_or(libc::EIO);
        for InFlight { request, .. } in std::mem::take(&mut self.slots).into_iter().flatten() {
            let buffer = match request.operation {
                Operation::Read => AlignedBuffer::zeroed(request.buffer.len()),
                Operation::Write => AlignedBuffer::copy_of(&request.buffer),
            };
            let copy = Request { file: Arc::clone(&request.file), buffer, ..request };
            std::mem::forget((request.file, request.buffer));
            self.repeat_or_fail(copy, code);
        }
        self.in_ring = 0;
        self.free_slots.clear();
    }

    #[cfg(test)]
    pub(super) fn fail_for_test(&mut self, error: &io::Error) {
        self.abandon(error);
    }

    /// Blocks until a completion is ready, unless nothing is in flight.
    fn finish_one(&mut self) {
        if self.in_ring == 0 && self.staged.len() == 1 {
            // A blocking call is faster for a single request.
            if let Some(request) = self.staged.pop_front() {
                self.execute_now(request);
            }
            return;
        }
        self.push_staged();
        self.reap();
        while self.ready.is_empty() && self.in_ring > 0 {
            self.enter(1);
            self.reap();
        }
    }
}

/// Returns true if a request that has failed with the error number `code` is repeated as a blocking
/// call. A read of a doorbell is not, because it would hold up all other requests.
fn may_repeat(request: &Request, code: i32) -> bool {
    is_refusal(code) && !(&*request.file as &dyn Any).is::<Doorbell>()
}

/// Builds the transfer for the remainder of a request.
fn transfer<K: Kernel>(slot: usize, in_flight: &mut InFlight) -> Transfer {
    let InFlight { request, transferred } = in_flight;
    let descriptor =
        request.file.descriptor().expect("push stages only files that have a descriptor");
    let offset = request.offset + *transferred as u64;
    let rest = &mut request.buffer[*transferred..];
    let length = rest.len().min(K::TRANSFER_BYTES_MAX) as u32;
    let (operation, pointer) = (request.operation, rest.as_mut_ptr());
    Transfer { slot: slot as u64, operation, descriptor, offset, pointer, length }
}

impl<K: Kernel> Queue for UringQueue<K> {
    fn push(&mut self, mut request: Request) {
        request.pin_file();
        let buffered_write = request.operation == Operation::Write && !request.file.direct();
        if buffered_write || request.file.descriptor().is_none() || request.buffer.is_empty() {
            return self.execute_now(request);
        }
        if self.staged.len() + self.in_ring >= self.depth {
            self.push_staged();
            while self.in_ring >= self.depth {
                self.enter(1);
                self.reap();
            }
        }
        self.staged.push_back(request);
    }

    fn submit(&mut self) {
        self.push_staged();
        if self.in_ring > 0 {
            self.enter(0);
        }
    }

    fn wait(&mut self) -> Option<Completion> {
        if self.ready.is_empty() {
            self.finish_one();
        } else if !self.staged.is_empty() {
            self.submit();
        }
        self.ready.pop_front()
    }

    fn in_flight(&self) -> usize {
        self.staged.len() + self.in_ring + self.ready.len()
    }

    fn ready(&self) -> usize {
        self.ready.len()
    }
}

impl<K: Kernel> Drop for UringQueue<K> {
    fn drop(&mut self) {
        self.push_staged();
        while self.in_ring > 0 {
            self.enter(1);
            self.reap();
        }
        if let Some(ring) = self.ring.take() {
            ring.recycle();
        }
    }
}

impl<K: Kernel> fmt::Debug for UringQueue<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (staged, ring, ready) = (self.staged.len(), self.in_ring, self.ready.len());
        write!(f, "UringQueue({staged} staged, {ring} in the ring, {ready} ready)")
    }
}
