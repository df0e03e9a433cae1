//! Floor 1: messages, clocks, errors.

pub mod clock;
pub(crate) mod directory;
pub mod error;
pub mod text;
pub(crate) mod toml_file;
pub mod wire;
