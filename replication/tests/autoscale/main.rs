//! Tests the autoscaler's policy and steps against a model of a cluster and a provisioner.

#![allow(clippy::unwrap_used, reason = "these are tests")]

mod day;
mod model;
mod policy;
mod steps;
