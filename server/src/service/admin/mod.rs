//! The services for operators.

mod authorize;
mod autoscale;
mod cluster;
mod load;
mod until_revoked;

pub(crate) use autoscale::AutoscaleService;
pub use cluster::AdminService;
pub(crate) use cluster::STATUS_TIMEOUT;
