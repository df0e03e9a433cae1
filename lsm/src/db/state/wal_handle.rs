//! The handle to the WAL, which a deferred recovery can replace once.

use crate::file::wal::Wal;
use std::ops::Deref;
use std::sync::OnceLock;

/// The WAL of an open database. While recovery is deferred, this is the resumed WAL of the
/// previous run, or an unused in-memory placeholder.
#[derive(Debug)]
pub(crate) struct WalHandle {
    initial: Wal,
    pub(crate) recovered: OnceLock<Wal>,
}

impl WalHandle {
    pub(crate) fn new(initial: Wal) -> WalHandle {
        WalHandle { initial, recovered: OnceLock::new() }
    }
}

impl Deref for WalHandle {
    type Target = Wal;

    #[inline]
    fn deref(&self) -> &Wal {
        self.recovered.get().unwrap_or(&self.initial)
    }
}
