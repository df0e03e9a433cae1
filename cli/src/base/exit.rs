//! Failures of commands and their exit codes.

use std::fmt::Display;
use std::path::Path;
use treering_archive::ErrorKind;

/// The exit codes, for `--help`. Scripts depend on the numbers.
pub const HELP: &str = "\
Exit codes:
  0  Success
  1  `get`: the key has no value; `compare`: replicas differ; `node can-stop`: it cannot;
     `serve`: the node failed
  2  Invalid arguments or settings
  3  No node could be reached
  4  The request was rejected, or a local operation failed
  5  The cluster is unavailable, overloaded or out of space; a retry may succeed
  6  The write or change may or may not have been applied
  7  The token is missing, unknown or lacks the required permission
  8  A condition does not hold, so nothing was written
  9  `watch`, `changes`: the requested changes are no longer retained";

/// The exit code of a failed command. See [`HELP`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
#[allow(missing_docs, reason = "`HELP` describes the codes")]
pub enum Exit {
    /// The command has a negative result (such as a missing key), or `serve` failed.
    Negative = 1,
    /// The same code as for clap's own errors.
    Usage = 2,
    Unreachable = 3,
    Failed = 4,
    Unavailable = 5,
    UnknownOutcome = 6,
    Denied = 7,
    ConditionFailed = 8,
    WatchGap = 9,
}

/// The exit code and error message of a failed command.
#[derive(Debug)]
#[non_exhaustive]
pub struct CommandError {
    /// The exit code.
    pub exit: Exit,
    /// What failed, and what to do about it.
    pub message: String,
    /// The cause is a missing or corrupt file of a cluster backup.
    pub(crate) is_bad_file: bool,
}

/// The result of a command.
pub type Result<T> = std::result::Result<T, CommandError>;

impl Exit {
    /// Returns an error with this exit code.
    pub fn with_message(self, message: impl Into<String>) -> CommandError {
        CommandError { exit: self, message: message.into(), is_bad_file: false }
    }
}

impl From<treering_archive::Error> for CommandError {
    fn from(error: treering_archive::Error) -> CommandError {
        let exit = match error.kind {
            ErrorKind::Unavailable => Exit::Unavailable,
            _ => Exit::Failed,
        };
        CommandError { is_bad_file: error.is_bad_file(), ..exit.with_message(error.message) }
    }
}

impl CommandError {
    /// Returns a function for `map_err` that describes an I/O error on `path`.
    pub(crate) fn file(path: &Path) -> impl Fn(std::io::Error) -> CommandError {
        move |error| Exit::Failed.with_message(format!("{}: {error}", path.display()))
    }

    /// Puts `context` before the message.
    pub(crate) fn after(self, context: impl Display) -> CommandError {
        self.exit.with_message(format!("{context}: {}", self.message))
    }

    /// Returns the error for an invalid argument.
    pub(crate) fn setting(name: impl AsRef<str>, detail: impl AsRef<str>) -> CommandError {
        Exit::Usage.with_message(format!("{}: {}", name.as_ref(), detail.as_ref()))
    }
}
