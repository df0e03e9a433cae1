//! Floor 1: messages, clocks, errors.

pub mod clock;
pub mod error;
pub mod text;
pub mod wire;
