//! The test harness: overlaps the tests that wait with those that compute.

use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

/// More would not help, because even an idle unoptimized node takes about 4% of a core.
const TESTS_PER_CORE: usize = 3;
const TEST_COUNT_MAX: usize = 32;

/// Raises the default of `--test-threads` for this program only, before `main` reads it.
#[used]
#[unsafe(link_section = ".init_array")]
static SET_DEFAULT_THREADS: extern "C" fn() = {
    extern "C" fn set() {
        if std::env::var_os("RUST_TEST_THREADS").is_none() {
            let cores = std::thread::available_parallelism().map_or(1, usize::from);
            let count = TEST_COUNT_MAX.min(TESTS_PER_CORE * cores);
            // SAFETY: the program has only one thread before `main`.
            unsafe { std::env::set_var("RUST_TEST_THREADS", count.to_string()) };
        }
    }
    set
};

/// Waits until no other test that keeps the cores busy is running. Several of them together would
/// starve the nodes of the remaining tests.
pub(crate) fn take_busy_turn() -> MutexGuard<'static, ()> {
    static TURN: Mutex<()> = Mutex::new(());
    TURN.lock()
}

static MACHINE: RwLock<()> = RwLock::new(());

/// Counts the calling test as running until it ends. It first waits for a test that runs alone.
pub(crate) fn share_machine() {
    thread_local! {
        static SHARE: RwLockReadGuard<'static, ()> = MACHINE.read();
    }
    SHARE.with(|_| ());
}

/// Waits until no other test has nodes. The calling test must have its own in another process.
pub(crate) fn run_alone() -> RwLockWriteGuard<'static, ()> {
    MACHINE.write()
}
