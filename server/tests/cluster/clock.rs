//! The test harness: lets the processes of a test skip a long wait.
//!
//! After [`enable`], every process that the test starts preloads `clock.c`, which adds a shared
//! offset to the monotonic clock and the wall clock. The server has no code for this. The offset
//! rises only during [`skip`], in steps of half a heartbeat, and only while all nodes are idle. A
//! busy machine therefore skips more slowly, and causes no timeouts. The test's own clock is real.

use super::node::NodeProcess;
use std::cell::RefCell;

use std::os::fd::AsRawFd;
use std::process::Command;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tempfile::NamedTempFile;
use treering_launcher::Process;

const STEP: Duration = Duration::from_millis(50);
/// Longer than `SLEEP_MS_MAX` in `clock.c`, so that the nodes see every step.
const STEP_INTERVAL: Duration = Duration::from_millis(6);

static LIBRARY: LazyLock<String> = LazyLock::new(|| {
    let path = concat!(env!("CARGO_TARGET_TMPDIR"), "/clock.so");
    // Another test program may be using the file.
    let draft = format!("{path}.{}", std::process::id());
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/clock.c");
    std::fs::create_dir_all(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut compiler = Command::new("cc");
    compiler.args(["-O", "-shared", "-fPIC", "-o", &draft, source, "-ldl"]);
    assert!(compiler.status().unwrap().success());
    std::fs::rename(draft, path).unwrap();
    path.to_owned()
});

/// The file with the offset in nanoseconds, and its mapping.
type Offset = (NamedTempFile, &'static AtomicU64);

thread_local! {
    static OFFSET: RefCell<Option<Offset>> = const { RefCell::new(None) };
}

/// Gives the processes that this thread starts from now on a clock that can skip.
pub(crate) fn enable() {
    let file = NamedTempFile::new().unwrap();
    file.as_file().set_len(8).unwrap();
    let (access, fd) = (libc::PROT_READ | libc::PROT_WRITE, file.as_raw_fd());
    // SAFETY: the mapping is aligned and never removed, and other processes only read it.
    let offset_ns = unsafe {
        let address = libc::mmap(std::ptr::null_mut(), 8, access, libc::MAP_SHARED, fd, 0);
        assert_ne!(address, libc::MAP_FAILED);
        AtomicU64::from_ptr(address.cast())
    };
    OFFSET.set(Some((file, offset_ns)));
}

/// Makes `command` use this test's clock.
pub(crate) fn share_with(command: &mut Command) {
    OFFSET.with_borrow(|offset| {
        if let Some((file, _)) = offset {
            command.env("LD_PRELOAD", &*LIBRARY).env("TEST_CLOCK_FILE", file.path());
        }
    });
}

/// Like a sleep of `duration`, and up to 9 times as fast while `processes` are idle.
pub(crate) fn skip(processes: &[&Process], duration: Duration) {
    let offset_ns = OFFSET.with_borrow(|it| it.as_ref().expect("the clock is not enabled").1);
    let (start, mut skipped) = (Instant::now(), Duration::ZERO);
    while start.elapsed() + skipped < duration {
        if processes.iter().all(|process| !process.thread_states().contains(['R', 'D'])) {
            offset_ns.fetch_add(STEP.as_nanos() as u64, Ordering::Relaxed);
            skipped += STEP;
        }
        std::thread::sleep(STEP_INTERVAL);
    }
}

/// Skips a second at a time until `condition` holds. The condition itself runs in real time.
#[track_caller]
pub(crate) fn skip_until(
    nodes: &[NodeProcess],
    description: &str,
    mut condition: impl FnMut() -> bool,
) {
    let processes = Vec::from_iter(nodes.iter().filter_map(|node| node.process.as_ref()));
    let has_skipped_enough = |_| {
        skip(&processes, Duration::from_secs(1));
        condition()
    };
    assert!((0..300).any(has_skipped_enough), "gave up waiting until {description}");
}

#[test]
fn skipped_time_passes_for_a_node_in_both_of_its_clocks() {
    enable();
    let node = NodeProcess::start(&[]);
    node.cli_ok(&["put", "oak", "600", "--ttl", "5"]);
    skip(&[node.process()], Duration::from_secs(6));
    assert_eq!(node.cli(&["get", "oak"]).status.code(), Some(1));
    assert!(super::http::metric(&node, "uptime_seconds") >= 6);
}
