//! Child processes that a suite can kill. A child is the `hunt` binary, started with a hidden first
//! argument.
//!
//! A child reports a failure through its exit code and standard error. A panic on any of its
//! threads aborts the process, so no panic goes unnoticed.

use crate::runner::TestFailure;
use std::ffi::OsStr;
use std::io::{self, Read};
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::OnceLock;
use treering_lsm::Error;

/// The hidden first argument.
pub const CHILD_ARGUMENT: &str = "child";

/// The exit code of a child whose database returned a disk error.
const EXIT_DISK_ERROR: u8 = 10;
/// The exit code of a child that detected a test failure.
const EXIT_TEST_FAILURE: u8 = 11;

/// The environment variable that passes the name of the enabled planted bug (a deliberate defect
/// for mutation testing) to child processes.
pub const PLANTED_VARIABLE: &str = "TREERING_PLANTED";

static PROGRAM: OnceLock<PathBuf> = OnceLock::new();

/// Sets the path of the `hunt` binary. Tests need this because they run in a different executable.
/// Only the first call has an effect.
pub fn set_program(path: impl Into<PathBuf>) {
    let _already_set = PROGRAM.set(path.into());
}

/// The reason why a child exits before it is killed.
#[derive(Clone, Debug)]
pub enum ChildExit {
    /// The database returned a disk error. This is expected after a power cut.
    DiskError(String),
    /// The child detected a test failure.
    TestFailure(TestFailure),
}

impl ChildExit {
    /// Classifies a storage engine error. Anything but a disk error is a test failure.
    pub fn from_error(error: Error) -> ChildExit {
        match error {
            Error::Io { .. } | Error::NoSpace { .. } | Error::Poisoned { .. } => {
                ChildExit::DiskError(error.to_string())
            }
            error => ChildExit::TestFailure(error.to_string()),
        }
    }

    /// Prints the message to standard error and returns the exit code.
    pub fn report(self) -> u8 {
        let (code, message) = match self {
            ChildExit::DiskError(message) => (EXIT_DISK_ERROR, message),
            ChildExit::TestFailure(message) => (EXIT_TEST_FAILURE, message),
        };
        eprintln!("{message}");
        code
    }
}

/// Sets up a child process: it dies with its parent, and aborts on a panic in any thread. A child
/// must call this first.
pub fn init_child() {
    #[cfg(planted)]
    if let Ok(name) = std::env::var(PLANTED_VARIABLE) {
        assert!(treering_lsm::base::planted::wake(Some(&name)), "unknown planted bug {name:?}");
    }
    // SAFETY: the call takes only integer arguments.
    unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) };
    std::panic::set_hook(Box::new(|info| {
        eprintln!("{info}");
        std::process::abort();
    }));
}

/// A running child process. Dropping it kills the process.
#[derive(Debug)]
pub struct Child {
    process: std::process::Child,
}

impl Child {
    /// Starts a child that runs `task` with the given arguments.
    ///
    /// # Errors
    /// Returns an I/O error if the process cannot be started.
    pub fn start<S: AsRef<OsStr>>(
        task: &str,
        args: impl IntoIterator<Item = S>,
    ) -> io::Result<Child> {
        let program = match PROGRAM.get() {
            Some(path) => path.clone(),
            None => std::env::current_exe()?,
        };
        let mut command = Command::new(program);
        #[cfg(planted)]
        match treering_lsm::base::planted::enabled_bug() {
            Some(name) => command.env(PLANTED_VARIABLE, name),
            None => command.env_remove(PLANTED_VARIABLE),
        };
        let process = command
            .args([CHILD_ARGUMENT, task])
            .args(args)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        Ok(Child { process })
    }

    /// Returns true if the process has exited.
    pub fn has_exited(&mut self) -> bool {
        self.process.try_wait().is_ok_and(|status| status.is_some())
    }

    /// Sends SIGKILL and waits for the process to exit.
    ///
    /// # Errors
    /// Fails if the child had already exited. If `device_failed` is true, an exit caused by a disk
    /// error is accepted.
    pub fn kill(&mut self, device_failed: bool) -> Result<(), TestFailure> {
        self.process.kill().map_err(|error| format!("kill: {error}"))?;
        let (status, stderr) = self.wait()?;
        let was_killed = match status.signal() {
            Some(libc::SIGKILL) => true,
            // Raised by a store to the mapped WAL ring buffer after its file system has failed.
            Some(libc::SIGBUS) => device_failed,
            _ => false,
        };
        if was_killed || (device_failed && status.code() == Some(i32::from(EXIT_DISK_ERROR))) {
            return Ok(());
        }
        Err(format!("the child exited before it was killed ({status}): {stderr}"))
    }

    /// Waits for the child to exit. Returns its standard output, and a failure unless it exited
    /// successfully.
    pub fn finish(&mut self) -> (String, Result<(), TestFailure>) {
        let mut output = String::new();
        if let Some(mut pipe) = self.process.stdout.take() {
            // Partial output is still useful.
            let _read_result = pipe.read_to_string(&mut output);
        }
        let result = self.wait().and_then(|(status, stderr)| match status.success() {
            true => Ok(()),
            false => Err(format!("{stderr} ({status})")),
        });
        (output, result)
    }

    /// Waits for the child to exit, and returns its status and standard error.
    fn wait(&mut self) -> Result<(ExitStatus, String), TestFailure> {
        let status = self.process.wait().map_err(|error| format!("wait: {error}"))?;
        let mut stderr = String::new();
        if let Some(mut pipe) = self.process.stderr.take() {
            // Partial output is still useful.
            let _read_result = pipe.read_to_string(&mut stderr);
        }
        Ok((status, stderr.trim().to_owned()))
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ignored = self.process.kill();
        let _ignored = self.process.wait();
    }
}
