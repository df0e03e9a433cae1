//! The autoscaler's decisions: how many nodes the load requires, and the steps that get there.
//!
//! [`Policy`] turns load samples into a wanted node count. [`Controller`] runs on the metadata
//! leader, and turns that count into [`Action`]s. Neither does I/O or reads a clock, so tests run
//! the same code as the server.
//!
//! Each step is stored in the replicated [`Record`] before it has any effect, and every action is
//! idempotent. A new leader therefore resumes a step from the record alone.
//!
//! ```text
//! grow     Provision ──> Rebalance      all new nodes get their weight in one change
//!              └───────> Release        a node did not join, or the autoscaler was turned off
//!
//! shrink   Drain ──────> Release        each node is removed, and then its machine
//!            └─────────> Rebalance      the drain was cancelled
//! ```

mod config;
mod controller;
mod policy;
mod record;
mod replacements;
mod shrink;
mod steps;
mod view;

pub use config::{Config, ConfigChange, Mode};
pub use controller::{Action, Controller, Time};
pub use policy::{Decision, Policy, Rule, Verdict};
pub use record::{Event, HISTORY_LENGTH_MAX, Member, Phase, Record, Step, Update};
pub use view::{Inventory, Machine, NodeView, View};

/// Formats a fraction as a percentage.
fn percent(fraction: f64) -> String {
    format!("{:.0}%", 100.0 * fraction)
}

/// Formats a count with its noun, such as "3 nodes".
fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
