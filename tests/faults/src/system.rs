//! Runs system tools, isolates a run from the machine, and waits for conditions.

use std::ffi::OsString;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

/// A failure that ends a run before its history is complete.
pub(crate) type Error = Box<dyn std::error::Error>;
pub(crate) type Result<T> = std::result::Result<T, Error>;

/// The directory of a run, on a tmpfs that only this run sees.
pub(crate) const RUN_DIRECTORY: &str = "/run/faults";
/// The time limit for something that a healthy cluster must achieve. It only bounds a hang.
pub(crate) const PATIENCE: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The required tools, and their Debian packages.
const TOOLS: [(&str, &str); 10] = [
    ("ip", "iproute2"),
    ("nft", "nftables"),
    ("mkfs.ext4", "e2fsprogs"),
    ("mount", "mount"),
    ("fallocate", "util-linux"),
    ("fsfreeze", "util-linux"),
    ("nsenter", "util-linux"),
    ("setpriv", "util-linux"),
    ("setsid", "util-linux"),
    ("unshare", "util-linux"),
];

/// Runs a command whose arguments are separated by spaces, and returns its standard output.
pub(crate) fn run(command: &str) -> Result<String> {
    let mut words = command.split(' ');
    let program = words.next().unwrap_or_default();
    let output = Command::new(program).args(words).stdin(Stdio::null()).output();
    let output = output.map_err(|error| format!("cannot run `{command}`: {error}"))?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        return Err(format!("`{command}` failed: {}", message.trim()).into());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs `program` as process 1 of new PID, mount and network namespaces, and returns its output.
///
/// It is killed when the calling thread ends, for any reason. The kernel then kills its processes
/// and releases its mounts, loop devices and networks. A process that writes to a frozen disk
/// cannot be killed, so a guard outside the PID namespace thaws the disks once its input closes.
pub(crate) fn run_isolated(program: &Path, arguments: &[OsString]) -> std::io::Result<Output> {
    let disks = format!("{RUN_DIRECTORY}/machine*/disk");
    let guard = format!("cat; sleep 1; for disk in {disks}; do fsfreeze --unfreeze $disk; done");
    let script = format!(
        "setsid --fork sh -c '{guard}' >/dev/null 2>&1; exec unshare --pid --kill-child \"$@\""
    );
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "unshare", "--mount", "--net", "sh", "-c", &script, "sh"]);
    let mut child = command
        .arg(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let _guard_input = child.stdin.take();
    child.wait_with_output()
}

/// Mounts private directories for the run's files, the names of its network namespaces, and the
/// shared memory that libfaketime names after process IDs. Call this in an isolated process.
pub(crate) fn mount_private_directories() -> Result<()> {
    if std::process::id() != 1 {
        return Err("--isolated is for internal use; omit it".into());
    }
    run("mount -n -t proc proc /proc")?;
    run("mount -n -t tmpfs tmpfs /run")?;
    run("mount -n -t tmpfs tmpfs /dev/shm")?;
    Ok(std::fs::create_dir(RUN_DIRECTORY)?)
}

/// Describes each requirement that this machine does not meet.
pub(crate) fn missing_requirements() -> Vec<String> {
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    let is_installed = |tool| std::env::split_paths(&search_path).any(|it| it.join(tool).exists());
    let tools = TOOLS.into_iter().filter(|(tool, _)| !is_installed(*tool));
    let mut missing: Vec<String> =
        tools.map(|(tool, package)| format!("`{tool}`; install the package {package}")).collect();
    if treering_launcher::libfaketime().is_none() {
        missing.push("libfaketime; install the package libfaketime".to_owned());
    }
    let devices = ["/dev/loop-control", "/dev/net/tun"].into_iter();
    missing
        .extend(devices.filter(|it| !Path::new(it).exists()).map(|it| format!("the device {it}")));
    if missing.is_empty() && run("unshare --fork --pid --mount-proc --net true").is_err() {
        missing.push("permission to create namespaces; run as root".to_owned());
    }
    missing
}

/// With less idle CPU time, the machine may be the cause of a missed limit.
pub(crate) const IDLE_PERCENT_MIN: u64 = 5;

/// The CPU time of the whole machine, in clock ticks.
#[derive(Clone, Copy)]
pub(crate) struct CpuTime {
    idle: u64,
    total: u64,
}

impl CpuTime {
    pub(crate) fn now() -> Result<CpuTime> {
        let text = std::fs::read_to_string("/proc/stat")?;
        // The fields are user, nice, system, idle, iowait, irq, softirq and steal.
        let fields = text.split_whitespace().skip(1).take(8).map(str::parse);
        let ticks = fields.collect::<std::result::Result<Vec<u64>, _>>()?;
        Ok(CpuTime { idle: ticks.iter().skip(3).take(2).sum(), total: ticks.iter().sum() })
    }

    /// Returns the share of the CPU time since `earlier` that was idle.
    pub(crate) fn idle_percent_since(self, earlier: CpuTime) -> u64 {
        100 * self.idle.saturating_sub(earlier.idle)
            / self.total.saturating_sub(earlier.total).max(1)
    }
}

/// Polls `condition` until it holds, and returns false if `limit` passes first.
pub(crate) fn poll(limit: Duration, mut condition: impl FnMut() -> Result<bool>) -> Result<bool> {
    let started_at = Instant::now();
    while !condition()? {
        if started_at.elapsed() > limit {
            return Ok(false);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(true)
}
