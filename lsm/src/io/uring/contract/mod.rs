//! Randomized tests of `UringQueue` against a fake io_uring that behaves as badly as a kernel is
//! allowed to.
//!
//! - `Driver` plays the caller: it pushes requests and checks their completions.
//! - `FakeRing` and `FakeFile` play the kernel: they inject faults and report misuse.
//! - `Scenario` is the model that they share. It records what each request must return.
//!
//! A request is *in the ring* from when the queue pushes its entry until the queue pops its
//! completion. During that time the kernel may access its buffer and file. If the ring fails, that
//! time never ends, so the queue must deliberately *leak* both.
//!
//! Each seed defines one scenario of up to 12 requests, each with its own in-memory file, and
//! selects among these faults:
//! - Late and out-of-order completions, and completions that are held back while more entries are
//!   submitted.
//! - Transfers that are short, stop inside an alignment unit, or transfer nothing.
//! - EAGAIN, EINTR, ECANCELED or EIO for a request.
//! - EINTR, EBUSY or EAGAIN from `io_uring_enter`, and partial submission.
//! - A ring that fails permanently, or stays busy forever, with requests in flight.
//!
//! The queue is either drained or dropped with requests in flight. The driver keeps only a weak
//! reference to each file, so it can observe when the queue closes the file.
//!
//! # Invariants
//! 1. Every request completes exactly once, with its own token and buffer, and with the data, count
//!    or error that its transfers produced.
//! 2. The queue does not modify, free or reuse a buffer in the ring, or close a file in the ring.
//!    Read buffers must keep the ring's fill byte, write buffers must keep the pushed data, and no
//!    new buffer may overlap one in the ring.
//! 3. The ring never overflows, is recycled only when empty, and is not used after it has failed.
//! 4. The queue never waits for a completion that cannot arrive.
//! 5. Buffers are leaked only when the ring fails, and only if they were in the ring.
//!
//! # Bugs that the test detects
//! Each of these was deliberately added to the queue, and was detected within 100 seeds.
//! - Invariant 1: treating a short write as complete, ECANCELED as success or as an error, or 0
//!   bytes as the end of the file; resuming inside an alignment unit; returning the wrong token.
//! - Invariant 2: reusing a slot before its completion; storing into a buffer in the ring; dropping
//!   a request when the ring fails (dropping only its buffer may instead show as a double free).
//! - Invariant 3: a depth above the ring's entry count; a `drop` that does not wait; keeping a
//!   failed ring.
//! - Invariant 4: discarding a completion.

mod file;
mod ring;
mod scenario;

use self::file::FakeFile;
use self::ring::FakeRing;
use self::scenario::{RequestResult, RequestState, Scenario, pattern};
use super::queue::UringQueue;
use crate::base::limits::IO_ALIGN;
use crate::io::{AlignedBuffer, Completion, Operation, Queue, Request};
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use treering_random::Random;

/// The maximum number of requests per scenario.
const REQUEST_COUNT_MAX: u64 = 12;
/// The maximum length of a buffered transfer.
const BUFFERED_BYTES_MAX: u64 = 200;
/// The sector size of a device that accepts direct reads smaller than a page.
const SECTOR_BYTES: usize = 512;
/// The maximum length of a direct transfer, in `IO_ALIGN` units. It exceeds what one entry of the
/// fake ring can transfer.
const DIRECT_UNITS_MAX: u64 = 3;
/// The number of allocations made per leaked buffer to detect whether it was freed.
const PROBE_COUNT: usize = 4;
/// XORed into tokens so that they differ from slot indexes.
const TOKEN_MASK: u64 = 0x7265_6570_7472_6565;

/// Event counts for one scenario, or summed over many.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct EventCounts {
    /// Requests that were pushed.
    pub requests: u64,
    /// Transfers that the ring executed, fully or partially.
    pub transfers: u64,
    /// Blocking calls that the queue made instead of using the ring.
    pub blocking_calls: u64,
    /// Short transfers, by the ring or a blocking call.
    pub short_transfers: u64,
    /// Transfers of 0 bytes.
    pub empty_transfers: u64,
    /// Requests that completed with EAGAIN.
    pub would_block: u64,
    /// Requests that completed with EINTR.
    pub interrupted: u64,
    /// Requests that completed with ECANCELED.
    pub cancelled: u64,
    /// Permanent request errors.
    pub request_errors: u64,
    /// Calls to `io_uring_enter` that failed with EINTR, EBUSY or EAGAIN.
    pub transient_enter_errors: u64,
    /// Calls to `io_uring_enter` that submitted only some entries.
    pub partial_submits: u64,
    /// Rings that failed permanently.
    pub ring_failures: u64,
    /// Requests whose buffers were leaked because their ring failed.
    pub leaked_requests: u64,
    /// Queues that were dropped with requests in flight.
    pub dropped_queues: u64,
}

impl EventCounts {
    /// Returns the total number of injected faults. A run in which this is 0 has tested no error
    /// handling.
    pub fn fault_count(&self) -> u64 {
        self.short_transfers
            + self.empty_transfers
            + self.would_block
            + self.interrupted
            + self.cancelled
            + self.request_errors
            + self.transient_enter_errors
            + self.partial_submits
            + self.ring_failures
            + self.dropped_queues
    }

    /// Adds the counts of `other`.
    pub fn add(&mut self, other: &EventCounts) {
        self.requests += other.requests;
        self.transfers += other.transfers;
        self.blocking_calls += other.blocking_calls;
        self.short_transfers += other.short_transfers;
        self.empty_transfers += other.empty_transfers;
        self.would_block += other.would_block;
        self.interrupted += other.interrupted;
        self.cancelled += other.cancelled;
        self.request_errors += other.request_errors;
        self.transient_enter_errors += other.transient_enter_errors;
        self.partial_submits += other.partial_submits;
        self.ring_failures += other.ring_failures;
        self.leaked_requests += other.leaked_requests;
        self.dropped_queues += other.dropped_queues;
    }
}

/// Runs the scenario for `seed`. The result is deterministic.
///
/// # Errors
/// Returns the seed and a description of the violated invariant.
pub fn run(seed: u64) -> Result<EventCounts, String> {
    let mut driver = Driver::new(seed);
    let result = driver.drive().and_then(|()| driver.check_final_state());
    let mut scenario = driver.scenario.lock();
    // Prefer a violation found by the fake ring, which is the likely cause of any driver error.
    match scenario.violation.take().map_or(result, Err) {
        Ok(()) => Ok(scenario.counts),
        Err(violation) => Err(format!("seed {seed}: {violation}")),
    }
}

/// Issues requests to the queue under test and checks its completions.
struct Driver {
    scenario: Arc<Mutex<Scenario>>,
    /// `None` after the queue has been dropped.
    queue: Option<UringQueue<FakeRing>>,
    random: Random,
    request_count: usize,
    /// The file of each request pushed so far.
    files: Vec<Weak<FakeFile>>,
    completed_count: usize,
}

impl Driver {
    fn new(seed: u64) -> Driver {
        let mut random = Random::new(seed);
        let ring_entries = 1 << random.below(4);
        let depth = 1 + random.below(ring_entries + 4);
        let request_count = 1 + random.below(REQUEST_COUNT_MAX) as usize;
        let scenario =
            Arc::new(Mutex::new(Scenario::new(random.next_u64(), ring_entries as usize)));
        let queue = UringQueue::new(FakeRing { scenario: scenario.clone() }, depth as usize);
        let files = Vec::with_capacity(request_count);
        Driver { scenario, queue: Some(queue), random, request_count, files, completed_count: 0 }
    }

    fn drive(&mut self) -> Result<(), String> {
        let drops_early = self.random.one_in(3);
        while self.files.len() < self.request_count {
            match self.random.below(8) {
                0..=4 => self.push()?,
                5 => self.queue()?.submit(),
                _ => {
                    self.wait()?;
                }
            }
            self.check_in_flight()?;
        }
        if drops_early {
            (0..self.random.below(4)).try_for_each(|_| self.wait().map(|_| ()))?;
            if self.random.one_in(2) {
                self.queue()?.submit();
            }
        } else {
            while self.wait()? {
                self.check_in_flight()?;
            }
            if self.completed_count < self.files.len() {
                return Err(format!(
                    "only {} of {} requests completed",
                    self.completed_count,
                    self.files.len()
                ));
            }
        }
        if self.completed_count < self.files.len() {
            self.scenario.lock().counts.dropped_queues += 1;
        }
        self.queue = None;
        Ok(())
    }

    fn queue(&mut self) -> Result<&mut UringQueue<FakeRing>, String> {
        self.queue.as_mut().ok_or_else(|| "the queue was dropped".to_owned())
    }

    fn check_in_flight(&mut self) -> Result<(), String> {
        let expected = self.files.len() - self.completed_count;
        let actual = self.queue()?.in_flight();
        if actual == expected {
            Ok(())
        } else {
            Err(format!("{actual} requests in flight, expected {expected}"))
        }
    }

    fn push(&mut self) -> Result<(), String> {
        let random = &mut self.random;
        let index = self.files.len();
        let operation = if random.one_in(3) { Operation::Write } else { Operation::Read };
        let direct = random.one_in(3);
        // Half of the direct reads use a device with small sectors.
        let alignment = match (direct, operation) {
            (false, _) => 1,
            (true, Operation::Read) if index % 2 == 1 => SECTOR_BYTES,
            (true, _) => IO_ALIGN,
        };
        let length = if direct {
            (1 + random.below(DIRECT_UNITS_MAX)) as usize * IO_ALIGN - alignment % IO_ALIGN
        } else {
            random.below(BUFFERED_BYTES_MAX) as usize
        };
        let offset = random.below(3) * alignment as u64;
        // One in 4 files ends at a random offset before the end of the request.
        let file_size = match random.below(4) {
            0 => random.below(offset + length as u64 + 1),
            _ => 1 << 40,
        };
        let pattern_offset = random.below(1 << 14) as usize;
        let mut buffer = AlignedBuffer::zeroed(length);
        if operation == Operation::Write {
            buffer.copy_from_slice(pattern(pattern_offset, offset, length));
        }
        let mut request = RequestState::new(
            operation,
            alignment,
            offset,
            buffer.as_mut_ptr(),
            length,
            file_size,
            pattern_offset,
        );
        request.is_stuck = random.one_in(64);
        let mut scenario = self.scenario.lock();
        scenario.check_no_overlap(&request)?;
        scenario.requests.push(request);
        scenario.counts.requests += 1;
        drop(scenario);
        let scenario = self.scenario.clone();
        let file = Arc::new(FakeFile { scenario, request_index: index, alignment });
        self.files.push(Arc::downgrade(&file));
        let token = index as u64 ^ TOKEN_MASK;
        self.queue()?.push(Request { token, file, operation, offset, buffer });
        Ok(())
    }

    /// Waits for one completion and checks it. Returns false if nothing is in flight.
    fn wait(&mut self) -> Result<bool, String> {
        let Some(completion) = self.queue()?.wait() else { return Ok(false) };
        self.completed_count += 1;
        self.check_completion(&completion)?;
        Ok(true)
    }

    fn check_completion(&self, completion: &Completion) -> Result<(), String> {
        let index = (completion.token ^ TOKEN_MASK) as usize;
        let mut scenario = self.scenario.lock();
        let Some(request) = scenario.requests.get_mut(index) else {
            return Err(format!("token {:x} was never pushed", completion.token));
        };
        let fail = |violation: &str| Err(format!("request {index}: {violation}"));
        if std::mem::replace(&mut request.is_completed, true) {
            return fail("completed twice");
        }
        // Only a leaked request may complete while the (failed) ring still holds it.
        if request.in_ring != request.leaked {
            return fail("completed while still in the ring");
        }
        if !request.leaked && self.files[index].strong_count() > 0 {
            return fail("completed before its file was released");
        }
        // A leaked request must return a replacement buffer, and any other its original one.
        let is_original_buffer = completion.buffer.as_ptr() == request.pointer.0.cast_const();
        if is_original_buffer == request.leaked || completion.buffer.len() != request.length {
            return fail("completed with the wrong buffer");
        }
        let expected = request.expected_result();
        let actual = match &completion.result {
            Ok(count) => RequestResult::Count(*count),
            Err(error) => RequestResult::Error(error.raw_os_error().unwrap_or(0)),
        };
        if actual != expected {
            return fail(&format!("completed with {actual:?}, expected {expected:?}"));
        }
        let RequestResult::Count(count) = actual else { return Ok(()) };
        if completion.buffer[..count] != *pattern(request.pattern_offset, request.offset, count) {
            return fail("completed with the wrong data");
        }
        Ok(())
    }

    /// Checks, after the queue is dropped, that every file and buffer was released or leaked as
    /// required, and that every write was executed.
    fn check_final_state(&mut self) -> Result<(), String> {
        let mut scenario = self.scenario.lock();
        let mut result = Ok(());
        for (index, request) in scenario.requests.iter().enumerate() {
            let is_file_open = self.files[index].strong_count() > 0;
            let is_write_settled = request.operation == Operation::Read
                || request.error.is_some()
                || request.transferred == request.length;
            let violation = match (request.leaked, is_file_open) {
                (false, true) => "its file is still open",
                (true, false) => "file closed while in the failed ring",
                (false, false) if request.in_ring => {
                    "still in the ring after the queue was dropped"
                }
                (false, false) if !is_write_settled => {
                    "the queue was dropped without executing the write"
                }
                _ => continue,
            };
            result = Err(format!("request {index}: {violation}"));
        }
        if result.is_ok() && scenario.failure_errno.is_none() && !scenario.recycled {
            result = Err("the ring was not recycled".to_owned());
        }
        result?;
        // New allocations must not return memory that the failed ring may still write to.
        let leaked = scenario.requests.iter().filter(|request| request.leaked);
        let probes = leaked.flat_map(|request| [request.length; PROBE_COUNT]);
        let probes: Vec<_> = probes.map(AlignedBuffer::zeroed).collect();
        for mut probe in probes {
            let (pointer, length) = (probe.as_mut_ptr(), probe.len());
            let request = RequestState::new(Operation::Read, 1, 0, pointer, length, 0, 0);
            scenario.check_no_overlap(&request)?;
        }
        scenario.check_leaked()?;
        self.free_leaked(&mut scenario);
        Ok(())
    }

    /// Frees what the queue leaked when the ring failed, so that millions of scenarios fit in
    /// memory. Must be called only after all checks have passed.
    fn free_leaked(&self, scenario: &mut Scenario) {
        if scenario.failure_errno.is_none() {
            return;
        }
        scenario.checks_done = true;
        let leaked =
            scenario.requests.iter().zip(&self.files).filter(|(request, _)| request.leaked);
        for (request, file) in leaked {
            // SAFETY: the queue leaked this buffer and its one reference to the file
            // (`check_final_state` verified that both are alive). Nothing else can use them,
            // because this scenario's fake ring is never entered again.
            unsafe {
                drop(AlignedBuffer::reclaim(request.pointer.0, request.length));
                if file.strong_count() == 1 {
                    Arc::decrement_strong_count(file.as_ptr());
                }
            }
        }
        // SAFETY: the queue leaked the ring, which holds one reference to the scenario. The driver
        // holds another, so the count stays above 0.
        unsafe { Arc::decrement_strong_count(Arc::as_ptr(&self.scenario)) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that a queued request owns its buffer until it completes, and all invariants listed
    /// in this module's documentation.
    #[test]
    fn faulty_ring_never_loses_repeats_or_corrupts_a_request() {
        const SEEDS: u64 = 20_000;
        let mut totals = EventCounts::default();
        for seed in 0..SEEDS {
            match run(seed) {
                Ok(scenario_counts) => totals.add(&scenario_counts),
                Err(violation) => panic!("{violation}"),
            }
        }
        println!("{SEEDS} seeds: {totals:?}");
        let counts = [
            totals.short_transfers,
            totals.empty_transfers,
            totals.would_block,
            totals.interrupted,
            totals.cancelled,
            totals.request_errors,
            totals.transient_enter_errors,
            totals.partial_submits,
            totals.ring_failures,
            totals.leaked_requests,
            totals.dropped_queues,
        ];
        assert!(
            counts.iter().all(|count| *count > 100),
            "some fault kinds fired too rarely: {totals:?}"
        );
        assert!(totals.requests > 5 * SEEDS && totals.transfers > totals.requests / 2);
    }

    #[test]
    fn same_seed_gives_same_counts() {
        for seed in 0..200 {
            assert_eq!(run(seed), run(seed));
        }
    }
}
