//! Converts between protobuf messages and the requests and responses of the replication layer.

pub(super) mod request;
pub(super) mod response;
