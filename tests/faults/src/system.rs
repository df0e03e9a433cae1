//! Runs system tools, isolates a run from the machine, and waits for conditions.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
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
const TOOLS: [(&str, &str); 8] = [
    ("ip", "iproute2"),
    ("nft", "nftables"),
    ("mkfs.ext4", "e2fsprogs"),
    ("mount", "mount"),
    ("fallocate", "util-linux"),
    ("nsenter", "util-linux"),
    ("setpriv", "util-linux"),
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

/// Returns a command that runs `program` as process 1 of new PID, mount and network namespaces.
///
/// It is killed when the calling thread ends, for any reason. The kernel then kills its processes
/// and releases its mounts, loop devices and networks, so there is nothing to clean up.
pub(crate) fn isolated(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "unshare", "--kill-child"]);
    command.args(["--pid", "--mount", "--mount-proc", "--net"]).arg(program).stdin(Stdio::null());
    command
}

/// Mounts private directories for the run's files, the names of its network namespaces, and the
/// shared memory that libfaketime names after process IDs. Call this in an [`isolated`] process.
pub(crate) fn mount_private_directories() -> Result<()> {
    if std::process::id() != 1 {
        return Err("--isolated is for internal use; omit it".into());
    }
    run("mount -n -t tmpfs tmpfs /run")?;
    run("mount -n -t tmpfs tmpfs /dev/shm")?;
    Ok(std::fs::create_dir(RUN_DIRECTORY)?)
}

/// Returns the path of libfaketime, which Debian installs in a directory per architecture.
pub(crate) fn libfaketime() -> Option<PathBuf> {
    let directories = std::fs::read_dir("/usr/lib").ok()?.flatten().map(|entry| entry.path());
    directories.map(|it| it.join("faketime/libfaketimeMT.so.1")).find(|path| path.exists())
}

/// Describes each requirement that this machine does not meet.
pub(crate) fn missing_requirements() -> Vec<String> {
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    let is_installed = |tool| std::env::split_paths(&search_path).any(|it| it.join(tool).exists());
    let tools = TOOLS.into_iter().filter(|(tool, _)| !is_installed(*tool));
    let mut missing: Vec<String> =
        tools.map(|(tool, package)| format!("`{tool}`; install the package {package}")).collect();
    if libfaketime().is_none() {
        missing.push("libfaketime; install the package libfaketime".to_owned());
    }
    let devices = ["/dev/loop-control", "/dev/net/tun"].into_iter();
    missing
        .extend(devices.filter(|it| !Path::new(it).exists()).map(|it| format!("the device {it}")));
    if missing.is_empty() && !isolated("true").output().is_ok_and(|it| it.status.success()) {
        missing.push("permission to create namespaces; run as root".to_owned());
    }
    missing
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
