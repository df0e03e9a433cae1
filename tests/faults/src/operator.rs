//! Runs the commands of the server's binary, as an operator would.

use crate::cluster::{Cluster, Progress};
use crate::network::{CLIENT_PORT, address};
use crate::security::command_flags;
use std::path::Path;

/// A command that `treering status` advises, and the sentence that introduces it.
pub(crate) struct Remedy {
    pub(crate) purpose: String,
    pub(crate) command: String,
}

/// Runs a command whose arguments are separated by spaces. Returns its output, or its error.
pub(crate) fn run(program: &Path, arguments: &str) -> Result<String, String> {
    let output = treering_launcher::command(program).args(arguments.split(' ')).output();
    let output = output.map_err(|error| format!("cannot run `treering {arguments}`: {error}"))?;
    let [text, error] = [output.stdout, output.stderr].map(String::from_utf8);
    match output.status.success() {
        true => Ok(text.unwrap_or_default()),
        false => Err(format!("`treering {arguments}`: {}", error.unwrap_or_default().trim())),
    }
}

impl Cluster {
    /// Like [`run`], through the node on `machine`.
    pub(crate) fn command(&self, machine: usize, arguments: &str) -> Result<String, String> {
        let (address, flags) = (address(machine), command_flags());
        run(&self.program.path, &format!("{arguments} --node {address}:{CLIENT_PORT}{flags}"))
    }

    /// Returns the output of `treering status`, and the remedies in it.
    pub(crate) fn advice(&self, machine: usize) -> Result<(String, Vec<Remedy>), String> {
        let text = self.command(machine, "status")?;
        let remedies = text.lines().zip(text.lines().skip(1)).filter_map(|(purpose, command)| {
            let (purpose, command) = (purpose.strip_suffix(':')?, command.strip_prefix("    ")?);
            let is_event = !purpose.starts_with("  ");
            (!is_event).then(|| Remedy { purpose: purpose.trim().into(), command: command.into() })
        });
        let remedies = remedies.collect();
        Ok((text, remedies))
    }

    /// Requires that `treering status` shows no problem.
    pub(crate) fn has_no_problem(&self) -> Progress {
        let (text, remedies) = self.advice(self.contact())?;
        crate::cluster::require(remedies.is_empty(), format!("the status is\n{text}"))
    }
}
