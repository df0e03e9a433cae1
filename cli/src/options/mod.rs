//! The flags that several commands share.

pub(crate) mod encoding;
pub mod factor;
pub(crate) mod level;
pub(crate) mod segment;
pub mod storage;
