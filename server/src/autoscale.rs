//! The autoscaler: adds and removes nodes as the load changes.

pub(crate) mod provisioner;
