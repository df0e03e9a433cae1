//! Injects the faults of a round, heals them, and verifies that each took effect.

use crate::clients::VALUE_MARKER;
use crate::cluster::{
    Cluster, Engine, REBUILD_GAUGE, REPLICATION_FACTOR, TABLET_COUNT, UNUSABLE_GAUGE, gauge,
    require,
};
use crate::machine::Admission;
use crate::network::{MACHINE_COUNT, Network};
use crate::schedule::{Change, MachineFault, NetworkFault, Round, name, shuffled};
use crate::system::Result;
use std::collections::BTreeMap;
use std::time::Duration;
use treering_client::proto::kv_client::KvClient;
use treering_client::proto::{
    ChangeNodeRequest, DeleteRequest, Level, PutRequest, RemoveNodeRequest,
};
use treering_random::Random;

/// How long a fault may take to show its effect. After that it does not count as fired.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the Raft replicas of a node may take to repair themselves before it is replaced.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(3);
/// The size of the values that use up the space that a node has preallocated.
const FILLER_BYTES: usize = 512 << 10;

pub(crate) struct Injector<'a> {
    pub(crate) cluster: &'a mut Cluster,
    pub(crate) network: Network,
    pub(crate) random: Random,
    /// How often each kind of fault has verifiably fired.
    pub(crate) fired: &'a mut BTreeMap<String, u32>,
    /// The change in progress, and the machine that it affects.
    pub(crate) change: Option<(Change, usize)>,
}

impl Injector<'_> {
    /// Runs one round. Its change continues during later rounds, until the next change begins or
    /// [`Injector::finish_change`] is called. At most one replica of a tablet is thus destroyed at
    /// any time.
    pub(crate) fn run(&mut self, round: Round) -> Result<()> {
        if round.change.is_some() {
            self.finish_change()?;
        }
        if let Some(fault) = round.network {
            self.disturb_network(fault)?;
        }
        if let Some(change) = round.change {
            self.change = Some(self.begin_change(change)?);
        }
        self.idle(0, 400)?;
        let victims = self.break_machines(round.machine)?;
        // The failure detector takes 1.8 s, so some faults end before it reacts.
        self.idle(600, 2600)?;
        let is_network_effective = self.network.heal()?;
        self.cluster.note("network healed");
        if let Some(fault) = round.network.filter(|fault| *fault != NetworkFault::ClockSkew) {
            self.count(fault, is_network_effective);
        }
        self.repair_machines(round.machine, &victims)?;
        self.cluster.await_serving()?;
        self.cluster.machines.iter().try_for_each(|machine| machine.set_clock_skew(0))?;
        self.cluster.note("all nodes serve");
        self.idle(200, 500)
    }

    fn count(&mut self, fault: impl std::fmt::Debug, has_fired: bool) {
        let name = name(fault);
        if !has_fired {
            self.cluster.note(format!("{name} had no verifiable effect"));
        }
        *self.fired.entry(name).or_default() += u32::from(has_fired);
    }

    fn idle(&mut self, min_ms: u64, max_ms: u64) -> Result<()> {
        let duration = Duration::from_millis(min_ms + self.random.below(max_ms - min_ms));
        self.cluster.watch(duration, |_| false).map(drop)
    }

    /// Returns the members in random order, and the size of a random nonempty subset that leaves
    /// at least one out.
    fn draw_members(&mut self) -> (Vec<usize>, usize) {
        let members = shuffled(self.cluster.members(), &mut self.random);
        let count = 1 + self.random.below(members.len() as u64 - 1) as usize;
        (members, count)
    }

    fn disturb_network(&mut self, fault: NetworkFault) -> Result<()> {
        let (members, count) = self.draw_members();
        let (some, others) = members.split_at(count);
        match fault {
            NetworkFault::Partition => {
                self.cluster.note(format!("{fault:?} between machines {some:?} and {others:?}"));
                self.network.cut(some, others)?;
                self.network.cut(others, some)
            }
            NetworkFault::OneWayPartition => {
                self.cluster.note(format!("{fault:?} from machines {some:?} to {others:?}"));
                self.network.cut(some, others)
            }
            NetworkFault::Delay => {
                let delay_ms = 20 + self.random.below(300);
                self.cluster.note(format!("{fault:?} of {delay_ms} ms from machines {some:?}"));
                self.network.delay(some, delay_ms)
            }
            NetworkFault::ClockSkew => {
                // Only one clock is wrong, because the manual assumes a correct majority.
                let (victim, skew_s) = (some[0], *self.random.pick(&[-3600, -90, -3, 3, 90, 3600]));
                self.cluster.note(format!("{fault:?} of {skew_s} s on machine {victim}"));
                self.cluster.machines[victim].set_clock_skew(skew_s)?;
                let is_reported = self.cluster.watch(EFFECT_TIMEOUT, |cluster| {
                    let status = cluster.local_status(victim);
                    status
                        .is_some_and(|(node, _)| (node.clock_skew_ms - skew_s * 1000).abs() < 1000)
                })?;
                self.count(fault, is_reported);
                Ok(())
            }
        }
    }

    /// Returns the machines that the fault has hit.
    fn break_machines(&mut self, fault: MachineFault) -> Result<Vec<usize>> {
        let (mut victims, count) = self.draw_members();
        let (machines, first) = (&self.cluster.machines, victims[0]);
        match fault {
            MachineFault::Kill | MachineFault::Pause | MachineFault::PowerCut => {
                victims.truncate(count);
            }
            MachineFault::FullDisk => victims.truncate(1),
            MachineFault::TotalPowerCut => {}
            MachineFault::DatacenterLoss => {
                victims.retain(|it| machines[*it].datacenter == machines[first].datacenter);
            }
            MachineFault::LeaderLoss => victims.retain(|it| {
                self.cluster.local_status(*it).is_some_and(|(node, leader)| node.id == leader)
            }),
        }
        self.cluster.supervise()?;
        self.cluster.note(format!("{fault:?} on machines {victims:?}"));
        let machines = &mut self.cluster.machines;
        match fault {
            MachineFault::Pause => {
                victims.iter().try_for_each(|it| machines[*it].signal(libc::SIGSTOP))?;
            }
            MachineFault::FullDisk => self.fill_disk(first)?,
            MachineFault::Kill | MachineFault::LeaderLoss => {
                let mut is_killed = true;
                for victim in &victims {
                    is_killed &= machines[*victim].kill()?;
                }
                if fault == MachineFault::Kill {
                    self.count(fault, is_killed);
                }
            }
            MachineFault::PowerCut | MachineFault::TotalPowerCut | MachineFault::DatacenterLoss => {
                victims.iter().try_for_each(|it| machines[*it].cut_power())?;
                victims.iter().try_for_each(|it| machines[*it].signal(libc::SIGKILL))?;
                victims.iter().try_for_each(|it| machines[*it].kill().map(drop))?;
            }
        }
        Ok(victims)
    }

    /// Fills a disk, and writes until its node reports that.
    fn fill_disk(&mut self, victim: usize) -> Result<()> {
        let random = &mut self.random;
        let is_reported = self.cluster.watch(EFFECT_TIMEOUT, |cluster| {
            // The node frees space when it deletes files.
            cluster.machines[victim].fill_disk();
            let keyspace = random.pick(&cluster.engines).name().to_owned();
            let key = format!("filler-{}", random.below(64));
            let delete = DeleteRequest {
                keyspace: keyspace.clone(),
                key: key.clone().into(),
                ..DeleteRequest::default()
            };
            let value = vec![0; FILLER_BYTES].into();
            let put = PutRequest { keyspace, key: key.into(), value, ..PutRequest::default() };
            // The writes are meant to fail eventually, and their keys are not checked.
            let _ = cluster.call(victim, async |channel| {
                let mut client = KvClient::new(channel);
                client.put(put).await?;
                client.delete(delete).await
            });
            cluster.local_status(victim).is_some_and(|(node, _)| !node.trouble.is_empty())
        })?;
        self.count(MachineFault::FullDisk, is_reported);
        Ok(())
    }

    fn repair_machines(&mut self, fault: MachineFault, victims: &[usize]) -> Result<()> {
        let mut has_fired = !victims.is_empty();
        match fault {
            MachineFault::Kill => {}
            MachineFault::FullDisk => return self.free_disk(victims[0]),
            MachineFault::Pause => {
                for victim in victims {
                    has_fired &= self.cluster.machines[*victim].is_paused()?;
                    self.cluster.machines[*victim].signal(libc::SIGCONT)?;
                }
            }
            MachineFault::PowerCut | MachineFault::TotalPowerCut | MachineFault::DatacenterLoss => {
                for victim in victims {
                    has_fired &= self.cluster.machines[*victim].restore_power()?;
                }
            }
            MachineFault::LeaderLoss => {
                let has_successor = |cluster: &mut Cluster| {
                    let mut others =
                        cluster.members().into_iter().filter_map(|it| cluster.local_status(it));
                    others.any(|(node, leader)| node.id == leader)
                };
                has_fired = has_fired && self.cluster.watch(EFFECT_TIMEOUT, has_successor)?;
            }
        }
        if fault != MachineFault::Kill {
            self.count(fault, has_fired);
        }
        self.cluster.note(format!("machines {victims:?} return"));
        let machines = self.cluster.machines.iter_mut();
        machines.filter(|it| it.is_installed() && !it.is_running()).try_for_each(|it| it.start())
    }

    fn free_disk(&mut self, victim: usize) -> Result<()> {
        self.cluster.machines[victim].free_disk()?;
        self.cluster.note(format!("machine {victim} has free space"));
        // The manual requires a restart if a sync has failed, and only then.
        let status = self.cluster.local_status(victim);
        if status.is_some_and(|(node, _)| node.trouble.contains("until the node is restarted")) {
            self.cluster.note(format!("machine {victim} restarts after a failed sync"));
            self.cluster.machines[victim].kill()?;
            self.cluster.machines[victim].start()?;
        }
        Ok(())
    }

    /// Starts a change without waiting for it. Returns the change and the machine that it affects.
    fn begin_change(&mut self, change: Change) -> Result<(Change, usize)> {
        let (members, _) = self.draw_members();
        let change = match change {
            Change::Drain if members.len() == REPLICATION_FACTOR => Change::Join,
            Change::Join if members.len() == MACHINE_COUNT => Change::Drain,
            change => change,
        };
        let spare = (0..MACHINE_COUNT).find(|it| !members.contains(it));
        let index = spare.filter(|_| change == Change::Join).unwrap_or(members[0]);
        self.cluster.note(format!("{change:?} of machine {index}"));
        let machine = &mut self.cluster.machines[index];
        match (change, machine.node) {
            (_, None) | (Change::Join, _) => machine.install(Admission::Join)?,
            (Change::Replacement, Some(node)) => {
                machine.destroy()?;
                machine.install(Admission::Replace(node))?;
            }
            // The request may fail during a partition. `finish_change` repeats it.
            (Change::Drain, Some(node)) => drop(drain(self.cluster, members[1], node)),
            (Change::Corruption, _) => self.corrupt(index)?,
        }
        Ok((change, index))
    }

    fn corrupt(&mut self, victim: usize) -> Result<()> {
        // The first restart flushes the WAL to tables, and the second empties the block cache.
        for is_flushed in [false, true] {
            let machine = &mut self.cluster.machines[victim];
            machine.kill()?;
            if is_flushed {
                let count = machine.corrupt_files(VALUE_MARKER.as_bytes(), &mut self.random)?;
                self.cluster.note(format!("flipped a bit in {count} files"));
            }
            self.cluster.machines[victim].start()?;
            self.cluster.wait("a restarted node to respond", |cluster| {
                require(cluster.local_status(victim).is_some(), format!("machine {victim}"))
            })?;
        }
        let is_detected = self.cluster.watch(EFFECT_TIMEOUT, |cluster| {
            // A scan at ONE reads the local replica, and may fail when it finds the corruption.
            for &engine in &cluster.engines {
                (0..TABLET_COUNT).for_each(|it| drop(cluster.scan(victim, engine, it, Level::One)));
            }
            let count = |node| gauge(&node, REBUILD_GAUGE) + gauge(&node, UNUSABLE_GAUGE);
            cluster.local_status(victim).is_some_and(|(node, _)| count(node) > 0)
        })?;
        self.count(Change::Corruption, is_detected);
        Ok(())
    }

    /// Completes the change in progress, if any, and waits for full redundancy.
    pub(crate) fn finish_change(&mut self) -> Result<()> {
        let Some((change, index)) = self.change.take() else { return Ok(()) };
        match change {
            Change::Drain => self.remove(index)?,
            Change::Corruption => self.replace_if_unusable(index)?,
            Change::Join | Change::Replacement => {}
        }
        // This also verifies that the cluster consists of exactly the expected nodes.
        self.cluster.await_redundancy()?;
        if change != Change::Corruption {
            self.count(change, true);
        }
        let nodes: Vec<_> = self.cluster.machines.iter().map(|it| it.node.unwrap_or(0)).collect();
        self.cluster.note(format!("{change:?} complete; the node IDs by machine are {nodes:?}"));
        Ok(())
    }

    /// Replaces a node whose Raft log is corrupt, as the manual describes.
    fn replace_if_unusable(&mut self, index: usize) -> Result<()> {
        let is_usable = self.cluster.watch(REPAIR_TIMEOUT, |cluster| {
            cluster.local_status(index).is_some_and(|(node, _)| gauge(&node, UNUSABLE_GAUGE) == 0)
        })?;
        if is_usable || !self.cluster.engines.contains(&Engine::Raft) {
            return Ok(());
        }
        self.cluster.note(format!("machine {index} has unusable Raft replicas, and is replaced"));
        let machine = &mut self.cluster.machines[index];
        let node = machine.node.ok_or("the machine has no node")?;
        machine.destroy()?;
        machine.install(Admission::Replace(node))?;
        self.cluster.await_serving()
    }

    /// Drains and removes a node as the manual describes.
    fn remove(&mut self, index: usize) -> Result<()> {
        let node = self.cluster.machines[index].node.ok_or("the machine has no node")?;
        let other = self.cluster.members().into_iter().find(|it| *it != index).unwrap_or(index);
        self.cluster.wait("a drain to be accepted", |cluster| drain(cluster, other, node))?;
        self.cluster.wait("a drain to finish", |cluster| {
            let keyspaces = cluster.status(other)?.keyspaces;
            require(keyspaces.iter().all(|it| it.moves_left == 0), "tablets are moving")
        })?;
        self.cluster.machines[index].is_leaving = true;
        self.cluster.wait("a drained node to be removed", |cluster| {
            let request = RemoveNodeRequest { id: node, is_dead: false };
            let result = cluster.admin(other, async |mut admin| admin.remove_node(request).await);
            let nodes = cluster.status(other)?.nodes;
            require(nodes.iter().all(|it| it.id != node), format!("{result:?}"))
        })?;
        self.cluster.machines[index].destroy()
    }
}

fn drain(cluster: &Cluster, machine: usize, node: u64) -> std::result::Result<(), String> {
    let request = ChangeNodeRequest { id: node, weight: Some(0), ..ChangeNodeRequest::default() };
    cluster.admin(machine, async |mut admin| admin.change_node(request).await.map(drop))
}
