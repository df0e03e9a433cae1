//! Basic types and utilities that the rest of the crate uses: ids, tokens, timestamps, errors and
//! encoding.

pub(crate) mod arena;
pub(crate) mod budget;
pub(crate) mod bulk_buffer;
pub mod coding;
pub mod error;
#[doc(hidden)]
pub mod id_map;
#[doc(hidden)]
pub mod id_table;
pub mod ids;
pub(crate) mod into_map;
pub mod planted;
#[doc(hidden)]
pub mod slice_writer;
pub mod time;
pub mod token;
