//! The outcomes of a command: a [`Verdict`] if it ran to completion, or a [`CommandError`] if not.

use std::fmt;
use std::io;
use treering_lsm::Error;

/// The result of a command that ran to completion.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Verdict {
    /// No corruption was found.
    Intact,
    /// Corruption was found and has been printed.
    Corrupt,
}

impl Verdict {
    /// Returns `Intact` if `is_intact` is true, and `Corrupt` otherwise.
    pub(crate) fn intact_if(is_intact: bool) -> Verdict {
        if is_intact { Verdict::Intact } else { Verdict::Corrupt }
    }
}

/// An error that stopped a command.
#[derive(Debug)]
pub(crate) enum CommandError {
    /// The arguments are invalid, or the user must do something before the command can run.
    Usage(String),
    /// The storage engine returned an error.
    Engine(Error),
    /// Writing the output failed.
    Output(io::Error),
}

pub(crate) type CommandResult<T = Verdict> = Result<T, CommandError>;

impl CommandError {
    /// Returns a [`CommandError::Usage`] error with the message `text`.
    pub(crate) fn usage<T>(text: impl Into<String>) -> CommandResult<T> {
        Err(CommandError::Usage(text.into()))
    }

    /// Returns the process exit code: 1 for corruption and 2 for any other error.
    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            CommandError::Engine(Error::Corruption { .. }) => 1,
            _ => 2,
        }
    }
}

impl From<Error> for CommandError {
    fn from(error: Error) -> CommandError {
        CommandError::Engine(error)
    }
}

impl From<io::Error> for CommandError {
    fn from(error: io::Error) -> CommandError {
        CommandError::Output(error)
    }
}

impl fmt::Display for CommandError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CommandError::Usage(text) => f.write_str(text),
            CommandError::Engine(error) => error.fmt(f),
            CommandError::Output(error) => write!(f, "cannot write the output: {error}"),
        }
    }
}
