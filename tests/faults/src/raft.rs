//! The workloads of the Raft keyspace, and their checks.
//!
//! Every operation is a transaction on one *key set*, which is the unit that is checked. A key set
//! is one partition, or several with one key each.

mod check;
mod clients;
mod consumer;
mod history;
mod locks;
mod replica;
mod wire;
mod workload;

pub(crate) use clients::Clients;
