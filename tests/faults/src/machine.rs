//! A machine: a network namespace, a disk, a wall clock and the server process that uses them.

use crate::ext4_image::{Ext4Image, PowerCutMethod};
use crate::network::{CLIENT_PORT, DYNAMODB_PORT, MACHINE_COUNT, PEER_PORT, address};
use crate::system::{PATIENCE, RUN_DIRECTORY, Result, poll, run};
use crate::{provisioner, security};
use std::fs::{self, File};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use treering_launcher::Process;

/// The disk space of each machine for the workload of a short run.
const DISKS_MIB: [u64; MACHINE_COUNT] = [256, 224, 384, 192, 320, 208];
/// Each disk also has room for a copy of the largest load of `SmallDisk`, with its Raft logs.
const BULK_MIB: u64 = 136;
const BLOCK_BYTES: u64 = 4096;
/// Small memtables make the node flush and compact during a short run.
const MEMORY: &str = "8MiB";
/// Most temporary faults are shorter than this, but some start a rebuild too.
const REBUILD_AFTER: &str = "6s";

/// The server binary, and the settings that all nodes share.
#[derive(Clone)]
pub(crate) struct Program {
    pub(crate) path: PathBuf,
    /// The planted bug to enable.
    pub(crate) bug: Option<String>,
    /// True if a dead node is rebuilt within the run.
    pub(crate) rebuilds: bool,
    /// True if the autoscaler is on during the rounds.
    pub(crate) scales: bool,
    /// The factor on the disks and on the time for moves. The data grows throughout a run.
    pub(crate) size: u32,
}

/// How a node becomes part of the cluster.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum Admission {
    Found,
    Join,
    Replace(u64),
}

pub(crate) struct Machine {
    index: usize,
    pub(crate) datacenter: usize,
    program: Program,
    directory: PathBuf,
    disk: Option<Ext4Image>,
    process: Option<Process>,
    pub(crate) install_count: usize,
    start_count: usize,
    /// Set until the node has served for the first time.
    admission: Option<Admission>,
    /// The ID of the node, once it has served. It changes if the node rejoins after corruption.
    pub(crate) node: Option<u64>,
    /// True once the node's removal has been requested or has occurred. It then exits by itself.
    pub(crate) is_leaving: bool,
    /// True while the autoscaler may remove the node.
    pub(crate) is_removable: bool,
    /// True from SIGTERM until the server has exited.
    is_stopping: bool,
}

/// Returns the file that receives the log of every server process on a machine.
pub(crate) fn log_path(machine: usize) -> PathBuf {
    Path::new(RUN_DIRECTORY).join(format!("machine{machine}.log"))
}

/// The part of a machine's log that was written after the creation of this value.
pub(crate) struct LogTail {
    machine: usize,
    offset: usize,
}

impl LogTail {
    pub(crate) fn new(machine: usize) -> Result<LogTail> {
        Ok(LogTail { machine, offset: fs::metadata(log_path(machine))?.len() as usize })
    }

    /// Returns true if the tail contains the lowercase `text`, in any case.
    pub(crate) fn contains(&self, text: &str) -> bool {
        fs::read(log_path(self.machine)).is_ok_and(|log| {
            String::from_utf8_lossy(&log[self.offset..]).to_lowercase().contains(text)
        })
    }
}

impl Machine {
    /// Creates a machine without a node.
    pub(crate) fn new(index: usize, datacenter: usize, program: Program) -> Result<Machine> {
        let directory = Path::new(RUN_DIRECTORY).join(format!("machine{index}"));
        fs::create_dir_all(directory.join("disk"))?;
        let machine = Machine {
            index,
            datacenter,
            program,
            directory,
            disk: None,
            process: None,
            install_count: 0,
            start_count: 0,
            admission: None,
            node: None,
            is_leaving: false,
            is_removable: false,
            is_stopping: false,
        };
        machine.set_clock_skew(0)?;
        Ok(machine)
    }

    /// Starts a new node on an empty disk.
    pub(crate) fn install(&mut self, admission: Admission) -> Result<()> {
        self.disk = Some(Ext4Image::create(self.disk_mib() << 20, &self.disk_path())?);
        self.admission = Some(admission);
        self.install_count += 1;
        self.start()
    }

    /// Kills the node and discards its disk.
    pub(crate) fn destroy(&mut self) -> Result<()> {
        self.kill()?;
        (self.disk, self.node, self.admission) = (None, None, None);
        (self.is_leaving, self.is_removable) = (false, false);
        Ok(())
    }

    /// Starts the server, without waiting until it serves.
    pub(crate) fn start(&mut self) -> Result<()> {
        assert!(self.process.is_none());
        let libfaketime = treering_launcher::libfaketime().ok_or("libfaketime is not installed")?;
        // Unlike `ip netns exec`, `nsenter` does not copy the mounts, which would keep them alive.
        let mut command = treering_launcher::command("nsenter");
        command.arg(format!("--net=/run/netns/machine{}", self.index)).args(["env", "-i"]);
        command.arg(format!("LD_PRELOAD={}", libfaketime.display()));
        command.arg(format!("FAKETIME_TIMESTAMP_FILE={}/clock", self.directory.display()));
        command.args(["FAKETIME_CACHE_DURATION=1", "FAKETIME_DONT_FAKE_MONOTONIC=1"]);
        command.args(self.program.bug.iter().map(|bug| format!("TREERING_PLANTED={bug}")));
        // Earlier versions ignore these variables, but would reject the flags.
        command.arg(format!("TREERING_DYNAMODB_LISTEN={}:{DYNAMODB_PORT}", address(self.index)));
        command.arg(format!("TREERING_ARCHIVE_KEY={}", crate::archive::key_path().display()));
        command
            .args(self.program.rebuilds.then(|| format!("TREERING_REBUILD_AFTER={REBUILD_AFTER}")));
        // The number of shards differs between nodes, and changes with every restart.
        self.start_count += 1;
        let threads = (1 + (self.index + self.start_count) % 3).to_string();
        command.arg(&self.program.path);
        let [client, peer] =
            [CLIENT_PORT, PEER_PORT].map(|it| format!("{}:{it}", address(self.index)));
        command = treering_launcher::serve(command, &self.data_path(), [&client, &peer]);
        command.args(["--threads", &threads, "--memory", MEMORY]);
        command.args(security::node_flags().split(' '));
        command.args(["--provisioner", &provisioner::setting()]);
        command.args(["--datacenter", &format!("dc{}", self.datacenter)]);
        // The autoscaler does not remove the last node of a rack.
        let rack = if self.program.scales { 0 } else { self.index };
        command.args(["--rack", &format!("rack{rack}")]);
        if self.admission != Some(Admission::Found) {
            let others = (0..MACHINE_COUNT).filter(|other| *other != self.index);
            let seeds: Vec<_> = others.map(|it| format!("{}:{PEER_PORT}", address(it))).collect();
            command.args(["--join", &seeds.join(",")]);
        }
        if let Some(Admission::Replace(node)) = self.admission {
            command.args(["--replace", &node.to_string()]);
        }
        command.stdout(File::create(self.directory.join("stdout"))?);
        command.stderr(File::options().create(true).append(true).open(log_path(self.index))?);
        self.process = Some(Process::spawn(command)?);
        Ok(())
    }

    /// Returns true if the running process has begun to serve.
    ///
    /// # Errors
    /// Fails if the server has exited by itself. A node that could not join is restarted instead,
    /// as an operator would do, and so is one that has stopped cleanly after SIGTERM.
    pub(crate) fn supervise(&mut self) -> Result<bool> {
        let Some(process) = &mut self.process else { return Ok(false) };
        if let Some(status) = process.try_wait()? {
            self.process = None;
            return match status.code() {
                Some(0) if std::mem::take(&mut self.is_stopping) => self.start().map(|()| false),
                Some(1) if self.is_leaving => Ok(false),
                Some(1) if self.is_removable && self.reports_removal() => {
                    self.is_leaving = true;
                    Ok(false)
                }
                Some(1) if self.admission.is_some() => self.start().map(|()| false),
                _ => Err(format!("the server on machine {} exited: {status}", self.index).into()),
            };
        }
        let output = fs::read_to_string(self.directory.join("stdout"))?;
        let banner = output.lines().rev().find_map(|line| line.strip_prefix("treering node "));
        let words = banner.and_then(|it| it.split_once(' '));
        let Some((node, _)) = words else { return Ok(false) };
        (self.node, self.admission) = (Some(node.parse()?), None);
        Ok(true)
    }

    fn reports_removal(&self) -> bool {
        let log = fs::read_to_string(log_path(self.index)).unwrap_or_default();
        log.lines().last().is_some_and(|it| it.contains("was removed from the cluster"))
    }

    fn disk_mib(&self) -> u64 {
        DISKS_MIB[self.index] * u64::from(self.program.size) + BULK_MIB
    }

    /// Returns the mount point of the disk.
    pub(crate) fn disk_path(&self) -> PathBuf {
        self.directory.join("disk")
    }

    pub(crate) fn data_path(&self) -> PathBuf {
        self.directory.join("disk/data")
    }

    pub(crate) fn is_installed(&self) -> bool {
        self.disk.is_some()
    }

    pub(crate) fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Sends SIGKILL and waits for the process. Returns true if that signal ended it.
    pub(crate) fn kill(&mut self) -> Result<bool> {
        let Some(mut process) = self.process.take() else { return Ok(false) };
        process.kill()?;
        Ok(process.wait()?.signal() == Some(libc::SIGKILL))
    }

    /// Sends SIGTERM. [`Machine::supervise`] starts the server again once it has exited.
    pub(crate) fn terminate(&mut self) -> Result<()> {
        self.is_stopping = true;
        self.signal(libc::SIGTERM)
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping
    }

    fn process(&self) -> Result<&Process> {
        Ok(self.process.as_ref().ok_or("the server is not running")?)
    }

    pub(crate) fn process_id(&self) -> Result<u32> {
        Ok(self.process()?.id())
    }

    /// Does nothing if the node has left the cluster.
    pub(crate) fn signal(&self, signal: libc::c_int) -> Result<()> {
        if self.is_leaving {
            return Ok(());
        }
        Ok(self.process()?.signal(signal)?)
    }

    /// Returns true if the kernel reports the main thread as stopped by a signal.
    pub(crate) fn is_paused(&self) -> Result<bool> {
        Ok(!self.is_leaving && self.process()?.thread_states().starts_with('T'))
    }

    /// Sets the offset of the wall clock. A running server sees it within 2 s.
    pub(crate) fn set_clock_skew(&self, skew_s: i64) -> Result<()> {
        let draft = self.directory.join("clock.new");
        fs::write(&draft, format!("{skew_s:+}\n"))?;
        Ok(fs::rename(draft, self.directory.join("clock"))?)
    }

    /// Allocates all free space of the disk.
    pub(crate) fn fill_disk(&self) {
        // The command is expected to fail, and keeps the blocks that it could allocate.
        let (size_mib, disk) = (self.disk_mib(), self.disk_path());
        let _ = run(&format!("fallocate -l {size_mib}MiB {}/filler", disk.display()));
    }

    /// Allocates the free space of the disk, except for `left_bytes`.
    pub(crate) fn shrink_disk(&self, left_bytes: u64) -> Result<()> {
        let disk = self.disk_path().display().to_string();
        let blocks: u64 = run(&format!("stat --file-system --format=%a {disk}"))?.trim().parse()?;
        let old_bytes = fs::metadata(format!("{disk}/filler")).map_or(0, |it| it.len());
        let filler_bytes = (old_bytes + blocks * BLOCK_BYTES).saturating_sub(left_bytes);
        run(&format!("fallocate -l {filler_bytes} {disk}/filler")).map(drop)
    }

    pub(crate) fn free_disk(&self) -> Result<()> {
        fs::remove_file(self.directory.join("disk/filler"))?;
        // Otherwise a power cut could bring the file back.
        Ok(File::open(self.directory.join("disk"))?.sync_all()?)
    }

    /// Makes the disk reject all writes, after an unsynced write of a probe file. The caller must
    /// kill the server next.
    pub(crate) fn cut_power(&mut self) -> Result<()> {
        fs::write(self.directory.join("disk/probe"), "unsynced")?;
        let disk = self.disk.as_mut().ok_or("the machine has no disk")?;
        Ok(disk.cut_power(PowerCutMethod::DeviceStopped)?)
    }

    /// Remounts the disk after a power cut. Returns true if the unsynced probe was lost.
    pub(crate) fn restore_power(&mut self) -> Result<bool> {
        let disk = self.disk.as_mut().ok_or("the machine has no disk")?;
        // The kernel releases the files of a killed process's io_uring in the background.
        if !poll(PATIENCE, || Ok(disk.unmount().is_ok()))? {
            return Err(format!("cannot unmount the disk of machine {}", self.index).into());
        }
        disk.mount()?;
        let probe = self.directory.join("disk/probe");
        let is_lost = !fs::read(&probe).is_ok_and(|bytes| bytes == b"unsynced");
        // ext4 would write a file that is overwritten in place early. The probe may not exist.
        let _ = fs::remove_file(probe);
        Ok(is_lost)
    }
}
