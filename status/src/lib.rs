//! Interprets the status of a cluster, for the nodes, the web console and the commands of the
//! `treering` program. It does no I/O, and depends on neither the storage engine nor replication.
//!
//! The API of this crate serves only that program. It is unstable, and may change in any release.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`text`], [`duration`], [`size`] | Escape user text; parse and format quantities. |
//! | [`health`] | The gauges and the messages with which a node reports its health. |
//! | [`availability`] | Finds the tablets that lack replicas. |
//! | [`space`] | Judges how much room the disks have left. |
//! | [`diagnosis`] | Derives the problems of a cluster, and their remedies. |
//! | [`hot_spots`], [`tablets`] | Sum the hot keys and tablets; interpret splits. |
//! | [`upgrade`] | Describes an unfinished upgrade. |
//! | [`compat`] | Reads versions from the status of an earlier release. |

#![allow(missing_docs, reason = "many items are public only for treering-server")]

pub mod availability;
pub mod compat;
pub mod diagnosis;
pub mod duration;
pub mod health;
pub mod hot_spots;
pub mod size;
pub mod space;
pub mod tablets;
pub mod text;
pub mod upgrade;
