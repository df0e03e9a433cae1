//! Temporary faults of processes and disks.

use super::{EFFECT_TIMEOUT, Injector};
use crate::cluster::Cluster;
use crate::keys::PlainKey;
use crate::machine::LogTail;
use crate::schedule::MachineFault;
use crate::system::Result;
use treering_client::proto::Level;

/// The size of the values that use up the space that a node has preallocated.
const FILLER_BYTES: usize = 512 << 10;
/// Parts of the storage faults that a full disk causes.
const FULL_DISK_REPORTS: [&str; 3] = ["disk full", "no space left", FAILED_SYNC_REPORT];
const FAILED_SYNC_REPORT: &str = "until the node is restarted";

/// Begins a fault, and returns the machines that it has hit.
pub(super) fn disrupt(injector: &mut Injector<'_>, fault: MachineFault) -> Result<Vec<usize>> {
    let (mut victims, count) = injector.draw_members();
    let (machines, first) = (&injector.cluster.machines, victims[0]);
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
            injector.cluster.local_status(*it).is_some_and(|(node, leader)| node.id == leader)
        }),
    }
    injector.cluster.supervise()?;
    injector.cluster.note(format!("{fault:?} on machines {victims:?}"));
    let machines = &mut injector.cluster.machines;
    match fault {
        MachineFault::Pause => {
            victims.iter().try_for_each(|it| machines[*it].signal(libc::SIGSTOP))?;
        }
        MachineFault::FullDisk => {
            let is_reported = fill_disk(injector, first)?;
            injector.count(fault, is_reported);
        }
        MachineFault::Kill | MachineFault::LeaderLoss => {
            let mut is_killed = true;
            for victim in &victims {
                is_killed &= machines[*victim].kill()?;
            }
            if fault == MachineFault::Kill {
                injector.count(fault, is_killed);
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

/// Fills a disk, and writes until its node reports that. Returns false if it does not.
pub(super) fn fill_disk(injector: &mut Injector<'_>, victim: usize) -> Result<bool> {
    let (random, log) = (&mut injector.random, LogTail::new(victim)?);
    injector.cluster.watch(EFFECT_TIMEOUT, |cluster| {
        // The node frees space when it deletes files.
        cluster.machines[victim].fill_disk();
        let keyspace = random.pick(&cluster.engines).name().to_owned();
        let key = PlainKey { keyspace, name: format!("filler-{}", random.below(64)) };
        // The writes are meant to fail eventually, and their keys are not checked.
        let _ = cluster.call(victim, async |channel| {
            key.put(channel.clone(), vec![0; FILLER_BYTES], Level::Quorum).await?;
            key.delete(channel).await
        });
        // The status waits for the shards, which may in turn wait for space.
        reports_full_disk(&log)
            || cluster.local_status(victim).is_some_and(|(node, _)| {
                FULL_DISK_REPORTS.iter().any(|it| node.trouble.contains(it))
            })
    })
}

pub(super) fn reports_full_disk(log: &LogTail) -> bool {
    FULL_DISK_REPORTS.iter().any(|it| log.contains(it))
}

/// Ends a fault.
pub(super) fn repair(
    injector: &mut Injector<'_>,
    fault: MachineFault,
    victims: &[usize],
) -> Result<()> {
    let mut has_fired = !victims.is_empty();
    match fault {
        MachineFault::Kill => {}
        MachineFault::FullDisk => return free_disk(injector, victims[0]),
        MachineFault::Pause => {
            for victim in victims {
                has_fired &= injector.cluster.machines[*victim].is_paused()?;
                injector.cluster.machines[*victim].signal(libc::SIGCONT)?;
            }
        }
        MachineFault::PowerCut | MachineFault::TotalPowerCut | MachineFault::DatacenterLoss => {
            for victim in victims {
                has_fired &= injector.cluster.machines[*victim].restore_power()?;
            }
        }
        MachineFault::LeaderLoss => {
            let has_successor = |cluster: &mut Cluster| {
                let mut others =
                    cluster.members().into_iter().filter_map(|it| cluster.local_status(it));
                others.any(|(node, leader)| node.id == leader)
            };
            has_fired = has_fired && injector.cluster.watch(EFFECT_TIMEOUT, has_successor)?;
        }
    }
    if fault != MachineFault::Kill {
        injector.count(fault, has_fired);
    }
    injector.cluster.note(format!("machines {victims:?} return"));
    let machines = injector.cluster.machines.iter_mut();
    machines.filter(|it| it.is_installed() && !it.is_running()).try_for_each(|it| it.start())
}

pub(super) fn free_disk(injector: &mut Injector<'_>, victim: usize) -> Result<()> {
    injector.cluster.machines[victim].free_disk()?;
    injector.cluster.note(format!("machine {victim} has free space"));
    // The manual requires a restart if a sync has failed, and only then.
    let status = injector.cluster.local_status(victim);
    if status.is_some_and(|(node, _)| node.trouble.contains(FAILED_SYNC_REPORT)) {
        injector.cluster.note(format!("machine {victim} restarts after a failed sync"));
        injector.cluster.machines[victim].kill()?;
        injector.cluster.machines[victim].start()?;
    }
    Ok(())
}
