//! The file in which `treering changes` keeps its cursor, as one line of hexadecimal digits.

use crate::base::exit::{CommandError, Result};
use crate::options::encoding::from_hex;
use bytes::Bytes;
use std::fs::File;
use std::io::{ErrorKind, Write};
use std::path::Path;

/// This exceeds the cursor of a keyspace with the most tablets.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Returns the stored cursor, which is empty if the file does not exist or is empty.
pub(super) fn load(path: &Path) -> Result<Bytes> {
    let metadata = match path.symlink_metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Bytes::new()),
        result => result.map_err(CommandError::file(path))?,
    };
    let refuse = || {
        let detail = "is not a regular file with a cursor; name a new file, or one that this \
            command has written";
        CommandError::setting(path.display().to_string(), detail)
    };
    if !metadata.is_file() || metadata.len() > FILE_BYTES_MAX {
        return Err(refuse());
    }
    let bytes = std::fs::read(path).map_err(CommandError::file(path))?;
    from_hex(&String::from_utf8_lossy(&bytes)).map_err(|_| refuse())
}

/// Replaces the file atomically. After a power failure, it may have an earlier cursor.
pub(super) fn store(path: &Path, cursor: &[u8]) -> Result<()> {
    let mut partial = path.to_owned();
    partial.as_mut_os_string().push(".partial");
    // Only a killed command leaves this file. If it cannot be removed, creating it fails.
    let _ = std::fs::remove_file(&partial);
    let written = File::create_new(&partial).and_then(|mut file| {
        file.write_all((hex::encode(cursor) + "\n").as_bytes())?;
        file.sync_data()?;
        std::fs::rename(&partial, path)
    });
    written.map_err(CommandError::file(path))
}
