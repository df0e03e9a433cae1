//! A range of times.

use crate::base::time::format_time;
use serde::{Deserialize, Serialize};
use std::fmt::{self, Display};

/// A range of restorable times, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Window {
    /// The earliest time.
    pub first_ms: u64,
    /// The latest time.
    pub last_ms: u64,
}

impl Window {
    /// Returns the parts that are in none of the `periods`, which must be in order.
    pub(crate) fn without(mut self, periods: &[Window]) -> Vec<Window> {
        let mut parts = Vec::new();
        for period in periods.iter().filter(|it| it.first_ms <= self.last_ms) {
            if self.first_ms < period.first_ms {
                parts.push(Window { last_ms: period.first_ms - 1, ..self });
            }
            self.first_ms = self.first_ms.max(period.last_ms.saturating_add(1));
        }
        parts.extend((self.first_ms <= self.last_ms).then_some(self));
        parts
    }
}

impl Display for Window {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} to {}", format_time(self.first_ms), format_time(self.last_ms))
    }
}
