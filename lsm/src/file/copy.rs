//! Copies a file and syncs the copy.

use crate::base::error::{Error, Result};
use crate::file::table_writer::output::Output;
use crate::io::{AlignedBuffer, Disk, OpenMode, read_full};
use std::path::Path;
use std::sync::Arc;

/// Size of each read.
const CHUNK_BYTES: usize = 1 << 20;

/// Copies `from` to `to`, which must not exist, using direct I/O. Calls `check_cancelled` before
/// each chunk and stops if it returns an error.
///
/// The contents are durable on success, but the name is not until the caller syncs the directory.
/// After an error the caller must remove the partial copy.
///
/// # Errors
/// [`Error::Io`], [`Error::NoSpace`], or the error from `check_cancelled`.
pub fn copy(
    disk: &Arc<dyn Disk>,
    from: &Path,
    to: &Path,
    mut check_cancelled: impl FnMut() -> Result<()>,
) -> Result<()> {
    let source =
        disk.open(from, OpenMode::READ_DIRECT).map_err(|error| Error::io("open", from, error))?;
    let mut target = Output::create(disk, to, true)?;
    let mut buffer = AlignedBuffer::zeroed(CHUNK_BYTES);
    let mut offset = 0;
    loop {
        check_cancelled()?;
        let bytes_read = read_full(&*source, offset, &mut buffer)
            .map_err(|error| Error::io("read", from, error))?;
        target.append(&buffer[..bytes_read])?;
        offset += bytes_read as u64;
        if bytes_read < CHUNK_BYTES {
            return target.finish();
        }
    }
}
