//! One simulated file: its visible contents, its durable contents, and the log of changes between
//! the two.
//!
//! ```text
//!   durable ── change 0 ── change 1 ── ... ──> contents
//! ```
//! A shared mapping, if there is one, overlays the first bytes of `contents`.
//!
//! Each change is in one of three states:
//! - Pending: the next sync makes it durable.
//! - Durable: it must survive a power cut. It stays in the log only because an older change is not
//!   durable.
//! - Abandoned: a sync failed while it was pending, and no later sync covers it.

use super::map::MapMemory;
use std::collections::VecDeque;
use std::sync::Arc;
use treering_random::Random;

/// The number of older snapshots of a mapping that are kept for building crash images.
const SNAPSHOT_COUNT_MAX: usize = 2;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum SyncState {
    Pending,
    Durable,
    Abandoned,
}

#[derive(Clone, Debug)]
pub(super) enum Edit {
    /// `grows` is true if the write extended the file when it was issued.
    Write {
        offset: u64,
        bytes: Arc<[u8]>,
        grows: bool,
    },
    SetSize(u64),
}

#[derive(Clone, Debug)]
pub(super) struct Change {
    pub(super) sequence: u64,
    pub(super) edit: Edit,
    pub(super) sync_state: SyncState,
}

/// Whether the data of one change survives a power cut.
#[derive(Clone, Copy, Debug)]
pub(super) enum DataSurvival {
    Lost,
    Kept,
    /// Each sector of `sector` bytes survives with probability `odds` / 8.
    Torn {
        sector: u64,
        odds: u64,
    },
}

/// Whether the file size set by one change survives a power cut.
#[derive(Clone, Copy, Debug)]
pub(super) enum SizeSurvival {
    Lost,
    Kept,
    /// The file grows only up to a random `sector` boundary within the write.
    Torn {
        sector: u64,
    },
}

/// The parts of one change that survive a power cut.
#[derive(Clone, Copy, Debug)]
pub(super) struct Survival {
    pub(super) data: DataSurvival,
    pub(super) size: SizeSurvival,
}

impl Survival {
    pub(super) const KEPT: Survival =
        Survival { data: DataSurvival::Kept, size: SizeSurvival::Kept };
    pub(super) const LOST: Survival =
        Survival { data: DataSurvival::Lost, size: SizeSurvival::Lost };

    pub(super) fn whole(kept: bool) -> Survival {
        if kept { Survival::KEPT } else { Survival::LOST }
    }
}

/// Whether the stores into a mapping survive a power cut.
#[derive(Clone, Copy, Debug)]
pub(super) enum MapSurvival {
    Lost,
    Kept,
    /// Each page of `page` bytes is lost, kept, or reverted to an older snapshot.
    Torn {
        page: usize,
    },
}

#[derive(Clone)]
pub(super) struct Map {
    pub(super) sequence: u64,
    pub(super) memory: Arc<MapMemory>,
    snapshots: Vec<Vec<u8>>,
}

/// File contents that are being rebuilt from the surviving changes.
struct Image {
    /// May be longer than `size` if data survived but its size change did not.
    bytes: Vec<u8>,
    size: u64,
}

impl Image {
    fn apply(&mut self, edit: &Edit, survival: Survival, random: &mut Random) {
        match edit {
            Edit::SetSize(_) if matches!(survival.size, SizeSurvival::Lost) => {}
            Edit::SetSize(size) => self.resize(*size),
            Edit::Write { offset, bytes, .. } => {
                self.apply_data(*offset, bytes, survival.data, random);
                let end = offset + bytes.len() as u64;
                match survival.size {
                    SizeSurvival::Lost => {}
                    SizeSurvival::Kept => self.size = self.size.max(end),
                    SizeSurvival::Torn { sector } => {
                        let first = offset / sector;
                        let last_sector = first + 1 + random.below(end.div_ceil(sector) - first);
                        self.size = self.size.max((last_sector * sector).min(end));
                    }
                }
            }
        }
    }

    /// Applies a durable change. A write that extended the file also made the resulting size
    /// durable, which overrides any earlier unsynced size.
    fn apply_durable(&mut self, edit: &Edit) {
        let mut unused_random = Random::new(0);
        self.apply(edit, Survival::KEPT, &mut unused_random);
        if let Edit::Write { offset, bytes, grows: true } = edit {
            self.resize(offset + bytes.len() as u64);
        }
    }

    fn resize(&mut self, size: u64) {
        self.bytes.truncate(size as usize);
        self.size = size;
    }

    fn apply_data(
        &mut self,
        offset: u64,
        bytes: &[u8],
        survival: DataSurvival,
        random: &mut Random,
    ) {
        match survival {
            DataSurvival::Lost => {}
            DataSurvival::Kept => self.put(offset, bytes),
            DataSurvival::Torn { sector, odds } => {
                let mut position = offset;
                let end = position + bytes.len() as u64;
                while position < end {
                    let sector_end = (position / sector * sector + sector).min(end);
                    if random.below(8) < odds {
                        let range = (position - offset) as usize..(sector_end - offset) as usize;
                        self.put(position, &bytes[range]);
                    }
                    position = sector_end;
                }
            }
        }
    }

    fn put(&mut self, offset: u64, bytes: &[u8]) {
        let (start, end) = (offset as usize, offset as usize + bytes.len());
        if self.bytes.len() < end {
            self.bytes.resize(end, 0);
        }
        self.bytes[start..end].copy_from_slice(bytes);
    }

    fn finish(mut self) -> Vec<u8> {
        self.bytes.resize(self.size as usize, 0);
        self.bytes
    }
}

#[derive(Clone, Default)]
pub(super) struct Inode {
    contents: Arc<Vec<u8>>,
    durable: Arc<Vec<u8>>,
    pub(super) changes: VecDeque<Change>,
    pub(super) map: Option<Map>,
    /// The space that is allocated whatever the size. A truncation or a power cut resets it.
    pub(super) reserved_bytes: u64,
    /// The number of open handles. The inode is kept while there are any.
    pub(super) handle_count: usize,
    /// Set once the file has no name and no open handle, and its space has been released.
    pub(super) freed: bool,
}

impl Inode {
    /// Creates a file whose contents are entirely durable.
    pub(super) fn with_durable_contents(bytes: Vec<u8>) -> Inode {
        let contents = Arc::new(bytes);
        Inode { durable: contents.clone(), contents, ..Inode::default() }
    }

    /// Returns the file as the next process sees it after a crash. The copy shares no mutable state
    /// with `self`.
    pub(super) fn after_kill(&self) -> Inode {
        let map = self.map.as_ref().map(|map| Map {
            memory: Arc::new(MapMemory::new(&map.memory.to_vec())),
            ..map.clone()
        });
        Inode { map, handle_count: 0, ..self.clone() }
    }

    pub(super) fn size(&self) -> u64 {
        self.contents.len() as u64
    }

    /// Returns the number of bytes for which space is allocated.
    pub(super) fn allocated_size(&self) -> u64 {
        self.size().max(self.reserved_bytes)
    }

    /// Copies the visible contents at `offset` into `target`. Returns the number of bytes copied.
    pub(super) fn read(&self, offset: u64, target: &mut [u8]) -> usize {
        let start = offset.min(self.size()) as usize;
        let length = target.len().min(self.contents.len() - start);
        target[..length].copy_from_slice(&self.contents[start..start + length]);
        if let Some(memory) = self.map.as_ref().map(|map| &map.memory) {
            let end = (start + length).min(memory.length());
            if start < end {
                memory.load(start, &mut target[..end - start]);
            }
        }
        length
    }

    pub(super) fn write(
        &mut self,
        sequence: u64,
        offset: u64,
        bytes: &[u8],
        sync_state: SyncState,
    ) {
        if bytes.is_empty() {
            return;
        }
        let (start, end) = (offset as usize, offset as usize + bytes.len());
        let contents = Arc::make_mut(&mut self.contents);
        let grows = contents.len() < end;
        if grows {
            contents.resize(end, 0);
        }
        contents[start..end].copy_from_slice(bytes);
        if let Some(map) = &mut self.map {
            let mapped_bytes = end.min(map.memory.length()).saturating_sub(start);
            if mapped_bytes > 0 {
                map.memory.store(start, &bytes[..mapped_bytes]);
                if sync_state == SyncState::Durable {
                    for snapshot in &mut map.snapshots {
                        snapshot[start..start + mapped_bytes]
                            .copy_from_slice(&bytes[..mapped_bytes]);
                    }
                }
            }
        }
        self.record(Change {
            sequence,
            edit: Edit::Write { offset, bytes: bytes.into(), grows },
            sync_state,
        });
    }

    pub(super) fn set_size(&mut self, sequence: u64, size: u64) {
        if size == self.size() {
            return;
        }
        Arc::make_mut(&mut self.contents).resize(size as usize, 0);
        if let Some(map) = &self.map {
            let retained_bytes = map.memory.length().min(size as usize);
            map.memory.store(retained_bytes, &vec![0; map.memory.length() - retained_bytes]);
        }
        self.record(Change { sequence, edit: Edit::SetSize(size), sync_state: SyncState::Pending });
    }

    /// Makes all pending changes and the contents of the mapping durable.
    pub(super) fn sync(&mut self, sequence: u64) {
        self.settle_pending(SyncState::Durable);
        if let Some(map) = &mut self.map {
            let mut bytes = map.memory.to_vec();
            bytes.truncate(self.contents.len());
            map.snapshots.clear();
            self.changes.push_back(Change {
                sequence,
                edit: Edit::Write { offset: 0, bytes: bytes.into(), grows: false },
                sync_state: SyncState::Durable,
            });
        }
        self.apply_durable_prefix();
    }

    /// Records a failed sync. No later sync covers the changes that are pending now.
    pub(super) fn abandon_pending(&mut self) {
        self.settle_pending(SyncState::Abandoned);
    }

    fn settle_pending(&mut self, sync_state: SyncState) {
        let pending = self.changes.iter_mut().filter(|it| it.sync_state == SyncState::Pending);
        pending.for_each(|change| change.sync_state = sync_state);
    }

    /// Maps the first `length` bytes, which must exist. Returns `None` if a shorter mapping is
    /// still in use.
    pub(super) fn map(&mut self, sequence: u64, length: usize) -> Option<Arc<MapMemory>> {
        assert!(length as u64 <= self.size());
        if let Some(map) = &self.map {
            if map.memory.length() >= length {
                return Some(map.memory.clone());
            }
            if Arc::strong_count(&map.memory) > 1 {
                return None;
            }
            // The stores made through the old, shorter mapping become one pending change.
            let mut bytes = map.memory.to_vec();
            bytes.truncate(self.contents.len());
            self.map = None;
            self.write(sequence, 0, &bytes, SyncState::Pending);
        }
        let memory = Arc::new(MapMemory::new(&self.contents[..length]));
        self.map = Some(Map { sequence, memory: memory.clone(), snapshots: Vec::new() });
        Some(memory)
    }

    /// Takes a snapshot of the mapping, whose pages may appear after a later power cut.
    pub(super) fn snapshot_map(&mut self, random: &mut Random) {
        if let Some(map) = &mut self.map {
            let snapshot = map.memory.to_vec();
            if map.snapshots.len() < SNAPSHOT_COUNT_MAX {
                map.snapshots.push(snapshot);
            } else {
                map.snapshots[random.below(SNAPSHOT_COUNT_MAX as u64) as usize] = snapshot;
            }
        }
    }

    /// Returns the contents after a power cut. `decide` chooses what survives of each change that
    /// is not durable.
    pub(super) fn crash_image(
        &self,
        decide: &mut dyn FnMut(&Change, &mut Random) -> Survival,
        map_survival: MapSurvival,
        random: &mut Random,
    ) -> Vec<u8> {
        let bytes = self.durable.as_ref().clone();
        let mut image = Image { size: bytes.len() as u64, bytes };
        for change in &self.changes {
            match change.sync_state {
                SyncState::Durable => image.apply_durable(&change.edit),
                SyncState::Pending | SyncState::Abandoned => {
                    let survival = decide(change, random);
                    image.apply(&change.edit, survival, random);
                }
            }
        }
        let mut bytes = image.finish();
        if let Some(map) = &self.map {
            map.apply_to_image(&mut bytes, map_survival, random);
        }
        bytes
    }

    /// Flips a bit in both the visible and the durable contents. Returns false if the bit is past
    /// the end of the file.
    pub(super) fn flip_bit(&mut self, bit: u64) -> bool {
        let (byte, mask) = ((bit / 8) as usize, 1u8 << (bit % 8));
        if byte >= self.contents.len() {
            return false;
        }
        Arc::make_mut(&mut self.contents)[byte] ^= mask;
        if let Some(target) = Arc::make_mut(&mut self.durable).get_mut(byte) {
            *target ^= mask;
        }
        if let Some(map) = self.map.as_ref().filter(|map| byte < map.memory.length()) {
            let mut old = [0];
            map.memory.load(byte, &mut old);
            map.memory.store(byte, &[old[0] ^ mask]);
        }
        true
    }

    fn record(&mut self, change: Change) {
        self.changes.push_back(change);
        self.apply_durable_prefix();
    }

    /// Applies the durable changes at the front of the log to the durable contents.
    fn apply_durable_prefix(&mut self) {
        if self.changes.front().is_none_or(|change| change.sync_state != SyncState::Durable) {
            return;
        }
        let durable = Arc::make_mut(&mut self.durable);
        let bytes = std::mem::take(durable);
        let mut image = Image { size: bytes.len() as u64, bytes };
        while self.changes.front().is_some_and(|c| c.sync_state == SyncState::Durable) {
            if let Some(change) = self.changes.pop_front() {
                image.apply_durable(&change.edit);
            }
        }
        *durable = image.finish();
    }
}

impl Map {
    fn apply_to_image(&self, bytes: &mut [u8], survival: MapSurvival, random: &mut Random) {
        let length = bytes.len().min(self.memory.length());
        match survival {
            MapSurvival::Lost => {}
            MapSurvival::Kept => self.memory.load(0, &mut bytes[..length]),
            MapSurvival::Torn { page } => {
                let current = self.memory.to_vec();
                for start in (0..length).step_by(page) {
                    let range = start..(start + page).min(length);
                    let source = match random.below(2 + self.snapshots.len() as u64) as usize {
                        0 => continue,
                        1 => &current,
                        n => &self.snapshots[n - 2],
                    };
                    bytes[range.clone()].copy_from_slice(&source[range]);
                }
            }
        }
    }
}
