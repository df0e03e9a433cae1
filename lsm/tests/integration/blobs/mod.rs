//! Tests blob files. The stress suites cover them under crashes, I/O errors and random operations.

mod corruption;
pub(crate) mod dictionaries;
mod dictionary_reads;
pub(crate) mod documents;
mod flush_ahead;
mod garbage;
mod incompressible;
mod reads;
