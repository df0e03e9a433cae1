//! The services that only the peer port serves.

mod calls;
mod link;
mod recovery;
mod relay;

pub use calls::PeerService;
pub(crate) use recovery::RecoveryService;
pub(crate) use relay::Relay;
