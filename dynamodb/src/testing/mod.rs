//! Runs the API in memory, for tests and fuzz targets.
//!
//! | part | job |
//! | --- | --- |
//! | `storage` | a model of one Raft keyspace |
//! | `host` | a node with such keyspaces |
//! | `fixture` | calls operations while maintenance runs |
//! | `requests` | builds common parameters |
//! | `ranges` | compares queries and scans with a model |
//! | `multi_attribute` | global indexes with multi-attribute keys |
//! | `format`, `limits` | the stored format, and the largest items |
//! | `restore` | point-in-time recovery |
//! | `splits` | streams and indexes while tablets split |
//! | `simulation` | several gateways under faults |

#[cfg(test)]
mod fixture;
#[cfg(test)]
mod format;
mod host;
#[cfg(test)]
mod limits;
#[cfg(test)]
mod multi_attribute;
#[cfg(test)]
mod ranges;
#[cfg(test)]
pub(crate) mod requests;
#[cfg(test)]
mod restore;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod splits;
mod storage;

#[cfg(test)]
pub(crate) use fixture::Fixture;
pub(crate) use host::{MemoryHost, caller};
