//! Creates the keyspaces of a Raft run, and switches extended Raft and their change streams.

use super::event::RaftEvent;
use super::feed::GapRule;
use super::keys::{KEYSPACES, keyspace};
use super::splits;
use crate::base::ids::KeyspaceId;
use crate::base::token::Tablets;
use crate::cluster::{ChangeRetention, Command, Feature, FeatureCommand, RAFT, Settings};
use crate::placement::ReplicationFactor;
use crate::sim::Fault;
use crate::sim::run::{SimEvent, Simulation};
use crate::version::Conflict;
use std::collections::BTreeMap;

/// No run and no clock jump lasts this long.
const DAY_MS: u64 = 86_400_000;

/// How a keyspace retains its changes during a run.
#[derive(Clone, Copy, Debug)]
pub(super) struct StreamPlan {
    /// `None` if only the holds of consumers retain them.
    pub(super) retention: Option<ChangeRetention>,
    pub(super) starts_with_keyspace: bool,
    /// It refers to the first tablets of the keyspace.
    pub(super) gap_rule: GapRule,
    is_switched: bool,
}

impl StreamPlan {
    fn random(sim: &mut Simulation<'_>, tablet_count: u32, is_extended: bool) -> StreamPlan {
        let ample = ChangeRetention {
            has_old_values: sim.random.per_mille(500),
            ..ChangeRetention::new(DAY_MS)
        };
        let (keep_ms, tablet_bytes) = (300 << sim.random.below(4), 500 << sim.random.below(4));
        let bytes_max = tablet_bytes * u64::from(tablet_count);
        let ends_holds =
            sim.plan.faults.iter().any(|it| matches!(it, Fault::FullDisk | Fault::ClockJump));
        let (retention, gap_rule) = match sim.random.below(8) {
            0 | 3 => (None, if ends_holds { GapRule::Always } else { GapRule::Never }),
            1 => (Some(ChangeRetention { keep_ms, ..ample }), GapRule::AfterMs(keep_ms)),
            2 => (Some(ChangeRetention { bytes_max, ..ample }), GapRule::AfterBytes(tablet_bytes)),
            _ => (Some(ample), GapRule::Never),
        };
        let is_switched = retention.is_some() && sim.random.per_mille(200);
        let starts_with_keyspace = is_extended && retention.is_some() && sim.random.per_mille(800);
        StreamPlan { retention, starts_with_keyspace, gap_rule, is_switched }
    }
}

#[derive(Debug)]
pub(super) struct Features {
    pub(super) streams: BTreeMap<KeyspaceId, StreamPlan>,
}

fn apply(sim: &mut Simulation<'_>, command: &FeatureCommand) -> bool {
    sim.change_cluster(command, |cluster| cluster.apply_feature(command).is_ok())
}

impl Features {
    /// Of 10 runs, 8 start with extended Raft, 1 gets it during the faults, and 1 never does. A
    /// run that mixes versions gets it with cluster version 3.
    pub(super) fn create_keyspaces(sim: &mut Simulation<'_>) -> Result<Features, String> {
        let factor = [1, 2, 5, 5].get(sim.random.below(16) as usize).copied().unwrap_or(3);
        // With 16 tablets, most groups are idle.
        let first_count =
            if sim.random.per_mille(70) { 16 } else { 4.min(1 << sim.random.below(4)) };
        let kind = match sim.upgrades {
            Some(_) => 2 - u64::from(sim.awaits_features()),
            None => sim.random.below(10),
        };
        let mut streams = BTreeMap::new();
        for (id, tablet_count) in KEYSPACES.into_iter().zip([first_count, 1 << sim.random.below(2)])
        {
            let settings = Settings {
                name: format!("{RAFT}{}", id.0),
                engine: RAFT.to_owned(),
                factor: ReplicationFactor::Total(factor.min(sim.plan.nodes as u16)),
                tablets: Tablets::new(tablet_count).map_err(|error| error.to_string())?,
                conflict: Conflict::LastWriterWins,
                retry_ms: sim.plan.retry_ms,
            };
            let stream = StreamPlan::random(sim, tablet_count, kind > 1);
            let retention = stream.retention.filter(|_| stream.starts_with_keyspace);
            let is_created = match kind {
                0 | 1 => sim.apply_command(&Command::CreateKeyspace(settings)),
                _ => apply(sim, &FeatureCommand::CreateKeyspace(settings, retention)),
            };
            is_created.then_some(()).ok_or("failed to create a keyspace")?;
            if kind > 0 {
                let delay_us = 500_000 + sim.random.below(sim.plan.chaos_us / 2);
                sim.schedule(delay_us, SimEvent::Raft(RaftEvent::SwitchStream(id)));
            }
            streams.insert(id, stream);
        }
        if kind > 0 {
            splits::schedule(sim);
        }
        Ok(Features { streams })
    }

    /// Turns a stream on, or off for a while if its plan has that. Either extends Raft.
    pub(super) fn switch_stream(&mut self, sim: &mut Simulation<'_>, id: KeyspaceId) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        let is_switched = stream.is_switched && sim.is_fault_phase;
        let turns_off = is_switched && keyspace(&sim.cluster, id).change_retention().is_some();
        if turns_off {
            // A leader with an old cluster state may carry this out at any later time.
            stream.gap_rule = GapRule::Always;
            *sim.fault_counts.entry("stream turned off").or_default() += 1;
        }
        if !sim.cluster.allows(Feature::ChangeStreams) {
            *sim.fault_counts.entry("raft extended late").or_default() += 1;
        }
        apply(sim, &FeatureCommand::KeepChanges(id, stream.retention.filter(|_| !turns_off)));
        if is_switched {
            let delay_us = sim.random.below(if turns_off { 500_000 } else { 5_000_000 });
            sim.schedule(delay_us, SimEvent::Raft(RaftEvent::SwitchStream(id)));
        }
    }
}
