//! Crash images: the state of the simulated disk after a process crash or a power cut.

use super::inode::{
    Change, DataSurvival, Edit, Inode, MapSurvival, SizeSurvival, Survival, SyncState,
};
use super::names::{FileId, NameChange};
use super::state::State;
use std::collections::{BTreeMap, BTreeSet};
use treering_random::Random;

/// Determines which unsynced changes a power cut loses.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum LossModel {
    /// All unsynced changes are lost.
    DropAll,
    /// Changes after a random point are lost, as on a file system that preserves the order of all
    /// operations.
    KeepPrefix,
    /// Any subset of directory changes, writes and size changes is lost. Writes are not torn.
    AnySubset,
    /// Like `AnySubset`, but each write can also lose any of its 512-byte sectors. The file size
    /// may end at any sector boundary within a write.
    Tear512,
    /// Like `Tear512`, with 4096-byte sectors.
    Tear4096,
    /// All unsynced data is lost, while any subset of directory changes and size changes survives.
    /// New files end up empty or filled with zeros.
    NamesOnly,
    /// One of the other models, chosen from the seed for each file.
    Random,
}

impl LossModel {
    /// All models, for tests that iterate over them.
    pub const ALL: [LossModel; 7] = [
        LossModel::DropAll,
        LossModel::KeepPrefix,
        LossModel::AnySubset,
        LossModel::Tear512,
        LossModel::Tear4096,
        LossModel::NamesOnly,
        LossModel::Random,
    ];

    fn resolve(self, random: &mut Random) -> LossModel {
        match self {
            LossModel::Random => LossModel::ALL[random.below(6) as usize],
            model => model,
        }
    }
}

/// A change that is not yet durable.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct PendingChange {
    /// The change's sequence number. Numbers are unique per disk and increase in issue order.
    pub sequence: u64,
    /// A human-readable description.
    pub description: String,
}

/// Random parameters that are chosen once per crash image.
struct PowerCut {
    /// With `KeepPrefix`, the sequence number of the first lost change.
    first_lost: u64,
    /// With the other models, a change survives with probability `odds` / 8.
    odds: u64,
}

impl PowerCut {
    fn keeps(&self, model: LossModel, sequence: u64, random: &mut Random) -> bool {
        match model {
            LossModel::DropAll => false,
            LossModel::KeepPrefix => sequence < self.first_lost,
            _ => random.below(8) < self.odds,
        }
    }

    fn change_survival(&self, model: LossModel, change: &Change, random: &mut Random) -> Survival {
        let survives = self.keeps(model, change.sequence, random);
        let data = match model {
            LossModel::DropAll | LossModel::KeepPrefix => return Survival::whole(survives),
            LossModel::NamesOnly => DataSurvival::Lost,
            LossModel::Tear512 if survives => DataSurvival::Torn { sector: 512, odds: self.odds },
            LossModel::Tear4096 if survives => DataSurvival::Torn { sector: 4096, odds: self.odds },
            _ if survives => DataSurvival::Kept,
            _ => DataSurvival::Lost,
        };
        let extends_file = matches!(change.edit, Edit::Write { grows: true, .. });
        let size = match model {
            _ if random.below(8) >= self.odds => SizeSurvival::Lost,
            // The size of a growing file can advance one sector at a time.
            LossModel::Tear512 if extends_file && random.one_in(2) => {
                SizeSurvival::Torn { sector: 512 }
            }
            LossModel::Tear4096 if extends_file && random.one_in(2) => {
                SizeSurvival::Torn { sector: 4096 }
            }
            _ => SizeSurvival::Kept,
        };
        Survival { data, size }
    }

    fn map_survival(&self, model: LossModel, random: &mut Random) -> MapSurvival {
        match model {
            LossModel::DropAll | LossModel::NamesOnly => MapSurvival::Lost,
            LossModel::KeepPrefix if random.one_in(2) => MapSurvival::Kept,
            LossModel::KeepPrefix => MapSurvival::Lost,
            LossModel::Tear512 => MapSurvival::Torn { page: 512 },
            _ => MapSurvival::Torn { page: 4096 },
        }
    }
}

impl State {
    pub(super) fn after_kill(&self) -> State {
        let mut new_state = self.successor(self.random.clone().next_u64());
        new_state.names = self.names.clone();
        new_state.durable_names = self.durable_names.clone();
        new_state.name_changes = self.name_changes.clone();
        new_state.inodes =
            self.inodes.iter().map(|(id, inode)| (*id, inode.after_kill())).collect();
        let files: Vec<FileId> = new_state.inodes.keys().copied().collect();
        for file in files {
            new_state.release_space_if_deleted(file);
            new_state.remove_if_unreachable(file);
        }
        new_state
    }

    pub(super) fn after_power_cut(&self, seed: u64, model: LossModel) -> State {
        let mut random = Random::new(seed);
        let pending = self.pending_sequences();
        let first_lost = match pending.len() as u64 {
            0 => 0,
            count => {
                let index = random.below(count + 1) as usize;
                pending.iter().nth(index).copied().unwrap_or(u64::MAX)
            }
        };
        let cut = PowerCut { first_lost, odds: 1 + random.below(7) };
        let names_model = model.resolve(&mut random);
        let mut names_random = random.clone();
        self.crash_image(
            &mut |sequence| cut.keeps(names_model, sequence, &mut names_random),
            &mut |inode| {
                let model = model.resolve(&mut random);
                let map_survival = cut.map_survival(model, &mut random);
                let mut decide = |change: &Change, random: &mut Random| {
                    cut.change_survival(model, change, random)
                };
                inode.crash_image(&mut decide, map_survival, &mut random)
            },
        )
    }

    pub(super) fn after_power_cut_keeping(&self, keep: &dyn Fn(u64) -> bool) -> State {
        let mut unused_random = Random::new(0);
        self.crash_image(&mut |sequence| keep(sequence), &mut |inode| {
            let kept_map = inode.map.as_ref().is_some_and(|map| keep(map.sequence));
            let map_survival = if kept_map { MapSurvival::Kept } else { MapSurvival::Lost };
            let mut decide =
                |change: &Change, _: &mut Random| Survival::whole(keep(change.sequence));
            inode.crash_image(&mut decide, map_survival, &mut unused_random)
        })
    }

    pub(super) fn fingerprint(&self) -> u64 {
        let mut hash = 0;
        let mut add = |bytes: &[u8]| hash = xxhash_rust::xxh3::xxh3_64_with_seed(bytes, hash);
        for (path, file) in self.names.files() {
            add(path.as_os_str().as_encoded_bytes());
            if let Some(inode) = self.inodes.get(&file) {
                let mut bytes = vec![0; inode.size() as usize];
                inode.read(0, &mut bytes);
                add(&bytes);
            }
        }
        hash
    }

    pub(super) fn pending_changes(&self) -> Vec<PendingChange> {
        let paths = self.paths();
        let path = |file: &FileId| paths.get(file).cloned().unwrap_or_else(|| format!("#{file}"));
        let mut changes = Vec::new();
        for (sequence, change) in &self.name_changes {
            let description = match change {
                NameChange::Create { path, .. } => format!("create {}", path.display()),
                NameChange::Unlink { path, .. } => format!("unlink {}", path.display()),
                NameChange::Rename { from, to, .. } => {
                    format!("rename {} to {}", from.display(), to.display())
                }
            };
            changes.push(PendingChange { sequence: *sequence, description });
        }
        for (id, inode) in &self.inodes {
            for change in inode.changes.iter().filter(|c| c.sync_state != SyncState::Durable) {
                let description = match &change.edit {
                    Edit::Write { offset, bytes, .. } => {
                        format!("write {} bytes at {offset} of {}", bytes.len(), path(id))
                    }
                    Edit::SetSize(size) => format!("set size of {} to {size}", path(id)),
                };
                changes.push(PendingChange { sequence: change.sequence, description });
            }
            if let Some(map) = &inode.map {
                let description = format!("stores into the mapping of {}", path(id));
                changes.push(PendingChange { sequence: map.sequence, description });
            }
        }
        changes.sort_by_key(|change| change.sequence);
        changes
    }

    /// Builds a disk from the directory entries and contents that survive. Unreachable files are
    /// dropped.
    fn crash_image(
        &self,
        keep_name: &mut dyn FnMut(u64) -> bool,
        contents: &mut dyn FnMut(&Inode) -> Vec<u8>,
    ) -> State {
        let mut names = self.durable_names.clone();
        for (sequence, change) in &self.name_changes {
            if keep_name(*sequence) {
                names.apply(change);
            }
        }
        let mut new_state = self.successor(self.random.clone().next_u64());
        for (_, file) in names.files() {
            if let Some(inode) = self.inodes.get(&file) {
                new_state
                    .inodes
                    .entry(file)
                    .or_insert_with(|| Inode::with_durable_contents(contents(inode)));
            }
        }
        new_state.names = names.clone();
        new_state.durable_names = names;
        // Files that reappear use space again, and lost data frees its space.
        if let Some(free_bytes) = self.free_bytes {
            let capacity_bytes =
                (free_bytes + self.used_bytes()).saturating_sub(self.overdraft_bytes);
            new_state.free_bytes = Some(capacity_bytes.saturating_sub(new_state.used_bytes()));
            new_state.overdraft_bytes = new_state.used_bytes().saturating_sub(capacity_bytes);
        }
        new_state
    }

    fn pending_sequences(&self) -> BTreeSet<u64> {
        let names = self.name_changes.iter().map(|(sequence, _)| *sequence);
        let changes = self.inodes.values().flat_map(|inode| inode.changes.iter());
        names.chain(changes.map(|change| change.sequence)).collect()
    }

    fn paths(&self) -> BTreeMap<FileId, String> {
        self.names.files().map(|(path, file)| (file, path.display().to_string())).collect()
    }
}
