//! Load balancing, and the aftermath of tablet migrations.
//!
//! | module | purpose |
//! | --- | --- |
//! | `load_sampler` | Measures the node's load. |
//! | `balancer` | Swaps replicas between busy and quiet nodes. |
//! | `splitter` | Splits the tablets of keyspaces that have too few. |
//! | `space_keeper` | Moves replicas off disks that they would fill. |
//! | `reports` | Collects the loads of the nodes and the tablets for those 3. |
//! | `decisions` | Commits splits and limits. |
//! | `tablet_sizes` | Measures the sizes of the node's replicas. |
//! | `pacing` | Spaces the samples and the size measurements by their cost. |
//! | `rebalance_progress` | Estimates the remaining time of rebalancing. |
//! | `space_reclaimer` | Frees the disk space of tablets that have moved away. |

pub(crate) mod balancer;
mod decisions;
mod load_sampler;
mod pacing;
pub mod rebalance_progress;
mod reports;
mod space_keeper;
mod space_reclaimer;
mod splitter;
mod tablet_sizes;
