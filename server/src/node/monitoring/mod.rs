//! Reports the state of the node and the cluster to operators.
//!
//! | module | purpose |
//! | --- | --- |
//! | `metrics` | Exports Prometheus metrics. |
//! | `events` | Logs the cluster and health changes that concern an operator. |
//! | `health` | Classifies storage faults, Raft faults and clock skew. |
//! | `diagnosis` | Derives problems and remedies from a cluster status. |
//! | `hot_spots` | Finds the hot keys and tablets in a cluster status. |

pub(crate) mod diagnosis;
pub mod events;
pub(crate) mod health;
pub(crate) mod hot_spots;
pub mod metrics;
