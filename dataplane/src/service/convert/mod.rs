//! Converts between protobuf messages and the requests and responses of the replication layer.

pub(crate) mod request;
pub mod response;
