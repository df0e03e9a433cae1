//! Tests blob files. The stress suites cover them under crashes, I/O errors and random operations.

mod corruption;
mod flush_ahead;
mod garbage;
mod reads;
