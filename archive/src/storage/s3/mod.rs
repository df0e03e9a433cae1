//! A target in Amazon S3 or on a compatible server. `object_store` encodes the requests.
//! This module adds the checksums, the timeouts, the retries and the error messages.

mod bucket;
mod client;
mod config;
mod download;
mod failure;
mod signer;
mod transport;
mod upload;

pub use bucket::Bucket;
pub(super) use config::Config;
pub use download::ObjectReader;
pub use upload::ObjectWriter;
