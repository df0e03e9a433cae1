//! The gRPC services of the request path.
//!
//! | module | purpose |
//! | --- | --- |
//! | `convert` | Converts between protobuf messages and the requests of the replication layer. |
//! | `stream` | Reads and writes the messages of streaming calls. |
//! | `kv` | The `Kv` service, for clients. |
//! | `link` | Receives the messages of other nodes. |
//! | `relay` | Forwards calls between nodes that cannot reach each other. |
//! | `grpc_only` | Keeps web pages from calling the services. |

pub mod convert;
mod grpc_only;
mod kv;
mod link;
mod relay;
pub mod stream;

pub use grpc_only::grpc_only;
#[cfg(feature = "fuzz")]
pub use kv::fuzz;
pub use kv::{KvService, PIPE_PATH};
pub use link::{LinkGuard, link_route};
pub use relay::with_relay;
