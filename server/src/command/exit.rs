//! Failures of commands and their exit codes.

use crate::base::error::Error;

/// The exit codes, for `--help`. Scripts depend on the numbers.
pub(super) const HELP: &str = "\
Exit codes:
  0  Success
  1  `get`: the key has no value; `compare`: replicas differ; `serve`: the node failed
  2  Invalid arguments or settings
  3  No node could be reached
  4  The request was rejected, or a local operation failed
  5  The cluster is unavailable, overloaded or out of space; a retry may succeed
  6  The write or change may or may not have been applied
  7  The token is missing, unknown or lacks the required permission
  8  A condition does not hold, so nothing was written
  9  `watch`: the requested changes are no longer retained";

/// The exit code of a failed command. See [`HELP`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Exit {
    /// The command has a negative result (a missing key or differing replicas), or `serve` failed.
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
pub(super) struct CommandError {
    pub(super) exit: Exit,
    pub(super) message: String,
}

pub(super) type Result<T> = std::result::Result<T, CommandError>;

impl Exit {
    pub(super) fn with_message(self, message: impl Into<String>) -> CommandError {
        CommandError { exit: self, message: message.into() }
    }
}

impl From<Error> for CommandError {
    fn from(error: Error) -> CommandError {
        let exit = match error {
            Error::Setting { .. } => Exit::Usage,
            _ => Exit::Failed,
        };
        exit.with_message(error.to_string())
    }
}
