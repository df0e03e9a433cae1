//! Load balancing, and the aftermath of tablet migrations.
//!
//! | module | purpose |
//! | --- | --- |
//! | `load_sampler` | Measures the node's load. |
//! | `balancer` | Swaps replicas between busy and quiet nodes. |
//! | `rebalance_progress` | Estimates the remaining time of rebalancing. |
//! | `space_reclaimer` | Frees the disk space of tablets that have moved away. |

pub(crate) mod balancer;
mod load_sampler;
pub mod rebalance_progress;
mod space_reclaimer;
