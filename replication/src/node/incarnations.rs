//! Picks the number of each incarnation, and syncs it to disk before any write uses it.

use super::io::{INCARNATION_TOKEN, Io};
use crate::base::planted::{Bug, planted};
use crate::membership::HEARTBEAT_US;
use crate::storage::{Change, ColumnFamily, StoreRequest, StoreResult};
use bytes::Bytes;

/// The origin of incarnation numbers, in Unix seconds: the start of 2026. Small numbers keep
/// records short.
const INCARNATION_ORIGIN_S: u64 = 1_767_225_600;
pub(super) const INCARNATION_KEY: &[u8] = b"birth";

#[derive(Debug, Default)]
pub(super) struct Incarnations {
    /// The latest incarnation number.
    number: u64,
    is_starting: bool,
}

impl Incarnations {
    /// Continues after the number in `stored`, the value of [`INCARNATION_KEY`].
    pub(super) fn restore(&mut self, stored: Option<&[u8]>) {
        self.number = stored.and_then(|it| it.try_into().ok()).map_or(0, u64::from_le_bytes);
    }

    /// Picks the next number and starts writing it, unless that is in progress.
    pub(super) fn start_next(&mut self, io: &mut Io) {
        if std::mem::replace(&mut self.is_starting, true) {
            return;
        }
        let seconds = (io.now.wall_ms() / 1000).saturating_sub(INCARNATION_ORIGIN_S);
        self.number = match planted(Bug::IncarnationReused) {
            true => self.number.max(1),
            false => seconds.max(self.number + 1),
        };
        self.write(io);
    }

    pub(super) fn write(&self, io: &mut Io) {
        let number = Bytes::copy_from_slice(&self.number.to_le_bytes());
        let changes = vec![
            Change::Put(ColumnFamily::System, INCARNATION_KEY.into(), number),
            Change::AllowReserve,
        ];
        io.request_store(INCARNATION_TOKEN, StoreRequest::write(changes, true));
    }

    /// Returns the number of the incarnation that may begin now, or schedules a retry of the write.
    pub(super) fn on_stored(&mut self, io: &mut Io, result: &StoreResult) -> Option<u64> {
        if result.is_err() {
            io.wake_after(HEARTBEAT_US, INCARNATION_TOKEN);
            return None;
        }
        self.is_starting = false;
        Some(self.number)
    }
}
