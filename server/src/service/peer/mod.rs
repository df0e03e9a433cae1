//! The services that only the peer port serves.

mod calls;
mod link;
mod recovery;

pub use calls::PeerService;
pub(crate) use recovery::RecoveryService;
