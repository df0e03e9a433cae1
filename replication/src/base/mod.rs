//! Floor 0: names for things, and what can go wrong.

pub(crate) mod budget;
pub(crate) mod chunk;
pub mod coding;
pub mod error;
pub mod id_map;
pub mod ids;
pub mod planted;
pub mod time;
pub mod token;
