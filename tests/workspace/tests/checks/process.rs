//! Runs the workspace's binaries.

use std::net::TcpListener;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

/// Returns the path of a binary. `cargo test --workspace` builds them all.
pub(crate) fn binary(name: &str) -> PathBuf {
    let test = std::env::current_exe().unwrap();
    let path = test.ancestors().nth(2).unwrap().join(name);
    assert!(path.exists(), "{} is missing; run `cargo build --workspace --bins`", path.display());
    path
}

/// Returns a command that ignores the user's `TREERING_*` settings.
pub(crate) fn command(program: impl AsRef<std::ffi::OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("TREERING_") {
            command.env_remove(name);
        }
    }
    command
}

/// Returns a loopback address on which the default ports of 3 nodes are free, so that a test never
/// talks to a node that the user is running. `index` separates the tests of one process.
pub(crate) fn private_host(index: u8) -> String {
    let [.., high, low] = std::process::id().to_be_bytes();
    let host = format!("127.{}.{high}.{}", 100 + index, low.clamp(1, 254));
    for port in [4200, 4201, 4210, 4211, 4220, 4221] {
        if let Err(error) = TcpListener::bind((host.as_str(), port)) {
            panic!("{host}:{port}: {error}; stop the node that listens on all addresses");
        }
    }
    host
}

/// A working directory for `examples/cluster/start`. Dropping it stops the nodes.
pub(crate) struct Shell {
    directory: tempfile::TempDir,
    pub(crate) host: String,
    /// Stops the nodes when its standard input closes, which also happens if the test is killed.
    watchdog: Option<Child>,
}

impl Shell {
    pub(crate) fn new(index: u8) -> Shell {
        let directory = tempfile::tempdir().unwrap();
        let examples = treering_workspace_tests::repository().join("examples");
        std::os::unix::fs::symlink(examples, directory.path().join("examples")).unwrap();
        let mut shell = Shell { directory, host: private_host(index), watchdog: None };
        let mut watchdog = shell.bash("read -r; examples/cluster/start stop", "0");
        shell.watchdog = Some(watchdog.stdin(Stdio::piped()).process_group(0).spawn().unwrap());
        shell
    }

    /// Returns a command that runs `line`. A timeout of 0 means no limit.
    fn bash(&self, line: &str, timeout_secs: &str) -> Command {
        let treering = binary("treering");
        let path = std::env::var("PATH").unwrap();
        let mut bash = command("timeout");
        bash.args([timeout_secs, "bash", "-c", line])
            .current_dir(&self.directory)
            .env("PATH", format!("{}:{path}", treering.parent().unwrap().display()))
            .env("TREERING", &treering)
            .env("TREERING_NODE", format!("{}:4200", self.host))
            .env("FOREST", "forest")
            .env("FOREST_HOST", &self.host);
        bash
    }

    /// Runs a command line that must succeed, and returns its standard output.
    pub(crate) fn run(&self, line: &str) -> String {
        let output = self.bash(line, "300").output().unwrap();
        let stdout = String::from_utf8(output.stdout).unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "`{line}`: {}\n{stdout}{stderr}", output.status);
        stdout
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        // `wait` closes the standard input. An error here would only hide the test's own result.
        let _ = self.watchdog.as_mut().map(Child::wait);
    }
}
