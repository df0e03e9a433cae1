//! The interface to a node, and the state in the metadata log.

pub(crate) mod access;
mod host;
mod record;
mod settings;

pub use host::{Bounds, ChangePage, Digests, Hold, Host, Replicas, ScanPage};
pub use record::{Record, Report, VERSIONING_WARNING};
pub use settings::Settings;
