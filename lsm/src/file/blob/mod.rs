//! Writes, reads and verifies blob files. See [`format::blob`](crate::format::blob).

mod read_ahead;
mod reader;
mod verify;
mod writer;

pub(crate) use read_ahead::BlobReadAhead;
pub use reader::BlobReader;
pub(crate) use reader::{BlobRead, pin_value};
pub use verify::{BlobCheck, verify};
pub use writer::BlobWriter;
