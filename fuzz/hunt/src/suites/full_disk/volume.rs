//! The simulated volume: its capacity, its crashes, and another program that takes its space.

use super::Stop;
use super::config::Config;
use crate::runner::{Counters, Random, TestFailure};
use crate::workload::{CrashKind, DIRECTORY};
use std::io;
use std::path::Path;
use treering_lsm::file::manifest::RESERVED_BYTES;
use treering_lsm::io::sim::{LossModel, SimDisk};
use treering_lsm::io::{Disk, OpenMode};

/// The file of the other program.
const OTHER_FILE: &str = "/other";
/// A volume with a quota is this many times larger than the quota.
const QUOTA_VOLUME_FACTOR: u64 = 4;
/// The most space that the manifests of a database reserve.
const RESERVED_BYTES_MAX: u64 = 4 * RESERVED_BYTES;
/// A call of the database counts as endless after this many I/O calls.
const CALL_IO_COUNT_MAX: u64 = 500_000;

pub(super) struct Volume {
    pub(super) disk: SimDisk,
    size_bytes: u64,
    quota_bytes: Option<u64>,
    block_bytes: u64,
    is_shared: bool,
    excused_fault_count: u64,
    /// The index of the I/O call at which the next crash is scheduled.
    crash_index: u64,
    /// True if the power cut that the disk awaits ends an endless call, and is not a crash.
    is_cut_a_deadline: bool,
    /// True while the other program may hold a part of the reserve.
    is_reserve_taken: bool,
}

impl Volume {
    /// Limits the free space of `disk`. The files that it already has do not count.
    pub(super) fn new(disk: SimDisk, config: &Config) -> io::Result<Volume> {
        let quota_bytes = config.is_quota.then_some(config.capacity_bytes);
        let size_bytes =
            quota_bytes.map_or(config.capacity_bytes, |bytes| QUOTA_VOLUME_FACTOR * bytes);
        disk.open(Path::new(OTHER_FILE), OpenMode::CREATE)?;
        disk.sync_directory(Path::new("/"))?;
        disk.set_block_bytes(config.block_bytes);
        disk.set_free_bytes(Some(size_bytes));
        Ok(Volume {
            disk,
            size_bytes,
            quota_bytes,
            block_bytes: config.block_bytes,
            is_shared: config.has_other_program,
            excused_fault_count: 0,
            crash_index: u64::MAX,
            is_cut_a_deadline: false,
            is_reserve_taken: false,
        })
    }

    pub(super) fn is_reserve_taken(&self) -> bool {
        self.is_reserve_taken
    }

    /// Schedules a crash after `io_count` more I/O calls, or cancels it.
    pub(super) fn schedule_crash(&mut self, io_count: Option<u64>) {
        self.crash_index = io_count.map_or(u64::MAX, |count| self.disk.io_count() + count);
    }

    /// Prepares a call of the database. If it is endless, a power cut ends it.
    pub(super) fn begin_call(&mut self) -> Result<(), Stop> {
        let deadline_index = self.disk.io_count() + CALL_IO_COUNT_MAX;
        self.disk.cut_power_at(self.crash_index.min(deadline_index));
        if self.disk.power_is_cut() {
            return Err(Stop::Crashed);
        }
        self.is_cut_a_deadline = deadline_index < self.crash_index;
        Ok(())
    }

    /// Checks that the call has ended by itself.
    pub(super) fn end_call(&self) -> Result<(), TestFailure> {
        match self.disk.power_is_cut() && self.is_cut_a_deadline {
            true => Err(format!("the work has not ended after {CALL_IO_COUNT_MAX} I/O calls")),
            false => Ok(()),
        }
    }

    /// Checks that the files have stayed within the quota since the last check, and that no write
    /// has met a full disk unless another program shares it.
    pub(super) fn check_space(&self, counters: &mut Counters) -> Result<(), TestFailure> {
        if let Some(quota_bytes) = self.quota_bytes {
            let peak_bytes = self.size_bytes.saturating_sub(self.disk.take_free_bytes_min());
            counters.record_max("max_quota_percent", peak_bytes * 100 / quota_bytes);
            if peak_bytes > quota_bytes {
                return Err(format!("the files took {peak_bytes} bytes, more than the quota"));
            }
        }
        match !self.is_shared && self.disk.fault_count() > self.excused_fault_count {
            true => Err(format!("a write met a full disk: {:?}", self.disk.fault_counts())),
            false => Ok(()),
        }
    }

    /// Excludes everything so far from [`Volume::check_space`].
    pub(super) fn excuse_space(&mut self) {
        self.disk.take_free_bytes_min();
        self.excused_fault_count = self.disk.fault_count();
    }

    /// Replaces the disk with one that the crash could leave, and checks its free space.
    pub(super) fn crash(
        &mut self,
        kind: CrashKind,
        random: &mut Random,
    ) -> Result<(), TestFailure> {
        let image = match kind {
            CrashKind::Kill => self.disk.after_kill(),
            CrashKind::PowerCut => {
                self.disk.after_power_cut(random.next_u64(), *random.pick(&LossModel::ALL))
            }
        };
        // The old database must fail its remaining calls, so that it closes without more work.
        std::mem::replace(&mut self.disk, image).cut_power_at(0);
        (self.crash_index, self.excused_fault_count) = (u64::MAX, 0);
        match self.measure().map_err(|error| format!("cannot measure the volume: {error}"))? {
            // Files may also have space reserved beyond their end.
            (used, free)
                if (free..=free + RESERVED_BYTES_MAX)
                    .contains(&self.size_bytes.saturating_sub(used)) =>
            {
                Ok(())
            }
            (used, free) => Err(format!("after a crash, {used} bytes are used and {free} free")),
        }
    }

    /// Returns the size of all files, and the free space.
    fn measure(&self) -> io::Result<(u64, u64)> {
        let directory = Path::new(DIRECTORY);
        let paths = self.disk.list(directory)?.into_iter().map(|name| directory.join(name));
        let sizes = paths.chain([OTHER_FILE.into()]).map(|path| {
            Ok(self.disk.open(&path, OpenMode::READ)?.size()?.next_multiple_of(self.block_bytes))
        });
        Ok((sizes.sum::<io::Result<u64>>()?, self.disk.free_bytes(directory)?))
    }

    /// Lets the other program take space within the limits under which deletes must still work. It
    /// leaves 1/8 of the volume free, and half of the database's reserve, which compactions need.
    pub(super) fn take_headroom(&mut self, reserve_bytes: u64) -> Result<(), Stop> {
        let volume_bytes = self.size_bytes;
        let kept_bytes = (volume_bytes / 8).max(reserve_bytes / 2);
        self.resize_other_file(|bytes, free_bytes| {
            (bytes + free_bytes.saturating_sub(kept_bytes)).min(volume_bytes / 4).max(bytes)
        })
    }

    /// Lets the other program take all free space except for `kept_bytes`.
    pub(super) fn take_reserve(&mut self, kept_bytes: u64) -> Result<(), Stop> {
        self.is_reserve_taken = true;
        self.resize_other_file(|bytes, free_bytes| bytes + free_bytes.saturating_sub(kept_bytes))
    }

    /// Lets the other program return all of its space.
    pub(super) fn return_space(&mut self) -> Result<(), Stop> {
        self.resize_other_file(|_, _| 0)?;
        self.is_reserve_taken = false;
        Ok(())
    }

    /// `new_size` gets the size of the file and the free space.
    fn resize_other_file(&self, new_size: impl Fn(u64, u64) -> u64) -> Result<(), Stop> {
        let path = Path::new(OTHER_FILE);
        let result =
            self.disk.open(path, OpenMode { write: true, ..OpenMode::READ }).and_then(|file| {
                let bytes = new_size(file.size()?, self.disk.free_bytes(path)?);
                file.set_size(bytes / self.block_bytes * self.block_bytes)?;
                file.sync_data()
            });
        match result {
            Err(_) if self.disk.power_is_cut() => Err(Stop::Crashed),
            // A background thread has taken the space first.
            Err(error) if error.kind() == io::ErrorKind::StorageFull => Ok(()),
            result => Ok(result.map_err(|error| format!("{OTHER_FILE}: {error}"))?),
        }
    }
}
