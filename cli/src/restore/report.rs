//! The output of a restore.

use super::arguments::Restore;
use super::source::{Contents, Counts};
use crate::base::exit::{Exit, Result};
use crate::base::output;
use crate::base::text::counted;
use indicatif::HumanBytes;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// What the operator must know about a restore.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Findings {
    pub(super) warnings: Vec<String>,
    /// Data that cannot be restored, which requires `--accept-loss`.
    pub(super) losses: Vec<String>,
}

impl Findings {
    /// Prints the findings, and fails if they include a loss that was not accepted.
    pub(super) fn accept(&self, accepts_loss: bool) -> Result<()> {
        let accepted = self.losses.iter().filter(|_| accepts_loss);
        for warning in self.warnings.iter().chain(accepted) {
            output::print_stderr(&format!("warning: {warning}"));
        }
        if self.losses.is_empty() || accepts_loss {
            return Ok(());
        }
        Err(Exit::Failed.with_message(format!(
            "{}. Nothing was written; pass --accept-loss to continue without this data",
            self.losses.join(". ")
        )))
    }
}

fn keyspace_json(name: &str, contents: &Contents, counts: &Counts) -> Value {
    json!({
        "name": name,
        "at_ms": contents.moment.map(|it| it.at_ms),
        "scanned": contents.moment.and_then(|it| it.scanned),
        "entries": counts.entries,
        "values": counts.values,
        "bytes": counts.bytes,
        "expired_values": counts.expired,
        "kept_entries": counts.kept,
        "resumed_entries": counts.resumed,
        "missing_tablets": contents.missing_tablets,
        "minority_tablets": contents.minority_tablets,
    })
}

fn describe(contents: &Contents, counts: &Counts) -> String {
    let mut text = format!("{}, {}", counted(counts.entries, "entry"), HumanBytes(counts.bytes));
    text.extend(contents.moment.map(|moment| format!(", {moment}")));
    let notes = [
        ("existing entries kept", counts.kept),
        ("expired values skipped", counts.expired),
        ("entries from earlier runs", counts.resumed),
    ];
    text.extend(notes.iter().filter(|it| it.1 > 0).map(|(name, it)| format!("; {name}: {it}")));
    text
}

/// Prints the result of a successful restore or verification.
pub(super) fn print(
    arguments: &Restore,
    keyspaces: &[Contents],
    counts: &[Counts],
    findings: &Findings,
) -> Result<()> {
    let mut results = keyspaces.iter().zip(counts);
    if arguments.target.json {
        let results = results.map(|(it, counts)| keyspace_json(arguments.name_of(it), it, counts));
        return output::print_json(&json!({
            "is_restored": !arguments.verify,
            "keyspaces": results.collect::<Value>(),
            "resumed_entries": counts.iter().map(|it| it.resumed).sum::<u64>(),
            "warnings": findings.warnings,
            "losses": findings.losses,
            "bad_files": [],
        }));
    }
    let verb = if arguments.verify { "verified" } else { "restored" };
    results.try_for_each(|(it, counts)| {
        output::print_line(&format!("{}: {verb} {}", arguments.name_of(it), describe(it, counts)))
    })
}

/// Prints the messages about missing and corrupt files, and fails if there are any.
pub(super) fn refuse_bad_files(arguments: &Restore, messages: &[String]) -> Result<()> {
    let summary = match messages {
        [] => return Ok(()),
        [message] => message.clone(),
        _ => {
            messages.iter().for_each(|message| output::print_stderr(message));
            format!("{} files of the backup are missing or corrupt", messages.len())
        }
    };
    if arguments.target.json {
        output::print_json(&json!({"is_restored": false, "bad_files": messages}))?;
    }
    Err(Exit::Failed.with_message(summary))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_names_the_backup_of_a_quorum_keyspace() {
        let mut contents = Contents::new(Default::default());
        let mut counts = Counts { entries: 1, bytes: 5, ..Counts::default() };
        assert_eq!(describe(&contents, &counts), "1 entry, 5 B");
        let moment = json!({"at_ms": 9000, "scanned": {"first_ms": 1000, "last_ms": 2000}});
        (contents.moment, counts.resumed) = (serde_json::from_value(moment).unwrap(), 1);
        let expected = "1 entry, 5 B, as of the backup from \
            1970-01-01T00:00:01Z to 1970-01-01T00:00:02Z; entries from earlier runs: 1";
        assert_eq!(describe(&contents, &counts), expected);
    }
}
