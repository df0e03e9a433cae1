//! Backups of one node.
//!
//! | module | purpose |
//! | --- | --- |
//! | `checkpoint` | Creates checkpoints, and prevents unsafe restores from them. |
//! | `streamer` | Streams a checkpoint to `treering backup`. |

pub mod checkpoint;
pub mod streamer;
