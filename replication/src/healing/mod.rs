//! Decides when the replicas of a dead node are rebuilt, and when the node takes its share back.
//!
//! Every node records the [`Outages`] that it observes, and can derive a [`Plan`] from them. Only
//! the metadata leader commits its plan, as a [`HealingCommand`](crate::cluster::HealingCommand).
//! Nothing here does I/O or reads a clock, so the simulator runs the same code as the server.
//!
//! ```text
//!  up ──> down ──(delay, and no obstacle)──> excluded ──(up for 10 s)──> readmitted
//! ```

mod outages;
mod plan;
#[cfg(test)]
mod tests;

pub use outages::Outages;
pub(crate) use outages::SETTLING_TIME;
pub use plan::Plan;
