//! Creates io_uring instances with the best flags that the kernel supports, and caches idle ones
//! per thread.
//!
//! The queue uses a ring through the [`Kernel`] trait, so that the `contract` tests can substitute
//! a fake that injects faults. The queue is generic over the trait, so the real ring incurs no
//! dynamic dispatch.

use crate::base::process::ProcessLocal;
use crate::io::{Operation, descriptor_limit};
use io_uring::{IoUring, cqueue, opcode, squeue, types};
use std::cell::RefCell;
use std::io;
use std::os::fd::RawFd;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// The maximum number of entries in a ring. A deeper queue blocks in `push` at this limit.
pub(super) const ENTRY_COUNT_MAX: usize = 256;
/// The minimum number of entries in a ring, so that most queues can reuse a cached one.
const ENTRY_COUNT_MIN: usize = 64;
/// The maximum number of idle rings cached per thread.
const IDLE_RINGS_MAX: usize = 3;
/// The maximum number of `io_uring_enter` attempts while the kernel returns EBUSY or EAGAIN. After
/// that, the ring is treated as failed.
pub(super) const BUSY_TRIES_MAX: usize = 10_000;

/// One read or write to submit to a ring.
pub(super) struct Transfer {
    /// Returned with the completion.
    pub(super) slot: u64,
    pub(super) operation: Operation,
    pub(super) descriptor: RawFd,
    pub(super) offset: u64,
    pub(super) pointer: *mut u8,
    pub(super) length: u32,
}

/// The kernel interface of a queue: a submission queue, a completion queue and `io_uring_enter`.
pub(super) trait Kernel: Send + Sized {
    /// The maximum length of one transfer, a multiple of `IO_ALIGN`. Longer requests are split.
    const TRANSFER_BYTES_MAX: usize;

    /// Returns the maximum number of requests in flight.
    fn entries(&self) -> usize;

    /// Queues an entry for the next [`enter`](Kernel::enter).
    ///
    /// # Safety
    /// The buffer and file that the entry refers to must stay valid until its completion has been
    /// popped, or forever if it never is. At most [`entries`](Kernel::entries) entries may be in
    /// flight.
    unsafe fn push(&mut self, transfer: &Transfer);

    /// Makes one system call that submits the pushed entries and waits for `min_complete`
    /// completions. It may submit only some of the entries.
    fn enter_once(&mut self, min_complete: usize) -> io::Result<()>;

    /// Returns true if some pushed entries have not been submitted.
    fn has_unsubmitted(&mut self) -> bool;

    /// Returns true if [`pop`](Kernel::pop) would return a completion.
    fn has_completion(&mut self) -> bool;

    /// Returns the slot and result of the next available completion.
    fn pop(&mut self) -> Option<(u64, i32)>;

    /// Yields to other threads before a retry.
    fn pause(&mut self);

    /// Releases the ring for reuse by the next queue. No entry may be in flight or unsubmitted.
    fn recycle(self);

    /// Submits the pushed entries and waits for `min_complete` completions. It may return before
    /// doing either if the caller must first pop available completions.
    ///
    /// # Errors
    /// After an error the ring is unusable, and the outcome of the requests in flight is unknown.
    fn enter(&mut self, min_complete: usize) -> io::Result<()> {
        for _ in 0..BUSY_TRIES_MAX {
            match self.enter_once(min_complete) {
                Ok(()) if !self.has_unsubmitted() => return Ok(()),
                Ok(()) => {}
                Err(error) => match error.raw_os_error() {
                    Some(libc::EINTR) => {}
                    // Completions must be popped first, or the kernel is temporarily short of
                    // memory.
                    Some(libc::EBUSY | libc::EAGAIN) if self.has_completion() => return Ok(()),
                    Some(libc::EBUSY | libc::EAGAIN) => self.pause(),
                    _ => return Err(error),
                },
            }
        }
        Err(io::Error::from_raw_os_error(libc::EBUSY))
    }
}

/// The setup flags of a ring, in order of preference.
#[derive(Clone, Copy, Debug)]
enum SetupMode {
    /// Completion work runs only when the owner enters the ring, so it never interrupts the owner.
    /// Requires Linux 6.1.
    DeferTaskrun,
    /// Completion work is deferred until the owner's next system call. Requires Linux 5.19.
    CoopTaskrun,
    Plain,
}

const SETUP_MODES: [SetupMode; 3] =
    [SetupMode::DeferTaskrun, SetupMode::CoopTaskrun, SetupMode::Plain];

/// The index in `SETUP_MODES` of the first mode that this kernel has not rejected.
static SETUP_MODE_INDEX: AtomicUsize = AtomicUsize::new(0);

/// Rings may use at most the soft `RLIMIT_NOFILE` divided by this. Each thread and each compaction
/// input may have its own ring.
const DESCRIPTOR_LIMIT_DIVISOR: usize = 8;

/// Set once a ring has been refused. Each such ring is leaked, so no further ones are created.
static IS_REFUSED: AtomicBool = AtomicBool::new(false);

/// Returns true if the error number means that a policy, such as a seccomp filter or a security
/// module, forbids a use of io_uring. The same request may succeed as an ordinary system call.
pub(super) fn is_refusal(code: i32) -> bool {
    matches!(code, libc::EPERM | libc::EACCES | libc::ENOSYS | libc::EOPNOTSUPP)
}

/// The number of rings in this process, idle or in use.
static RING_COUNT: AtomicUsize = AtomicUsize::new(0);

/// Counts one ring in [`RING_COUNT`].
struct RingCountGuard;

impl RingCountGuard {
    fn new() -> RingCountGuard {
        RING_COUNT.fetch_add(1, Ordering::Relaxed);
        RingCountGuard
    }
}

impl Drop for RingCountGuard {
    fn drop(&mut self) {
        RING_COUNT.fetch_sub(1, Ordering::Relaxed);
    }
}

thread_local! {
    static IDLE: RefCell<Vec<Ring>> = const { RefCell::new(Vec::new()) };
}

/// An io_uring that belongs to the current thread. An idle ring has no requests in flight.
pub(super) struct Ring {
    /// The ring's memory is not mapped in a forked child.
    ring: ProcessLocal<IoUring>,
    _count_guard: RingCountGuard,
}

impl Ring {
    /// Returns an idle ring of this thread that is large enough for `depth` requests, or creates
    /// one. Fails with EMFILE if rings have used up their share of the descriptor limit.
    pub(super) fn take(depth: usize) -> io::Result<Ring> {
        Ring::take_if(depth, || {
            !IS_REFUSED.load(Ordering::Relaxed)
                && RING_COUNT.load(Ordering::Relaxed)
                    < descriptor_limit() / DESCRIPTOR_LIMIT_DIVISOR
        })
    }

    /// Like [`take`](Ring::take), but creates a ring whenever `may_create` allows it.
    pub(super) fn take_if(depth: usize, may_create: fn() -> bool) -> io::Result<Ring> {
        let entries = depth.next_power_of_two().clamp(ENTRY_COUNT_MIN, ENTRY_COUNT_MAX);
        let idle = IDLE.try_with(|idle| {
            let mut idle = idle.borrow_mut();
            idle.retain(|ring| ring.ring.process().is_current());
            let position = idle.iter().position(|ring| ring.entries() >= entries)?;
            Some(idle.swap_remove(position))
        });
        match idle {
            Ok(Some(ring)) => Ok(ring),
            _ if may_create() => Ring::new(entries as u32),
            _ => Err(io::Error::from_raw_os_error(libc::EMFILE)),
        }
    }

    fn new(entries: u32) -> io::Result<Ring> {
        let mut last_error = io::Error::from_raw_os_error(libc::EINVAL);
        let first = SETUP_MODE_INDEX.load(Ordering::Relaxed);
        for (index, mode) in SETUP_MODES.iter().enumerate().skip(first) {
            let mut builder: io_uring::Builder<squeue::Entry, cqueue::Entry> = IoUring::builder();
            builder.dontfork();
            match mode {
                SetupMode::DeferTaskrun => builder.setup_single_issuer().setup_defer_taskrun(),
                SetupMode::CoopTaskrun => builder.setup_coop_taskrun(),
                SetupMode::Plain => &mut builder,
            };
            match builder.build(entries) {
                Ok(ring) => {
                    SETUP_MODE_INDEX.store(index, Ordering::Relaxed);
                    return Ok(Ring {
                        ring: ProcessLocal::new(ring),
                        _count_guard: RingCountGuard::new(),
                    });
                }
                // The kernel does not support these flags.
                Err(error) if error.raw_os_error() == Some(libc::EINVAL) => last_error = error,
                Err(error) => return Err(error),
            }
        }
        Err(last_error)
    }

    /// Checks that the ring works by reading from an in-memory file.
    pub(super) fn probe(&mut self) -> io::Result<()> {
        const PROBE_DATA: &[u8; 8] = b"treering";
        let file = memory_file(PROBE_DATA)?;
        // The buffer must be leaked if the ring fails while the read is in flight.
        let mut target = std::mem::ManuallyDrop::new(Box::new([0u8; 8]));
        let transfer = Transfer {
            slot: 0,
            operation: Operation::Read,
            descriptor: std::os::fd::AsRawFd::as_raw_fd(&file),
            offset: 0,
            pointer: target.as_mut_ptr(),
            length: 8,
        };
        // SAFETY: `target` is freed only after the completion has been popped, and is leaked
        // otherwise. The ring is empty, so it has a free entry.
        unsafe { self.push(&transfer) };
        let result = loop {
            self.enter(1)?;
            if let Some((_, result)) = self.pop() {
                break result;
            }
        };
        let target = std::mem::ManuallyDrop::into_inner(target);
        match result {
            8 if *target == *PROBE_DATA => Ok(()),
            code if code < 0 => Err(io::Error::from_raw_os_error(-code)),
            _ => Err(io::Error::other("the io_uring probe read returned incorrect data")),
        }
    }
}

impl Kernel for Ring {
    const TRANSFER_BYTES_MAX: usize = 1 << 30;

    fn entries(&self) -> usize {
        self.ring.params().sq_entries() as usize
    }

    unsafe fn push(&mut self, transfer: &Transfer) {
        let Transfer { slot, operation, descriptor, offset, pointer, length } = *transfer;
        let descriptor = types::Fd(descriptor);
        let entry = match operation {
            Operation::Read => {
                opcode::Read::new(descriptor, pointer, length).offset(offset).build()
            }
            Operation::Write => {
                opcode::Write::new(descriptor, pointer, length).offset(offset).build()
            }
        };
        // SAFETY: the caller guarantees that the entry's buffer and file stay valid until its
        // completion.
        unsafe { self.ring.submission().push(&entry.user_data(slot)) }.expect(
            "the submission queue has room because at most `entries` requests are in flight",
        );
    }

    fn enter_once(&mut self, min_complete: usize) -> io::Result<()> {
        self.ring.submit_and_wait(min_complete).map(|_count| ()).inspect_err(|error| {
            IS_REFUSED.fetch_or(error.raw_os_error().is_some_and(is_refusal), Ordering::Relaxed);
        })
    }

    fn has_unsubmitted(&mut self) -> bool {
        !self.ring.submission().is_empty()
    }

    fn has_completion(&mut self) -> bool {
        !self.ring.completion().is_empty()
    }

    fn pop(&mut self) -> Option<(u64, i32)> {
        self.ring.completion().next().map(|entry| (entry.user_data(), entry.result()))
    }

    fn pause(&mut self) {
        std::thread::yield_now();
    }

    /// Caches the ring for this thread's next queue.
    fn recycle(self) {
        // If the thread is exiting, the cache no longer exists and the ring is closed.
        let _thread_exiting = IDLE.try_with(|idle| {
            let mut idle = idle.borrow_mut();
            if idle.len() < IDLE_RINGS_MAX {
                idle.push(self);
            }
        });
    }
}

/// Creates an anonymous in-memory file that contains `bytes`.
fn memory_file(bytes: &[u8]) -> io::Result<std::fs::File> {
    use std::os::fd::FromRawFd;
    use std::os::unix::fs::FileExt;
    // SAFETY: the name is a NUL-terminated string, and the call takes no other pointers.
    let descriptor = unsafe { libc::memfd_create(c"treering-probe".as_ptr(), libc::MFD_CLOEXEC) };
    if descriptor < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor was just created, so it is open and has no other owner.
    let file = unsafe { std::fs::File::from_raw_fd(descriptor) };
    file.write_all_at(bytes, 0)?;
    Ok(file)
}
