//! The workloads of the Raft keyspace, and their checks.
//!
//! Every operation is a transaction on one partition, so a partition is the unit that is checked.

mod check;
mod clients;
mod history;
mod wire;
mod workload;

pub(crate) use clients::Clients;
