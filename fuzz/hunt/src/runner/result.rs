//! The result of running a suite, and its one-line text form. People, scripts and `hunt report` all
//! read this line.
//!
//! ```text
//! row=2 name=crash-random n=5000 unit=images bad=0 fired=9120 cases=70 secs=61.3 seed=1 ...
//! ```
//! The line consists of `key=value` pairs without spaces. `row` is the suite number, `n` the number
//! of units checked, `bad` the number of failed cases and `fired` the number of faults that
//! occurred. `complete=yes` means that the suite is finite and all of its cases ran.

use super::counters::Counters;
use super::suite::TestFailure;
use std::fmt;

/// The overall outcome of a run.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Verdict {
    /// No case failed, and at least one fault fired.
    Passed,
    /// At least one case failed.
    Failed,
    /// No case failed, but no fault fired or a required counter stayed at 0.
    Inconclusive,
    /// This machine cannot run the suite.
    Unsupported,
}

/// The result of running a suite. `Display` formats it as the result line.
#[derive(Clone, Debug)]
pub struct RunResult {
    /// The suite's number.
    pub suite: u8,
    /// The suite's name.
    pub name: String,
    /// The unit of [`Counters::units_checked`].
    pub unit: String,
    /// The overall outcome.
    pub verdict: Verdict,
    /// The suite's required counters that stayed at 0.
    pub missing_counters: Vec<&'static str>,
    /// The number of cases that ran.
    pub cases: u64,
    /// The number of cases that failed.
    pub failed_cases: u64,
    /// True if the suite is finite and all of its cases ran.
    pub is_complete: bool,
    /// The elapsed wall-clock time.
    pub seconds: f64,
    /// The first seed.
    pub seed: u64,
    /// The counters, summed over all cases.
    pub counters: Counters,
    /// The first few failing seeds, each with its failure message.
    pub failures: Vec<(u64, TestFailure)>,
}

impl RunResult {
    /// Returns the `key=value` pairs of the result line, in order.
    pub fn fields(&self) -> Vec<(String, String)> {
        let mut fields: Vec<(String, String)> = [
            ("row", self.suite.to_string()),
            ("name", self.name.clone()),
            ("n", self.counters.units_checked.to_string()),
            ("unit", self.unit.clone()),
            ("bad", self.failed_cases.to_string()),
            ("fired", self.counters.fault_count().to_string()),
            ("cases", self.cases.to_string()),
            ("secs", format!("{:.1}", self.seconds)),
            ("seed", self.seed.to_string()),
        ]
        .map(|(key, value)| (key.to_owned(), value))
        .into();
        if self.is_complete {
            fields.push(("complete".to_owned(), "yes".to_owned()));
        }
        let to_key = |text: &str| text.replace([' ', '='], "_");
        let faults = self
            .counters
            .faults
            .iter()
            .map(|(kind, count)| (format!("fired_{}", to_key(kind)), count));
        let named_counters =
            self.counters.by_name.iter().map(|(name, count)| (to_key(name), count));
        fields.extend(faults.chain(named_counters).map(|(key, count)| (key, count.to_string())));
        fields
    }

    /// Formats the fields as one JSON object.
    pub fn to_json(&self) -> String {
        let quoted = |text: &str| format!("\"{}\"", text.escape_default());
        let value = |text: &str| match text.parse::<f64>() {
            Ok(_) => text.to_owned(),
            Err(_) => quoted(text),
        };
        let fields: Vec<String> = self
            .fields()
            .iter()
            .map(|(key, text)| format!("{}:{}", quoted(key), value(text)))
            .collect();
        format!("{{{}}}", fields.join(","))
    }
}

impl fmt::Display for RunResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (key, value)) in self.fields().iter().enumerate() {
            let space = if index > 0 { " " } else { "" };
            write!(f, "{space}{key}={value}")?;
        }
        Ok(())
    }
}
