//! The services that only the peer port serves.

mod calls;
mod recovery;

pub use calls::PeerService;
pub(crate) use recovery::RecoveryService;
