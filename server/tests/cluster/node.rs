//! Nodes as processes, each with a directory of its own.

use super::wires::Machine;
use std::io::{BufRead, BufReader, Read};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use tempfile::TempDir;

/// Looks after which something will not come any more: each takes ten milliseconds and more.
const LOOK_COUNT_MAX: u32 = 20_000;
pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_treering");

/// A port that nobody uses.
pub(crate) fn free_port() -> u16 {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port()
}

/// A node, running or not.
pub(crate) struct Node {
    pub(crate) directory: TempDir,
    pub(crate) client: String,
    pub(crate) peer: String,
    pub(crate) flags: Vec<String>,
    /// Environment variables of the server process.
    pub(crate) environment: Vec<(String, String)>,
    /// The network namespace that it runs in, if it has one of its own.
    pub(crate) namespace: Option<String>,
    pub(crate) process: Option<Child>,
}

/// Runs the program to its end.
pub(crate) fn run(arguments: &[&str]) -> Output {
    Command::new(PROGRAM).args(arguments).stdin(Stdio::null()).output().unwrap()
}

impl Node {
    /// Configures a node without starting it.
    pub(crate) fn new(flags: &[&str]) -> Node {
        let mut node = Node {
            directory: tempfile::tempdir().unwrap(),
            client: String::new(),
            peer: String::new(),
            flags: Vec::new(),
            environment: Vec::new(),
            namespace: None,
            process: None,
        };
        node.set_flags(flags);
        node.change_place();
        node
    }

    /// Starts a node and waits until it serves.
    pub(crate) fn start(flags: &[&str]) -> Node {
        let mut node = Node::new(flags);
        node.begin();
        node
    }

    /// Starts a node in its own network namespace.
    pub(crate) fn start_on(machine: &Machine, flags: &[&str]) -> Node {
        let mut node = Node::new(&[flags, &["--insecure"]].concat());
        [node.client, node.peer] = [4200, 4201].map(|port| format!("{}:{port}", machine.address));
        node.namespace = Some(machine.namespace.clone());
        node.begin();
        node
    }

    /// The program, to be run where the node is.
    pub(crate) fn program(&self) -> Command {
        // The variable selects another build, such as an optimised one or an earlier release.
        let program = std::env::var("TEST_PROGRAM").unwrap_or_else(|_| PROGRAM.to_owned());
        let Some(namespace) = &self.namespace else { return Command::new(program) };
        let mut command = Command::new("ip");
        command.args(["netns", "exec", namespace, &program]);
        command
    }

    /// From its next start on it has other addresses.
    pub(crate) fn change_place(&mut self) {
        assert!(self.process.is_none());
        let places = [free_port(), free_port()].map(|port| format!("127.0.0.1:{port}"));
        [self.client, self.peer] = places;
    }

    pub(crate) fn data(&self) -> &Path {
        self.directory.path()
    }

    pub(crate) fn command(&self) -> Command {
        let mut command = self.program();
        command.arg("serve").arg("--data").arg(self.directory.path());
        command.args(["--listen", &self.client, "--peer-listen", &self.peer]);
        for default in [["--memory", "64MiB"], ["--threads", "1"], ["--log", "error,openraft=off"]]
        {
            if !self.flags.iter().any(|flag| flag == default[0]) {
                command.args(default);
            }
        }
        command.args(&self.flags).envs(self.environment.iter().cloned());
        command.stdin(Stdio::null());
        command
    }

    /// Starts the process, which must end by itself; what it complained.
    pub(crate) fn begin_in_vain(&self) -> String {
        let output = self.command().output().unwrap();
        assert!(!output.status.success(), "it should not have served");
        String::from_utf8(output.stderr).unwrap()
    }

    /// Starts the process and waits until it serves.
    pub(crate) fn begin(&mut self) {
        self.begin_with(self.command());
    }

    /// Like [`Node::begin`], with a customised [`Node::command`].
    pub(crate) fn begin_with(&mut self, mut command: Command) {
        let mut process = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap());
        let mut first = String::new();
        lines.read_line(&mut first).unwrap();
        assert!(first.starts_with("treering node"), "it did not start: {first:?}");
        // What it says later must go somewhere.
        std::thread::spawn(move || lines.read_to_end(&mut Vec::new()));
        self.process = Some(process);
    }

    pub(crate) fn process_id(&self) -> u32 {
        self.process.as_ref().unwrap().id()
    }

    /// kill -9.
    pub(crate) fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }

    /// SIGTERM; true if it ended well.
    pub(crate) fn stop(&mut self) -> bool {
        let mut process = self.process.take().unwrap();
        let killed = Command::new("kill").arg(process.id().to_string()).status().unwrap();
        assert!(killed.success());
        process.wait().unwrap().success()
    }

    /// Loses everything that it had.
    pub(crate) fn wipe(&mut self) {
        assert!(self.process.is_none());
        self.directory = tempfile::tempdir().unwrap();
    }

    /// Has a copy of these files from now on, and nothing else.
    pub(crate) fn restore(&mut self, from: &str) {
        assert!(self.process.is_none());
        let directory = tempfile::tempdir().unwrap();
        let copied =
            Command::new("cp").args(["-r", &format!("{from}/.")]).arg(directory.path()).status();
        assert!(copied.unwrap().success());
        self.directory = directory;
    }

    pub(crate) fn set_flags(&mut self, flags: &[&str]) {
        self.flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
    }

    /// Runs a command of the program against this node, where the node is.
    pub(crate) fn ask(&self, arguments: &[&str]) -> Output {
        let mut command = self.program();
        command.args(arguments).args(["--node", &self.client]).stdin(Stdio::null());
        command.output().unwrap()
    }

    /// Runs a command that must do what it should; what it printed.
    pub(crate) fn say(&self, arguments: &[&str]) -> String {
        let output = self.ask(arguments);
        let [out, err] =
            [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        assert!(output.status.success(), "{arguments:?}: {err}");
        out
    }

    /// Runs a command that must fail; what it complained.
    pub(crate) fn refuse(&self, arguments: &[&str]) -> String {
        let output = self.ask(arguments);
        assert!(!output.status.success(), "{arguments:?} should have failed");
        String::from_utf8(output.stderr).unwrap()
    }

    /// The document of `status --json`, once no tablet is on the move.
    pub(crate) fn status_at_rest(&self) -> serde_json::Value {
        serde_json::from_str(&self.say(&["status", "--wait", "--json"])).unwrap()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Looks again and again, each time by real calls, for something that comes as sure as anything.
pub(crate) fn until(what: &str, mut holds: impl FnMut() -> bool) {
    assert!((0..LOOK_COUNT_MAX).any(|_| holds()), "looked in vain until {what}");
}
