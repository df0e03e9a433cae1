//! Reports the state of the node and the cluster to operators.
//!
//! | module | purpose |
//! | --- | --- |
//! | `metrics` | Exports Prometheus metrics. |
//! | `events` | Logs the cluster and health changes that concern an operator. |
//! | `health` | Classifies storage faults and Raft faults. |
//! | `outage` | Counts the tablets that an outage affects. |

pub mod events;
pub(crate) mod health;
pub mod metrics;
pub(crate) mod outage;
