//! The services for operators.

mod authorize;
mod autoscale;
mod changes;
mod cluster;
mod load;
mod status;
mod until_revoked;

pub(crate) use autoscale::AutoscaleService;
pub use cluster::AdminService;
pub(crate) use status::STATUS_TIMEOUT;
