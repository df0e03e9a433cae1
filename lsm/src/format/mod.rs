//! Encoders and decoders for the on-disk formats, which `docs/internals/format.md` specifies. This
//! module performs no I/O.

pub mod batch;
pub mod blob;
pub mod block;
pub mod change;
pub mod compression;
pub mod edit;
pub mod filter;
pub mod footer;
pub mod index;
pub mod key_sample;
pub mod log;
pub mod properties;
pub mod table_info;
pub mod tail_summary;
