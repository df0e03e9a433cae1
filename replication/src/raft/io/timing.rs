//! The engine's tick.

/// The interval at which groups with work in progress are visited.
pub(crate) const TICK_US: u64 = 100_000;
