//! The process of one demo node.

use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use tokio::io::AsyncReadExt;
use tokio::process::{Child, ChildStdout, Command};
use treering_status::diagnosis::DEMO_CLUSTER;

/// A node of the demo, which may or may not be running.
pub(super) struct DemoNode {
    pub(super) id: u16,
    /// The client address. The peer port is the next one.
    pub(super) address: SocketAddr,
    /// The address of the DynamoDB API.
    pub(super) dynamodb: Option<SocketAddr>,
    /// The peer address of node 1, for all other nodes.
    seed: Option<SocketAddr>,
    data: PathBuf,
    log: PathBuf,
    process: Option<Child>,
}

impl DemoNode {
    /// Describes a node that keeps its files in `directory`. `first` is the address of node 1.
    pub(super) fn new(
        id: u16,
        address: SocketAddr,
        first: SocketAddr,
        directory: &Path,
    ) -> DemoNode {
        DemoNode {
            id,
            address,
            dynamodb: None,
            seed: (address != first).then(|| SocketAddr::new(first.ip(), first.port() + 1)),
            data: directory.join(format!("node{id}")),
            log: directory.join(format!("node{id}.log")),
            process: None,
        }
    }

    /// Returns the process ID, or 0 if the node is not running.
    pub(super) fn process_id(&self) -> u32 {
        self.process.as_ref().and_then(Child::id).unwrap_or(0)
    }

    /// Starts the process at once. The future resolves when the node serves clients, or has failed.
    pub(super) fn start(&mut self) -> impl Future<Output = Result<(), String>> + use<> {
        let (id, log, stdout) = (self.id, self.log.clone(), self.spawn());
        async move {
            let mut stdout = stdout.map_err(|error| format!("cannot start node {id}: {error}"))?;
            // A node prints nothing but its banner, and ignores that the pipe is closed afterwards.
            match stdout.read(&mut [0]).await {
                Ok(1) => Ok(()),
                _ => Err(format!("node {id} did not start: {}", last_line(&log))),
            }
        }
    }

    fn spawn(&mut self) -> io::Result<ChildStdout> {
        let log = File::options().create(true).append(true).open(&self.log)?;
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("serve").arg("--data").arg(&self.data);
        command.args(["--listen", &self.address.to_string(), "--cluster", DEMO_CLUSTER]);
        // Nodes that the autoscaler started would outlive the demo.
        command.args(["--memory", "256MiB", "--threads", "2", "--provisioner", "none"]);
        if let Some(seed) = self.seed {
            command.args(["--join", &seed.to_string()]);
        }
        if let Some(address) = self.dynamodb {
            command.args(["--dynamodb-listen", &address.to_string()]);
        }
        // The user's settings belong to another node or cluster, except those with which the
        // client commands read an archive.
        let names = std::env::vars_os().map(|(name, _)| name);
        let names = names.filter(|it| it != "TREERING_S3_CONFIG" && it != "TREERING_ARCHIVE_KEY");
        for name in names.filter(|name| name.as_bytes().starts_with(b"TREERING_")) {
            command.env_remove(name);
        }
        // In its own process group, the node does not receive the terminal's Ctrl-C.
        command.process_group(0).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log);
        end_with_this_thread(&mut command);
        let process = self.process.insert(command.spawn()?);
        process.stdout.take().ok_or_else(|| io::Error::other("it has no standard output"))
    }

    /// Kills the process with SIGKILL and waits for it. Returns false if it was not running.
    pub(super) async fn kill(&mut self) -> bool {
        let Some(mut process) = self.process.take() else { return false };
        // Killing a child fails only if it has already exited.
        process.kill().await.is_ok()
    }

    /// Waits until the process exits, and describes why. Never resolves if it is not running. It is
    /// safe to cancel.
    pub(super) async fn exited(&mut self) -> String {
        let Some(process) = &mut self.process else { return std::future::pending().await };
        let status = process.wait().await;
        self.process = None;
        let id = self.id;
        match status {
            Ok(status) if status.success() => format!("node {id} has shut down"),
            Ok(status) => match status.signal() {
                Some(signal) => format!("node {id} was killed by signal {signal}"),
                None => format!("node {id} has failed: {}", last_line(&self.log)),
            },
            Err(error) => format!("cannot wait for node {id}: {error}"),
        }
    }
}

/// Makes the kernel kill the child when the calling thread ends, even through SIGKILL. The demo
/// runs on the main thread.
fn end_with_this_thread(command: &mut Command) {
    let parent = std::process::id();
    let request_signal = move || {
        // SAFETY: This operation takes a signal number and accesses no memory.
        if unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL as libc::c_ulong) } != 0 {
            return Err(io::Error::last_os_error());
        }
        // The parent may have ended before the request.
        match std::os::unix::process::parent_id() == parent {
            true => Ok(()),
            false => Err(io::Error::from_raw_os_error(libc::ESRCH)),
        }
    };
    // SAFETY: The closure only makes async-signal-safe system calls, and does not allocate.
    unsafe { command.pre_exec(request_signal) };
}

/// Returns the last line of a node's log, which is the error if the node has failed.
fn last_line(log: &Path) -> String {
    match std::fs::read_to_string(log) {
        Ok(text) => {
            let line = text.lines().last().unwrap_or("its log is empty");
            line.trim_start_matches("treering: ").to_owned()
        }
        Err(error) => format!("cannot read {}: {error}", log.display()),
    }
}
