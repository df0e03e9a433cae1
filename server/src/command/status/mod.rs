//! Renders the status of a cluster for the terminal, as text and as JSON.

pub(super) mod archive;
pub(super) mod render;
pub(super) mod retention;
pub(super) mod tablets;
