//! The network layer: incoming and outgoing connections, peer links, TLS and access tokens.

pub mod accept;
pub mod dial;
pub mod hello;
pub(crate) mod link_queue;
pub mod links;
pub mod own_host;
pub mod status;
pub mod tls;
pub mod tokens;
