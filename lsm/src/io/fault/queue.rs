//! A [`Queue`] wrapper that injects faults into queued requests.
//!
//! ```text
//!   push ── no fault, flip, delay ──> inner queue ──> (flip back, flip, sleep) ──> wait
//!     └── error, short: completed inline ──────────────> ready ──────────────────────┘
//! ```
//! Callers' tokens need not be unique, so each request is given a slot number as its token in the
//! inner queue.

use super::Shared;
use super::file::FaultFile;
use super::rule::{Call, Fault, flip_bit};
use crate::io::{
    Completion, Operation, Progress, Queue, Request, execute_blocking, progress, transfer_unit,
};
use std::any::Any;
use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// The action to apply when a request completes.
#[derive(Clone, Copy, Debug)]
enum CompletionAction {
    Nothing,
    Sleep(Duration),
    /// Flip one bit of the data that was read.
    Flip,
    /// Restore the bit that was flipped for a write, because the buffer returns to the caller.
    FlipBack(u64),
}

#[derive(Clone, Copy, Debug)]
struct ForwardedRequest {
    token: u64,
    action: CompletionAction,
}

pub(super) struct FaultQueue {
    inner: Box<dyn Queue>,
    shared: Arc<Shared>,
    /// The requests in the inner queue, indexed by slot number.
    forwarded: Vec<ForwardedRequest>,
    free_slots: Vec<u64>,
    ready: VecDeque<Completion>,
}

impl FaultQueue {
    pub(super) fn new(inner: Box<dyn Queue>, shared: Arc<Shared>) -> FaultQueue {
        FaultQueue {
            inner,
            shared,
            forwarded: Vec::new(),
            free_slots: Vec::new(),
            ready: VecDeque::new(),
        }
    }

    /// Returns the fault to inject into `request`, and replaces its file with the unwrapped one.
    fn next_fault(&self, request: &mut Request) -> Option<Fault> {
        let wrapper = request.file.clone();
        let any: &dyn Any = &*wrapper;
        let file = any.downcast_ref::<FaultFile>()?;
        if !Arc::ptr_eq(&file.shared, &self.shared) {
            // The file belongs to another `FaultDisk`, whose rules apply to its blocking calls.
            return None;
        }
        let call = match request.operation {
            Operation::Read => Call::Read,
            Operation::Write => Call::Write,
        };
        let fault =
            self.shared.next_fault_without_delay(file.transfer_target(call, request.buffer.len()));
        if let (Some(Fault::Error(code)), Operation::Write) = (fault, request.operation) {
            file.fail_write(code, request.offset, &request.buffer);
        }
        request.file = file.inner.clone();
        fault
    }

    fn forward(&mut self, mut request: Request, action: CompletionAction) {
        let forwarded = ForwardedRequest { token: request.token, action };
        let slot = self.free_slots.pop().unwrap_or(self.forwarded.len() as u64);
        match self.forwarded.get_mut(slot as usize) {
            Some(entry) => *entry = forwarded,
            None => self.forwarded.push(forwarded),
        }
        request.token = slot;
        self.inner.push(request);
    }

    /// Restores the caller's token and applies the request's completion action.
    fn complete(&mut self, mut completion: Completion) -> Completion {
        let slot = completion.token;
        let ForwardedRequest { token, action } = self.forwarded[slot as usize];
        self.free_slots.push(slot);
        completion.token = token;
        match (action, &completion.result) {
            (CompletionAction::Sleep(delay), _) => self.shared.clock.sleep(delay),
            (CompletionAction::FlipBack(bit), _) => flip_bit(&mut completion.buffer, bit),
            (CompletionAction::Flip, Ok(count)) if *count > 0 => {
                flip_bit(&mut completion.buffer, self.shared.random_below(*count as u64 * 8));
            }
            (CompletionAction::Flip | CompletionAction::Nothing, _) => {}
        }
        completion
    }
}

/// Executes a request with blocking calls, limiting the first transfer to half of its length.
fn execute_with_short_transfer(request: &mut Request) -> io::Result<usize> {
    let (operation, offset, length) = (request.operation, request.offset, request.buffer.len());
    let unit = transfer_unit(&*request.file, operation);
    let half = length / 2 / unit * unit;
    let count = match operation {
        Operation::Read => request.file.read_at(offset, &mut request.buffer[..half])?,
        Operation::Write => request.file.write_at(offset, &request.buffer[..half], false)?,
    };
    match progress(&*request.file, operation, offset, length, 0, count)? {
        Progress::More(transferred) => execute_blocking(request, transferred),
        Progress::Stalled => execute_blocking(request, 0),
        Progress::Done(total) => Ok(total),
    }
}

impl Queue for FaultQueue {
    fn push(&mut self, mut request: Request) {
        match self.next_fault(&mut request) {
            Some(Fault::Error(code)) => {
                let error = io::Error::from_raw_os_error(code);
                self.ready.push_back(Completion::from_request(request, Err(error)));
            }
            Some(Fault::Short) => {
                let result = execute_with_short_transfer(&mut request);
                self.ready.push_back(Completion::from_request(request, result));
            }
            Some(Fault::Flip) if request.operation == Operation::Write => {
                let bit = self.shared.random_below(request.buffer.len() as u64 * 8);
                flip_bit(&mut request.buffer, bit);
                self.forward(request, CompletionAction::FlipBack(bit));
            }
            Some(Fault::Flip) => self.forward(request, CompletionAction::Flip),
            Some(Fault::Delay(delay)) => self.forward(request, CompletionAction::Sleep(delay)),
            Some(Fault::SyncIgnored) | None => self.forward(request, CompletionAction::Nothing),
        }
    }

    fn submit(&mut self) {
        self.inner.submit();
    }

    fn wait(&mut self) -> Option<Completion> {
        if self.inner.in_flight() == 0 {
            return self.ready.pop_front();
        }
        if !self.ready.is_empty() && self.shared.random_below(2) == 0 {
            self.inner.submit();
            return self.ready.pop_front();
        }
        let completion = self.inner.wait()?;
        Some(self.complete(completion))
    }

    fn in_flight(&self) -> usize {
        self.inner.in_flight() + self.ready.len()
    }
}

impl fmt::Debug for FaultQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FaultQueue({:?}, {} ready)", self.inner, self.ready.len())
    }
}
