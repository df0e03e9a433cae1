//! Asks the operator to confirm a change that cannot be undone.

use std::io::{BufRead, IsTerminal, Read};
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
