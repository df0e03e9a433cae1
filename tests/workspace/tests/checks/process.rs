//! Runs the workspace's binaries.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
pub(crate) use treering_launcher::command;

/// Returns the path of a binary. `cargo test --workspace` builds them all.
pub(crate) fn binary(name: &str) -> PathBuf {
    let test = std::env::current_exe().unwrap();
    let path = test.ancestors().nth(2).unwrap().join(name);
    assert!(path.exists(), "{} is missing; run `cargo build --workspace --bins`", path.display());
    path
}

/// Returns a loopback address on which the default ports of 3 nodes are free, so that a test never
/// talks to a node that the user is running.
fn private_host() -> String {
    let host = treering_launcher::private_host().unwrap();
    for port in [4200, 4201, 4210, 4211, 4220, 4221] {
        if let Err(error) = TcpListener::bind((host.as_str(), port)) {
            panic!("{host}:{port}: {error}; stop the node that listens on all addresses");
        }
    }
    host
}

/// A working directory and a loopback address for `treering demo` or `examples/cluster/start`.
/// Dropping it stops the nodes of that script.
pub(crate) struct Shell {
    directory: tempfile::TempDir,
    pub(crate) host: String,
    /// Stops the nodes when its standard input closes, which also happens if the test is killed.
    watchdog: Option<Child>,
}

impl Shell {
    pub(crate) fn new() -> Shell {
        let directory = tempfile::tempdir().unwrap();
        let examples = treering_workspace_tests::repository().join("examples");
        std::os::unix::fs::symlink(examples, directory.path().join("examples")).unwrap();
        let mut shell = Shell { directory, host: private_host(), watchdog: None };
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
            .env("TREERING_DEMO_HOST", &self.host)
            .env("TMPDIR", self.directory.path())
            .env("FOREST", "forest")
            .env("FOREST_HOST", &self.host);
        bash
    }

    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Returns a command that runs `line` with a time limit, and forwards signals to it.
    pub(crate) fn command(&self, line: &str) -> Command {
        self.bash(line, "600")
    }

    /// Runs a command line that must succeed, and returns its standard output.
    pub(crate) fn run(&self, line: &str) -> String {
        let output = self.command(line).output().unwrap();
        let stdout = String::from_utf8(output.stdout).unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "`{line}`: {}\n{stdout}{stderr}", output.status);
        stdout
    }

    /// Sends an HTTP/1.0 request, and returns the response.
    pub(crate) fn exchange(&self, port: u16, request: &str) -> String {
        let mut stream = TcpStream::connect((self.host.as_str(), port)).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }

    /// Returns the body of the response to a GET request for `path` on node 1.
    pub(crate) fn get(&self, path: &str) -> String {
        let request = format!("GET {path} HTTP/1.0\r\nHost: {}\r\n\r\n", self.host);
        let response = self.exchange(4200, &request);
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        assert_eq!(head.split(' ').nth(1), Some("200"), "{path}: {response}");
        body.to_owned()
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        // `wait` closes the standard input. An error here would only hide the test's own result.
        let _ = self.watchdog.as_mut().map(Child::wait);
    }
}
