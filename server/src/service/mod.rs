//! A node's gRPC services, apart from those of the data plane.
//!
//! | module | purpose |
//! | --- | --- |
//! | `admin` | The `Admin`, `Archive` and `Autoscale` services, for operators. |
//! | `peer` | The `Peer` and `Recovery` services, on the peer port. |

mod admin;
mod peer;

pub use admin::AdminService;
pub(crate) use admin::{ArchiveService, AutoscaleService, keyspace_status};
pub use peer::PeerService;
pub(crate) use peer::RecoveryService;
#[cfg(feature = "fuzz")]
pub use treering_dataplane::service::fuzz;
pub use treering_dataplane::service::{KvService, PIPE_PATH};
