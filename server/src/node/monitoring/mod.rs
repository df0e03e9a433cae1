//! Reports the state of the node and the cluster to operators.
//!
//! | module | purpose |
//! | --- | --- |
//! | `metrics` | Exports Prometheus metrics. |
//! | `events` | Logs the cluster and health changes that concern an operator. |
//! | `health` | Classifies storage faults and Raft faults. |
//! | `tables` | Selects the DynamoDB tables to report by name. |

pub mod events;
pub(crate) mod health;
pub mod metrics;
pub(crate) mod tables;
