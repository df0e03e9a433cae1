//! A node's gRPC services: `Kv` for clients, `Admin` for operators and `Peer` for other nodes.

mod admin;
mod answer;
mod calls;
mod framing;
mod get_bytes;
mod kv;
mod link;
mod operation;
mod outbox;
mod peer;
mod pipe;
mod question;
mod scan;

pub use admin::AdminService;
pub use kv::KvService;
pub use peer::PeerService;
pub use pipe::PIPE_PATH;
