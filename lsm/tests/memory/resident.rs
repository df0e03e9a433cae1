//! Measures the resident set size (RSS) of a test, which must have its process to itself.

use std::process::Command;

const CHILD_VARIABLE: &str = "TREERING_TEST_CHILD";
const FINISHED: &str = "the child process has finished its test";

/// Returns the variant of the test that this process runs, or `None` if it is not a child process.
pub(crate) fn child_variant() -> Option<String> {
    std::env::var(CHILD_VARIABLE).ok()
}

/// Reruns the calling test in a child process, and runs `body` only there. A test that calls this
/// several times names a different `variant` in each call.
pub(crate) fn in_child_process(variant: &str, body: impl FnOnce()) {
    if let Some(child_variant) = child_variant() {
        if child_variant == variant {
            body();
            println!("{FINISHED}");
        }
        return;
    }
    let name = std::thread::current().name().unwrap().to_owned();
    let mut child = Command::new(std::env::current_exe().unwrap());
    let output = child
        .args([&name, "--exact", "--include-ignored", "--nocapture"])
        .env(CHILD_VARIABLE, variant)
        .output();
    let output = output.unwrap();
    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    let has_finished = String::from_utf8_lossy(&output.stdout).contains(FINISHED);
    assert!(output.status.success() && has_finished, "the child process failed");
}

/// Checks in a child process that `body` raises the peak RSS by at most `allowed_bytes`, apart from
/// the `caller_bytes` that the test itself allocates.
pub(crate) fn assert_peak_within(
    variant: &str,
    allowed_bytes: usize,
    caller_bytes: usize,
    body: impl FnOnce(),
) {
    in_child_process(variant, || {
        let peak_bytes = peak_growth(body).saturating_sub(caller_bytes);
        let name = std::thread::current().name().unwrap().to_owned();
        let mib = |bytes: usize| bytes as f64 / f64::from(1 << 20);
        eprintln!(
            "{name} ({variant}): peak {:.1} MiB, allowed {} MiB",
            mib(peak_bytes),
            mib(allowed_bytes)
        );
        assert!(peak_bytes <= allowed_bytes);
    });
}

/// Returns how far the RSS rises above its current size while `body` runs.
pub(crate) fn peak_growth(body: impl FnOnce()) -> usize {
    // This resets the peak. See proc_pid_clear_refs(5). Without it the result can only be higher.
    let _best_effort = std::fs::write("/proc/self/clear_refs", "5");
    let baseline_bytes = status_bytes("VmRSS:");
    body();
    status_bytes("VmHWM:").saturating_sub(baseline_bytes)
}

fn status_bytes(field: &str) -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix(field)).unwrap();
    line.trim().trim_end_matches(" kB").parse::<usize>().unwrap() << 10
}
