//! The test harness: runs nodes as processes, each with a temporary data directory.

use super::network::Machine;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use tempfile::{NamedTempFile, TempDir};
use treering_launcher::Process;
pub(crate) use treering_launcher::{wait_for_value, wait_until};

pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_treering");

/// Returns a loopback address that is reserved for this test.
pub(crate) fn free_address() -> String {
    treering_launcher::free_address().unwrap()
}

/// A node's configuration and data directory, and its process if it is running. The process is
/// killed on drop.
pub(crate) struct NodeProcess {
    pub(crate) directory: TempDir,
    pub(crate) client_address: String,
    pub(crate) peer_address: String,
    pub(crate) flags: Vec<String>,
    /// Environment variables of the server process.
    pub(crate) environment: Vec<(String, String)>,
    /// The network namespace that the node runs in, if any.
    pub(crate) namespace: Option<String>,
    pub(crate) process: Option<Process>,
    /// Receives the progress of restores into this node.
    pub(crate) state: TempDir,
}

/// Returns the program of the nodes. `TEST_PROGRAM` selects another build, such as an optimised one
/// or an earlier release.
pub(crate) fn node_program() -> String {
    std::env::var("TEST_PROGRAM").unwrap_or_else(|_| PROGRAM.to_owned())
}

/// Returns a command that ignores the user's settings, and keeps its files in `state`.
pub(crate) fn isolated(program: &str, state: &TempDir) -> Command {
    let mut command = treering_launcher::command(program);
    command.env("XDG_STATE_HOME", state.path());
    super::clock::share_with(&mut command);
    command
}

/// Runs `treering` with `arguments` until it exits.
pub(crate) fn run(arguments: &[&str]) -> Output {
    let state = tempfile::tempdir().unwrap();
    isolated(PROGRAM, &state).args(arguments).output().unwrap()
}

impl NodeProcess {
    /// Configures a node without starting it.
    pub(crate) fn new(flags: &[&str]) -> NodeProcess {
        super::overlap::share_machine();
        let mut node = NodeProcess {
            directory: tempfile::tempdir().unwrap(),
            client_address: String::new(),
            peer_address: String::new(),
            flags: Vec::new(),
            environment: Vec::new(),
            namespace: None,
            process: None,
            state: tempfile::tempdir().unwrap(),
        };
        node.set_flags(flags);
        node.assign_new_addresses();
        node
    }

    /// Starts a node and waits until it serves.
    pub(crate) fn start(flags: &[&str]) -> NodeProcess {
        let mut node = NodeProcess::new(flags);
        node.launch();
        node
    }

    /// Starts a node in its own network namespace.
    pub(crate) fn start_on(machine: &Machine, flags: &[&str]) -> NodeProcess {
        let mut node = NodeProcess::new(&[flags, &["--insecure"]].concat());
        [node.client_address, node.peer_address] =
            [4200, 4201].map(|port| format!("{}:{port}", machine.address));
        node.namespace = Some(machine.namespace.clone());
        node.launch();
        node
    }

    /// Returns a command that runs `treering` in the node's network namespace, if it has one.
    pub(crate) fn program(&self) -> Command {
        let program = node_program();
        let Some(namespace) = &self.namespace else { return isolated(&program, &self.state) };
        let mut command = isolated("ip", &self.state);
        command.args(["netns", "exec", namespace, &program]);
        command
    }

    /// Assigns new client and peer addresses, for the node's next start.
    pub(crate) fn assign_new_addresses(&mut self) {
        assert!(self.process.is_none());
        [self.client_address, self.peer_address] = [free_address(), free_address()];
    }

    pub(crate) fn data_path(&self) -> &Path {
        self.directory.path()
    }

    pub(crate) fn command(&self) -> Command {
        let addresses = [&self.client_address[..], &self.peer_address];
        let mut command = treering_launcher::serve(self.program(), self.data_path(), addresses);
        let defaults = [["--memory", "64MiB"], ["--threads", "2"], ["--log", "error,openraft=off"]];
        let is_unset = |[name, _]: &[&str; 2]| !self.flags.iter().any(|flag| flag == name);
        command.args(defaults.into_iter().filter(is_unset).flatten());
        command.args(&self.flags).envs(self.environment.iter().cloned());
        command
    }

    /// Starts the process, asserts that it exits with an error, and returns its stderr.
    pub(crate) fn launch_expecting_failure(&self) -> String {
        let output = self.command().output().unwrap();
        assert!(!output.status.success(), "the node should have failed to start");
        String::from_utf8(output.stderr).unwrap()
    }

    /// Starts the process and waits until it serves.
    pub(crate) fn launch(&mut self) {
        self.launch_with(self.command());
    }

    /// Like [`NodeProcess::launch`], with a customised [`NodeProcess::command`].
    pub(crate) fn launch_with(&mut self, mut command: Command) {
        command.stdout(Stdio::piped());
        self.spawn(command).wait_until_serving().unwrap();
    }

    /// Starts the process without waiting.
    pub(crate) fn spawn(&mut self, command: Command) -> &mut Process {
        assert!(self.process.is_none());
        self.process.insert(Process::spawn(command).unwrap())
    }

    /// Starts the process without waiting, and returns its output, which includes warnings.
    pub(crate) fn launch_in_background(&mut self) -> Transcript {
        if !self.flags.iter().any(|flag| flag == "--log") {
            self.flags.extend(["--log", "warn,openraft=off"].map(str::to_owned));
        }
        self.launch_in_background_with(self.command())
    }

    /// Like [`NodeProcess::launch_in_background`], with a customised [`NodeProcess::command`].
    pub(crate) fn launch_in_background_with(&mut self, mut command: Command) -> Transcript {
        let file = NamedTempFile::new().unwrap();
        let writer = || file.as_file().try_clone().unwrap();
        command.stdout(writer()).stderr(writer());
        self.spawn(command);
        Transcript(file)
    }

    /// Like [`NodeProcess::launch`], and keeps stderr for [`NodeProcess::wait_for_failure`].
    pub(crate) fn launch_capturing_errors(&mut self) {
        let mut command = self.command();
        command.stderr(Stdio::piped());
        self.launch_with(command);
    }

    /// Waits until the process exits, asserts that it has failed, and returns its stderr.
    pub(crate) fn wait_for_failure(&mut self) -> String {
        let mut process = self.process.take().unwrap();
        let errors = std::io::read_to_string(process.stderr.take().unwrap()).unwrap();
        assert!(!process.wait().unwrap().success(), "the node should have failed");
        errors
    }

    pub(crate) fn process(&self) -> &Process {
        self.process.as_ref().unwrap()
    }

    /// Kills the process with SIGKILL, if it is running.
    pub(crate) fn kill(&mut self) {
        self.process = None;
    }

    /// Stops the process with SIGTERM. Returns true if it exited successfully.
    pub(crate) fn stop(&mut self) -> bool {
        self.signal(libc::SIGTERM);
        self.process.take().unwrap().wait().unwrap().success()
    }

    pub(crate) fn signal(&self, number: libc::c_int) {
        signal(self.process(), number);
    }

    /// Replaces the data directory with an empty one, to simulate a lost disk.
    pub(crate) fn wipe(&mut self) {
        assert!(self.process.is_none());
        self.directory = tempfile::tempdir().unwrap();
    }

    /// Replaces the data directory with a copy of `from`.
    pub(crate) fn restore(&mut self, from: &str) {
        assert!(self.process.is_none());
        let directory = tempfile::tempdir().unwrap();
        let copy_status =
            Command::new("cp").args(["-r", &format!("{from}/.")]).arg(directory.path()).status();
        assert!(copy_status.unwrap().success());
        self.directory = directory;
    }

    pub(crate) fn set_flags(&mut self, flags: &[&str]) {
        self.flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
    }

    /// Runs a CLI command against this node, in the node's network namespace.
    pub(crate) fn cli(&self, arguments: &[&str]) -> Output {
        let mut command = self.program();
        command.args(arguments).args(["--node", &self.client_address]).output().unwrap()
    }

    /// Starts a CLI command against this node, with pipes for its input and its errors.
    pub(crate) fn start_cli(&self, arguments: &[&str]) -> Process {
        let mut command = self.program();
        command.args(arguments).args(["--node", &self.client_address]);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        Process::spawn(command).unwrap()
    }

    /// Runs a CLI command, asserts that it succeeds, and returns its stdout.
    pub(crate) fn cli_ok(&self, arguments: &[&str]) -> String {
        let output = self.cli(arguments);
        let [stdout, stderr] =
            [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        assert!(output.status.success(), "{arguments:?}: {stderr}");
        stdout
    }

    /// Runs a CLI command, asserts that it fails, and returns its stderr.
    pub(crate) fn cli_err(&self, arguments: &[&str]) -> String {
        let output = self.cli(arguments);
        assert!(!output.status.success(), "{arguments:?} should have failed");
        String::from_utf8(output.stderr).unwrap()
    }

    /// Waits until rebalancing has finished, and returns the output of `status --json`.
    pub(crate) fn wait_for_rebalancing(&self) -> serde_json::Value {
        serde_json::from_str(&self.cli_ok(&["status", "--wait", "--json"])).unwrap()
    }
}

/// For SIGSTOP, also waits for the effect. On a loaded machine, threads can still serve a request
/// after the signal is sent.
pub(crate) fn signal(process: &Process, number: libc::c_int) {
    process.signal(number).unwrap();
    if number == libc::SIGSTOP {
        wait_until("all threads have stopped", || {
            process.thread_states().chars().all(|it| it == 'T')
        });
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The stdout and stderr of a node.
pub(crate) struct Transcript(NamedTempFile);

impl Transcript {
    pub(crate) fn text(&self) -> String {
        std::fs::read_to_string(self.0.path()).unwrap()
    }

    /// Waits until the node has printed `expected`.
    #[track_caller]
    pub(crate) fn expect(&self, expected: &str) {
        wait_for_value(|| self.text(), |text| text.contains(expected));
    }

    /// Waits until the node serves.
    #[track_caller]
    pub(crate) fn expect_serving(&self) {
        self.expect("treering node ");
    }
}
