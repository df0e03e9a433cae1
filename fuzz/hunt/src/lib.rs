//! The library behind `hunt`, the stress test runner. Each suite states a guarantee of the storage
//! engine or the cluster, and tries to violate it. See `docs/internals/testing.md`.
//!
//! The modules, from the bottom layer up:
//!
//! - `runner`: runs cases within a budget, and stores regression seeds.
//! - `workload`: test databases, workloads, fault injection, and models of the expected contents.
//! - `suites`: one module per suite.
//! - `results` and `report`: the recorded results, and the page generated from them.

pub mod report;
pub mod results;
pub mod runner;
pub mod suites;
pub mod workload;
