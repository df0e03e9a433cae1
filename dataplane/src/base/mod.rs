//! The lowest layer: protobuf types, the clock, errors and small utilities.

pub mod clock;
pub(crate) mod deferred_wake;
pub mod directory;
pub mod error;
pub mod planted;
pub mod poll;
pub mod semaphore;
pub mod spare_blocks;
pub mod stall;
pub mod supervisor;
pub mod task;
pub mod thread_safe;
pub mod toml_file;
pub mod wire;
