//! The CPU and disk space that the node has and uses.
//!
//! | module | purpose |
//! | --- | --- |
//! | `cpu` | Measures CPU time and the available cores. |
//! | `disk_usage` | Measures the size of the database's files. |
//! | `substitute_space` | Limits the records that the node holds for other nodes. |

pub(crate) mod cpu;
pub(crate) mod disk_usage;
pub(crate) mod fullness;
pub(crate) mod substitute_space;
