//! Starts Treering nodes as processes, for tests, benchmarks and examples.
//!
//! A [`Process`] never outlives its owner, and programs that run at the same time never get the
//! same [`free_address`].

#![allow(clippy::disallowed_methods, reason = "this crate controls real processes")]

mod address;
mod process;

pub use address::{free_address, private_host, reserve_port};
pub use process::Process;

use std::ffi::OsStr;
use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Returns a command that inherits no input, no proxy, and no settings of Treering or AWS.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        let upper = name.to_string_lossy().to_uppercase();
        if upper.starts_with("TREERING_") || upper.starts_with("AWS_") || upper.ends_with("_PROXY")
        {
            command.env_remove(name);
        }
    }
    command.env("AWS_EC2_METADATA_DISABLED", "true").stdin(Stdio::null());
    command
}

/// Adds the arguments that run a node.
pub fn serve(mut command: Command, data: &Path, [client, peer]: [&str; 2]) -> Command {
    command.args(["serve", "--listen", client, "--peer-listen", peer, "--data"]).arg(data);
    command
}

/// Polls `probe` until its value is accepted, and returns that value.
///
/// # Panics
/// With the last value after 10 minutes, which only a failing test takes.
#[track_caller]
pub fn wait_for_value<T: Debug>(
    mut probe: impl FnMut() -> T,
    mut accepts: impl FnMut(&T) -> bool,
) -> T {
    let start = Instant::now();
    loop {
        let value = probe();
        if accepts(&value) {
            return value;
        }
        assert!(start.elapsed().as_secs() < 600, "gave up waiting: {value:#?}");
        // Many polls start a process, so the pauses grow with the wait.
        let pause = start.elapsed() / 4;
        std::thread::sleep(pause.clamp(Duration::from_millis(2), Duration::from_millis(200)));
    }
}

/// Like [`wait_for_value`], for a condition.
#[track_caller]
pub fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    wait_for_value(|| description, |_| condition());
}

/// Returns the path of libfaketime, which Debian installs in a directory per architecture.
pub fn libfaketime() -> Option<PathBuf> {
    let directories = std::fs::read_dir("/usr/lib").ok()?.flatten().map(|entry| entry.path());
    directories.map(|it| it.join("faketime/libfaketimeMT.so.1")).find(|path| path.exists())
}
