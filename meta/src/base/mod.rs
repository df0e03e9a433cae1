//! Errors, the encoding of metadata, and the observations of a node.

pub(crate) mod codec;
pub(crate) mod error;
pub(crate) mod observations;
