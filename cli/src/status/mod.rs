//! Interprets the status of a cluster, for `treering status` and the web console.

pub(crate) mod archive;
pub mod availability;
pub mod diagnosis;
pub mod health;
pub mod hot_spots;
pub(crate) mod render;
pub(crate) mod retention;
pub mod size;
pub mod tablets;
