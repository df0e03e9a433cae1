//! The progress bar for a run. It is hidden when standard error is not a terminal.

use indicatif::{ProgressBar, ProgressStyle};
use std::time::Duration;
use treering_hunt::runner::{Budget, ProgressObserver, Suite};

pub(crate) struct Progress {
    bar: ProgressBar,
    unit: &'static str,
    /// True if the bar measures seconds, false if it measures checked units.
    measures_time: bool,
}

impl Progress {
    pub(crate) fn new(suite: &Suite, budget: &Budget, quiet: bool) -> Progress {
        let length = budget.time.map(|time| time.as_secs()).or(budget.units);
        let bar = if quiet { ProgressBar::hidden() } else { ProgressBar::no_length() };
        if let Some(length) = length {
            bar.set_length(length);
        }
        let template = "{prefix} {wide_bar} {percent:>3}% {msg}";
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style);
        }
        bar.set_prefix(format!("suite {} {}", suite.number, suite.name));
        Progress { bar, unit: suite.unit, measures_time: budget.time.is_some() }
    }

    pub(crate) fn finish(&self) {
        self.bar.finish_and_clear();
    }
}

impl ProgressObserver for Progress {
    fn progress(&self, units_checked: u64, failed_cases: u64, elapsed: Duration) {
        self.bar.set_position(if self.measures_time { elapsed.as_secs() } else { units_checked });
        self.bar.set_message(format!(
            "{units_checked} {}, {failed_cases} failed, {} s",
            self.unit,
            elapsed.as_secs()
        ));
    }
}
