//! Treats the unreadable sectors of the manifest, `CURRENT` and the WAL as zeros, so that a check
//! or a repair continues after them as it does after any other corruption. The readers of tables
//! and blob files handle read errors themselves.

use crate::database::file_name;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use treering_lsm::Error;
use treering_lsm::file::damaged::{ReadInterceptor, read_sectors};
use treering_lsm::file::name::{self, FileKind};
use treering_lsm::io::{Disk, File};

/// The first read error of each such file, by name.
#[derive(Clone, Debug, Default)]
pub(crate) struct UnreadableFiles(Arc<Mutex<BTreeMap<String, Error>>>);

impl UnreadableFiles {
    /// Returns a disk that records its read errors here.
    pub(crate) fn record(&self, disk: Arc<dyn Disk>) -> Arc<dyn Disk> {
        let files = self.clone();
        ReadInterceptor::wrap(disk, move |file, offset, buffer| {
            file.read_at(offset, buffer).or_else(|error| files.reread(file, offset, buffer, error))
        })
    }

    fn reread(
        &self,
        file: &dyn File,
        offset: u64,
        buffer: &mut [u8],
        error: io::Error,
    ) -> io::Result<usize> {
        use FileKind::{Current, Manifest, Mirror, Ring, Wal};
        let name = file_name(file.path());
        if !matches!(name::parse(&name), Some(Current | Manifest(_) | Mirror(_) | Ring | Wal(_))) {
            return Err(error);
        }
        self.lock().entry(name).or_insert(Error::io("read", file.path(), error));
        let end = file.size()?.clamp(offset, offset + buffer.len() as u64);
        let bytes = read_sectors(file, offset..end);
        buffer[..bytes.len()].copy_from_slice(&bytes);
        Ok(bytes.len())
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.lock().contains_key(name)
    }

    pub(crate) fn errors(&self) -> Vec<Error> {
        self.lock().values().cloned().collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Error>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
