//! Tests blob files, and the return of disk space by an idle database. The stress suites cover
//! blob files under crashes, I/O errors and random operations.

mod corruption;
mod fixture;
mod flush_ahead;
mod garbage;
mod idle_space;
mod reads;
