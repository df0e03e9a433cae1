//! Interprets the status of a cluster, for `treering status` and the web console. Unstable.

pub(crate) mod archive;
pub(crate) mod availability;
pub mod diagnosis;
pub(crate) mod health;
pub(crate) mod hot_spots;
pub(crate) mod render;
pub(crate) mod retention;
pub(crate) mod size;
pub(crate) mod tablets;
