//! The state that the fake ring and the fake files share: a record of each request, and the fault
//! probabilities derived from the seed.

use super::EventCounts;
use super::ring::Entry;
use crate::base::limits::IO_ALIGN;
use crate::io::{Operation, STALL_COUNT_MAX};
use std::collections::VecDeque;
use std::sync::LazyLock;
use treering_random::Random;

/// The denominator of all fault probabilities.
const ODDS_DENOMINATOR: u64 = 256;
/// The maximum number of consecutive blocking calls without progress, unless `is_stuck` is set.
const BLOCKING_STALLS_MAX: usize = 3;

/// The contents of all files. Each file starts at its own `pattern_offset` in this data.
static PATTERN: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut random = Random::new(0);
    (0..1 << 13).flat_map(|_| random.next_u64().to_le_bytes()).collect()
});

/// Returns the `length` bytes at `offset` of the file that starts at `pattern_offset`.
pub(super) fn pattern(pattern_offset: usize, offset: u64, length: usize) -> &'static [u8] {
    let start = pattern_offset + offset as usize;
    &PATTERN[start..start + length]
}

/// A raw pointer that can be sent between threads with its scenario. Code that dereferences it must
/// justify the access.
#[derive(Clone, Copy, Debug)]
pub(super) struct Address(pub(super) *mut u8);

// SAFETY: sending the pointer does not access the memory. Each dereference has its own safety
// argument.
unsafe impl Send for Address {}

/// The expected result of a request.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum RequestResult {
    Count(usize),
    /// An error with this errno, or 0 for an error that has none.
    Error(i32),
}

/// The model's record of one request and its file.
pub(super) struct RequestState {
    pub(super) operation: Operation,
    /// The required alignment of the request's transfers.
    pub(super) alignment: usize,
    pub(super) offset: u64,
    pub(super) pointer: Address,
    pub(super) length: usize,
    /// The size of the file, which limits reads.
    pub(super) file_size: u64,
    pub(super) pattern_offset: usize,
    /// If set, blocking writes always transfer 0 bytes.
    pub(super) is_stuck: bool,
    /// The length of the prefix transferred so far.
    pub(super) transferred: usize,
    /// The errno with which the request must fail.
    pub(super) error: Option<i32>,
    pub(super) in_ring: bool,
    pub(super) is_file_closed: bool,
    pub(super) is_completed: bool,
    pub(super) leaked: bool,
    stall_count: usize,
}

impl RequestState {
    pub(super) fn new(
        operation: Operation,
        alignment: usize,
        offset: u64,
        pointer: *mut u8,
        length: usize,
        file_size: u64,
        pattern_offset: usize,
    ) -> RequestState {
        RequestState {
            operation,
            alignment,
            offset,
            pointer: Address(pointer),
            length,
            file_size,
            pattern_offset,
            is_stuck: false,
            transferred: 0,
            error: None,
            in_ring: false,
            is_file_closed: false,
            is_completed: false,
            leaked: false,
            stall_count: 0,
        }
    }

    pub(super) fn expected_result(&self) -> RequestResult {
        match (self.error, self.operation) {
            (Some(code), _) => RequestResult::Error(code),
            (None, Operation::Read) => {
                RequestResult::Count(self.available_bytes(self.offset, self.length))
            }
            // A write may succeed only if all of its bytes were transferred.
            (None, Operation::Write) if self.transferred == self.length => {
                RequestResult::Count(self.length)
            }
            (None, Operation::Write) => RequestResult::Error(-1),
        }
    }

    /// Returns how many bytes a transfer can move: all of a write, or a read up to the end of the
    /// file.
    pub(super) fn available_bytes(&self, offset: u64, length: usize) -> usize {
        match self.operation {
            Operation::Read => self.file_size.saturating_sub(offset).min(length as u64) as usize,
            Operation::Write => length,
        }
    }

    /// Returns the address range of the buffer's allocation, which is rounded up to `IO_ALIGN`.
    fn range(&self) -> std::ops::Range<usize> {
        let start = self.pointer.0 as usize;
        start..start + self.length.max(1).next_multiple_of(IO_ALIGN)
    }
}

/// The result of one transfer.
pub(super) enum TransferResult {
    Transferred(usize),
    Failed(i32),
}

/// The probability of each fault in one scenario, out of `ODDS_DENOMINATOR`.
#[derive(Default)]
struct FaultOdds {
    short: u64,
    zero_length: u64,
    transient_error: u64,
    permanent_error: u64,
    transient_enter_error: u64,
    partial_submit: u64,
    ring_failure: u64,
    /// The probability that a submitted entry does not complete during an enter.
    late: u64,
    /// If set, completions are held back until the queue waits for one.
    holds_back_completions: bool,
    /// After this many enters, the ring returns EBUSY forever.
    busy_after: Option<u64>,
}

impl FaultOdds {
    fn new(random: &mut Random) -> FaultOdds {
        let late = [0, 64, 160, 240][random.below(4) as usize];
        let holds_back_completions = random.one_in(4);
        if random.one_in(8) {
            return FaultOdds { late, holds_back_completions, ..FaultOdds::default() };
        }
        let mut odds = |odds_max: u64| if random.one_in(2) { 0 } else { random.below(odds_max) };
        FaultOdds {
            short: odds(160),
            zero_length: odds(64),
            transient_error: odds(128),
            permanent_error: odds(32),
            transient_enter_error: odds(128),
            partial_submit: odds(128),
            ring_failure: odds(24),
            late,
            holds_back_completions,
            busy_after: random.one_in(2048).then(|| random.below(6)),
        }
    }
}

pub(super) struct Scenario {
    random: Random,
    fault_odds: FaultOdds,
    pub(super) ring_entries: usize,
    pub(super) requests: Vec<RequestState>,
    /// Entries that were pushed but not submitted.
    pub(super) submission_queue: Vec<Entry>,
    /// Entries that were submitted but have not completed.
    pub(super) in_kernel: Vec<Entry>,
    /// Completions that have not been popped, as (slot, result, request index).
    pub(super) completion_queue: VecDeque<(u64, i32, usize)>,
    pub(super) enter_count: u64,
    pub(super) busy_count: usize,
    /// The errno with which the ring failed permanently, if it did.
    pub(super) failure_errno: Option<i32>,
    pub(super) recycled: bool,
    /// Set once all checks have passed. Later drops are not violations.
    pub(super) checks_done: bool,
    /// The first invariant violation.
    pub(super) violation: Option<String>,
    pub(super) counts: EventCounts,
}

impl Scenario {
    pub(super) fn new(seed: u64, ring_entries: usize) -> Scenario {
        let mut random = Random::new(seed);
        Scenario {
            fault_odds: FaultOdds::new(&mut random),
            random,
            ring_entries,
            requests: Vec::with_capacity(super::REQUEST_COUNT_MAX as usize),
            submission_queue: Vec::with_capacity(ring_entries),
            in_kernel: Vec::with_capacity(ring_entries),
            completion_queue: VecDeque::with_capacity(ring_entries),
            enter_count: 0,
            busy_count: 0,
            failure_errno: None,
            recycled: false,
            checks_done: false,
            violation: None,
            counts: EventCounts::default(),
        }
    }

    pub(super) fn report_violation(&mut self, message: impl Into<String>) {
        if !self.checks_done {
            self.violation.get_or_insert_with(|| message.into());
        }
    }

    fn should_inject(&mut self, odds: u64) -> bool {
        odds > 0 && self.random.below(ODDS_DENOMINATOR) < odds
    }

    pub(super) fn is_late(&mut self) -> bool {
        self.should_inject(self.fault_odds.late)
    }

    pub(super) fn holds_back_completions(&self) -> bool {
        self.fault_odds.holds_back_completions
    }

    pub(super) fn is_permanently_busy(&self) -> bool {
        self.fault_odds.busy_after.is_some_and(|enter_limit| self.enter_count > enter_limit)
    }

    /// Returns how many of the pushed entries this enter submits.
    pub(super) fn submit_count(&mut self) -> usize {
        let count = self.submission_queue.len();
        if count > 1 && self.should_inject(self.fault_odds.partial_submit) {
            self.counts.partial_submits += 1;
            return 1 + self.random.below(count as u64 - 1) as usize;
        }
        count
    }

    /// Returns the errno of this enter if it fails, and whether the failure is permanent.
    pub(super) fn enter_error(&mut self) -> Option<(i32, bool)> {
        if self.should_inject(self.fault_odds.ring_failure) {
            let code = [libc::EBADF, libc::ENXIO, libc::EFAULT, libc::ENOMEM];
            return Some((code[self.random.below(4) as usize], true));
        }
        self.should_inject(self.fault_odds.transient_enter_error).then(|| {
            self.counts.transient_enter_errors += 1;
            let code = [libc::EINTR, libc::EBUSY, libc::EAGAIN];
            (code[self.random.below(3) as usize], false)
        })
    }

    /// Returns the number of requests that the ring holds.
    pub(super) fn in_ring_count(&self) -> usize {
        self.submission_queue.len() + self.in_kernel.len() + self.completion_queue.len()
    }

    pub(super) fn random_index(&mut self, count: usize) -> usize {
        self.random.below(count as u64) as usize
    }

    /// Randomly chooses the result of a transfer and records it in the request's state.
    pub(super) fn choose_result(
        &mut self,
        index: usize,
        offset: u64,
        length: usize,
        is_blocking: bool,
    ) -> TransferResult {
        let FaultOdds { short, zero_length, transient_error, permanent_error, .. } =
            self.fault_odds;
        if self.should_inject(permanent_error) {
            self.counts.request_errors += 1;
            // From a blocking call, EAGAIN and ECANCELED reach the caller like any other error.
            let code = [libc::EIO, libc::ENOSPC, libc::EAGAIN, libc::ECANCELED];
            let code = code[self.random.below(if is_blocking { 4 } else { 2 }) as usize];
            self.requests[index].error = Some(code);
            return TransferResult::Failed(code);
        }
        if !is_blocking && self.should_inject(transient_error) {
            let (code, count) = match self.random.below(3) {
                0 => (libc::EAGAIN, &mut self.counts.would_block),
                1 => (libc::EINTR, &mut self.counts.interrupted),
                _ => (libc::ECANCELED, &mut self.counts.cancelled),
            };
            *count += 1;
            return TransferResult::Failed(code);
        }
        let request = &self.requests[index];
        let available = request.available_bytes(offset, length);
        let is_write = request.operation == Operation::Write;
        let is_stuck = is_blocking && is_write && request.is_stuck;
        let count = if is_stuck || ((is_write || !is_blocking) && self.should_inject(zero_length)) {
            self.counts.empty_transfers += 1;
            0
        } else if available > 1 && self.should_inject(short) {
            self.counts.short_transfers += 1;
            1 + self.random.below(available as u64 - 1) as usize
        } else {
            available
        };
        TransferResult::Transferred(self.record_transfer(
            index,
            offset,
            count,
            available,
            is_blocking,
        ))
    }

    /// Records a transfer of `count` bytes and returns the count. If blocking calls have stalled
    /// too often, transfers all `available` bytes instead.
    fn record_transfer(
        &mut self,
        index: usize,
        offset: u64,
        count: usize,
        available: usize,
        is_blocking: bool,
    ) -> usize {
        let request = &mut self.requests[index];
        let alignment = request.alignment;
        let is_stall = is_blocking && count < available && count < alignment;
        let mut count = count;
        request.stall_count = if is_stall { request.stall_count + 1 } else { 0 };
        if request.is_stuck && request.operation == Operation::Write {
            if request.stall_count > STALL_COUNT_MAX {
                request.error = Some(0);
            }
        } else if request.stall_count > BLOCKING_STALLS_MAX {
            request.stall_count = 0;
            count = available;
        }
        let end = (offset - request.offset) as usize + count;
        request.transferred = request.transferred.max(end);
        count
    }

    /// Checks that a transfer matches its request, leaves no gap after the previous transfer, and
    /// is allowed in the request's current state.
    pub(super) fn check_transfer(
        &mut self,
        index: usize,
        operation: Operation,
        offset: u64,
        pointer: *const u8,
        length: usize,
    ) -> bool {
        let Some(request) = self.requests.get(index) else {
            self.report_violation(format!("file {index} belongs to no request"));
            return false;
        };
        let start = (pointer as usize).wrapping_sub(request.pointer.0 as usize);
        let aligned =
            (pointer as usize | offset as usize | length).is_multiple_of(request.alignment);
        let violation = if request.in_ring {
            "second transfer while in the ring"
        } else if request.is_file_closed || request.is_completed {
            "transfer after completion"
        } else if request.error.is_some() {
            "transfer after an error"
        } else if operation != request.operation {
            "wrong operation"
        } else if offset.wrapping_sub(request.offset) != start as u64
            || start.saturating_add(length) > request.length
        {
            "wrong offset or buffer range"
        } else if start > request.transferred {
            "transfer leaves a gap"
        } else if !aligned {
            "unaligned transfer on a direct file"
        } else {
            return true;
        };
        self.report_violation(format!("request {index}: {violation}"));
        false
    }

    /// Checks that a new buffer does not overlap one in the ring, which would mean that the latter
    /// was freed.
    pub(super) fn check_no_overlap(&self, new_buffer: &RequestState) -> Result<(), String> {
        let new_buffer = new_buffer.range();
        let in_ring = self.requests.iter().enumerate().filter(|(_, request)| request.in_ring);
        for (index, range) in in_ring.map(|(index, request)| (index, request.range())) {
            if new_buffer.start < range.end && range.start < new_buffer.end {
                return Err(format!("the buffer of request {index} was freed while in the ring"));
            }
        }
        Ok(())
    }

    /// Checks that the buffers still in a failed ring have not been modified.
    pub(super) fn check_leaked(&mut self) -> Result<(), String> {
        let entries = self.submission_queue.iter().chain(&self.in_kernel);
        for entry in entries.filter(|entry| self.requests[entry.request_index].leaked) {
            if !entry.is_untouched(&self.requests[entry.request_index]) {
                return Err(format!(
                    "request {}: buffer modified after the ring failed",
                    entry.request_index
                ));
            }
        }
        Ok(())
    }

    /// Fails the ring permanently. The queue must leak all requests that are in the ring.
    pub(super) fn fail_ring(&mut self, code: i32) {
        self.failure_errno = Some(code);
        self.counts.ring_failures += 1;
        for request in self.requests.iter_mut().filter(|request| request.in_ring) {
            request.leaked = true;
            request.error = Some(code);
            self.counts.leaked_requests += 1;
        }
    }
}
