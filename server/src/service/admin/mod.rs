//! The services for operators.

mod archive;
mod archive_status;
mod authorize;
mod autoscale;
mod changes;
mod cluster;
mod creation;
mod first_tablets;
mod load;
mod load_summary;
mod status;
mod tablets;
mod until_revoked;
mod upgrade;

pub(crate) use archive::ArchiveService;
pub(crate) use autoscale::AutoscaleService;
pub use cluster::AdminService;
pub(crate) use status::keyspace_status;
