//! Tests the autoscaler's policy and steps against a model of a cluster and a provisioner.

mod day;
mod growth;
mod model;
mod policy;
mod steps;
