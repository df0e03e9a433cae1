//! The former names of renamed methods, kept so that existing programs still compile. They are
//! hidden from the documentation, and each forwards to its replacement.

use crate::db::{HealthReport, Keyspace, LevelInfo, LevelSummary, WriteThrottle};

#[doc(hidden)]
impl HealthReport {
    pub fn takes_writes(&self) -> bool {
        self.accepts_writes()
    }
}

#[doc(hidden)]
impl Keyspace {
    pub fn shape(&self) -> LevelSummary {
        self.level_summary()
    }
}

#[doc(hidden)]
impl LevelInfo {
    pub fn tombstone_share(&self) -> f64 {
        self.tombstone_ratio()
    }
}

#[doc(hidden)]
impl WriteThrottle {
    pub fn at(nanos_per_byte: f64) -> WriteThrottle {
        Self::from_delay(nanos_per_byte)
    }
}
