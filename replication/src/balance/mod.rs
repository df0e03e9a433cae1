//! Balancing by load. [`place`](crate::placement::place) gives each node a number of replicas in
//! proportion to its weight. This module corrects for tablets that differ in traffic or size.
//!
//! | part | job |
//! | --- | --- |
//! | [`Traffic`], [`Rates`] | measure the requests that a node serves as a replica |
//! | [`Schedule`] | decides from the gossiped node loads when the tablets are worth examining |
//! | [`plan`] | chooses the replica swaps that even out requests and data |
//! | [`SpacePolicy`] | limits the replicas of nodes whose disks would fill |
//! | [`SplitPolicy`] | decides when a keyspace needs more tablets |
//! | [`MoveLimit`] | limits the rate at which a node copies tablets |
//!
//! `docs/operating/balancing.md` describes the behaviour and its thresholds.

mod plan;
mod rates;
mod schedule;
mod space;
mod split;
mod spread;
mod throttle;
mod traffic;

pub use plan::{Correction, NodeReport, Plan, TabletReport, plan};
pub use rates::{HotKey, Rates, TabletRate};
pub use schedule::{Schedule, looks_unbalanced};
pub use space::{SpacePlan, SpacePolicy};
pub use split::{Split, SplitLoad, SplitPolicy, initial_count};
pub use spread::Resource;
pub use throttle::MoveLimit;
pub use traffic::{KEY_PREFIX_BYTES, KeyspaceTraffic, Traffic};

pub(crate) use throttle::MoveThrottle;
