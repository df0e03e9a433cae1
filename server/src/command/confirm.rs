//! Asks the operator to confirm a change that cannot be undone.

use std::io::{BufRead, IsTerminal, Read};
use tonic::{Code, Response, Status};
use treering_cli::base::exit::{Exit, Result};
use treering_cli::base::output;

/// Succeeds if the operator types `word`. `flags` skip the question, for a caller without a
/// terminal.
pub(super) fn confirm(word: &str, flags: &str) -> Result<()> {
    let input = std::io::stdin();
    if !input.is_terminal() {
        return Err(Exit::Usage.with_message(format!(
            "nothing was changed, because there is no terminal to confirm the plan; to perform \
             it, pass {flags}"
        )));
    }
    output::print_stderr(&format!("This cannot be undone. Type \"{word}\" to continue:"));
    let mut answer = String::new();
    match input.lock().take(256).read_line(&mut answer) {
        Ok(_) if answer.trim() == word => Ok(()),
        _ => Err(Exit::Failed.with_message("not confirmed; nothing was changed")),
    }
}

/// The response to a request with `refuse_loss`, or the loss for which the node has refused it.
pub(super) type Verdict<T> = std::result::Result<T, String>;

pub(super) fn to_verdict<T>(
    result: std::result::Result<Response<T>, Status>,
) -> std::result::Result<Verdict<T>, Status> {
    match result {
        Err(status) if status.code() == Code::Aborted => Ok(Err(status.message().to_owned())),
        result => result.map(|response| Ok(response.into_inner())),
    }
}

/// Makes a change that may destroy the last copy of data. `send` receives `refuse_loss`. A loss is
/// printed, and on a terminal it must be confirmed with `word`, unless it `is_confirmed`.
pub(super) async fn confirming_loss<T>(
    word: &str,
    is_confirmed: bool,
    send: impl AsyncFn(bool) -> Result<Verdict<T>>,
) -> Result<T> {
    let loss = match send(true).await? {
        Ok(response) => return Ok(response),
        Err(loss) => loss,
    };
    output::print_stderr(&format!("warning: {loss}"));
    if !is_confirmed && std::io::stdin().is_terminal() {
        confirm(word, "--yes")?;
    }
    send(false).await?.map_err(|message| Exit::Failed.with_message(message))
}
