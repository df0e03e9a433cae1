//! Writes, reads and verifies blob files. See [`format::blob`](crate::format::blob).

mod corrupt_values;
mod dictionary_set;
mod encoder;
mod parity;
mod read_ahead;
mod reader;
mod sample_schedule;
mod verify;
mod writer;

pub(crate) use encoder::may_use_dictionary;
pub(crate) use read_ahead::BlobReadAhead;
pub use reader::BlobReader;
pub(crate) use reader::{BlobRead, pin_value};
pub use verify::{BlobCheck, verify};
pub use writer::BlobWriter;
