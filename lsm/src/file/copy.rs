//! Reads and copies whole files in chunks.

#[cfg(doc)]
use crate::base::error::Error;
use crate::base::error::{IoContext, Result};
use crate::file::table_writer::output::Output;
use crate::io::{AlignedBuffer, Disk, File, OpenMode, read_at};
use std::path::Path;
use std::sync::Arc;

/// Size of each read.
const CHUNK_BYTES: usize = 1 << 20;

/// Copies `from` to `to`, which must not exist, using direct I/O. Calls `check_cancelled` for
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
    copy_between((disk, from), (disk, to), |_| check_cancelled())
}

/// Like [`copy`], but each path has its own disk, and `inspect` receives the contents.
///
/// # Errors
/// [`Error::Io`], [`Error::NoSpace`], or the error from `inspect`.
pub(crate) fn copy_between(
    (source_disk, from): (&Arc<dyn Disk>, &Path),
    (target_disk, to): (&Arc<dyn Disk>, &Path),
    mut inspect: impl FnMut(&[u8]) -> Result<()>,
) -> Result<()> {
    let source = source_disk.open(from, OpenMode::READ_DIRECT).context("open", from)?;
    let mut target = Output::create(target_disk, to, true)?;
    for_each_chunk(&*source, |chunk| inspect(chunk).and_then(|()| target.append(chunk)))?;
    target.finish()
}

/// Passes the contents of `path` to `visit`, reading them with direct I/O.
///
/// # Errors
/// [`Error::Io`], or the error from `visit`.
pub(crate) fn read_chunks(
    disk: &Arc<dyn Disk>,
    path: &Path,
    visit: impl FnMut(&[u8]) -> Result<()>,
) -> Result<()> {
    for_each_chunk(&*disk.open(path, OpenMode::READ_DIRECT).context("open", path)?, visit)
}

fn for_each_chunk(file: &dyn File, mut visit: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
    let mut buffer = AlignedBuffer::zeroed(CHUNK_BYTES);
    let mut offset = 0;
    loop {
        let bytes_read = read_at(file, offset, &mut buffer)?;
        visit(&buffer[..bytes_read])?;
        offset += bytes_read as u64;
        if bytes_read < CHUNK_BYTES {
            return Ok(());
        }
    }
}
