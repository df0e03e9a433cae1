//! Standard output and standard error of commands.
//!
//! Commands never use `println!`, which panics if the pipe is closed, as in `scan | head`.

use super::exit::{Exit, Result};
use super::text::{escape_json, escape_message};
use std::fmt::Display;
use std::io::{ErrorKind, Write};

/// Writes to standard output and flushes it. Returns false if the reader has closed the pipe.
///
/// A closed pipe is not an error, so the exit code still reports the outcome of the command.
pub fn write(bytes: &[u8]) -> Result<bool> {
    let mut output = std::io::stdout().lock();
    match output.write_all(bytes).and_then(|()| output.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        Err(error) => {
            Err(Exit::Failed.with_message(format!("cannot write to standard output: {error}")))
        }
    }
}

/// Prints text in which the caller has escaped all user input.
pub fn print(text: impl Display) -> Result<()> {
    write(text.to_string().as_bytes()).map(drop)
}

/// Prints a message as one line, with unprintable characters escaped.
pub fn print_line(message: &str) -> Result<()> {
    print(escape_message(message) + "\n")
}

/// Returns a JSON document as one line, including the newline.
pub fn json_line(document: &serde_json::Value) -> String {
    escape_json(&document.to_string()) + "\n"
}

/// Prints a JSON document as one line.
pub fn print_json(document: &serde_json::Value) -> Result<()> {
    print(json_line(document))
}

/// Writes a message to standard error as one line, with unprintable characters escaped.
pub fn print_stderr(message: &str) {
    // There is no other place to report a failure of standard error.
    let _ = std::io::stderr().write_all((escape_message(message) + "\n").as_bytes());
}
