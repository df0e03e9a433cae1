//! A node's gRPC services: `Kv` for clients, `Admin`, `Autoscale` and `Recovery` for operators, and
//! `Peer` for other nodes.

mod admin;
mod authorize;
mod autoscale;
mod batch;
mod calls;
mod delete_range;
mod framing;
mod get_codec;
mod kv;
mod link;
mod operation;
mod outbox;
mod peer;
mod pipe;
mod recovery;
mod request;
mod response;
mod scan;
mod scan_page;
mod streaming;
mod transaction;
mod watch;
mod write_group;

pub use admin::AdminService;
pub(crate) use admin::STATUS_TIMEOUT;
pub(crate) use autoscale::AutoscaleService;
pub use kv::KvService;
pub use peer::PeerService;
pub use pipe::PIPE_PATH;
pub(crate) use recovery::RecoveryService;
