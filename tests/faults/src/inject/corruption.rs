//! Corrupts the files of one node. The node must heal without any command.

use super::{EFFECT_TIMEOUT, Injector};
use crate::clients::VALUE_MARKER;
use crate::cluster::{Cluster, REBUILD_GAUGE, UNUSABLE_GAUGE, gauge, require};
use crate::machine::LogTail;
use crate::schedule::Change;
use crate::system::Result;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use treering_client::proto::Level;
use treering_random::Random;

/// The number of consecutive bytes that are inverted in a file.
const DAMAGE_BYTES: usize = 16;
/// Many bytes are obsolete or rarely read, so several files are tried, each for a short time.
const FILE_COUNT_MAX: usize = 4;
const FILE_TIMEOUT: Duration = Duration::from_millis(2500);

/// Flips one bit of a value in each table and blob file.
pub(super) fn corrupt_values(injector: &mut Injector<'_>, victim: usize) -> Result<()> {
    let cluster = &mut *injector.cluster;
    // The first restart flushes the WAL to tables, and the second empties the block cache.
    cluster.machines[victim].kill()?;
    cluster.machines[victim].start()?;
    cluster.wait("a restarted node to respond", |cluster| {
        require(cluster.local_status(victim).is_some(), format!("machine {victim}"))
    })?;
    cluster.machines[victim].kill()?;
    let (detector, mut count) = (Detector::new(cluster, victim)?, 0);
    for path in files(&cluster.machines[victim].data_path())?.iter().filter(|it| is_immutable(it)) {
        let (bytes, marker) = (fs::read(path)?, VALUE_MARKER.as_bytes());
        let offsets: Vec<_> =
            (0..bytes.len()).filter(|it| bytes[*it..].starts_with(marker)).collect();
        if !offsets.is_empty() {
            let offset = *injector.random.pick(&offsets);
            overwrite(&File::options().write(true).open(path)?, offset, &[bytes[offset] ^ 1])?;
            count += 1;
        }
    }
    cluster.note(format!("flipped a bit in {count} files"));
    cluster.machines[victim].start()?;
    let is_detected = cluster.watch(EFFECT_TIMEOUT, |cluster| detector.poll(cluster))?;
    injector.count(Change::Corruption, is_detected);
    Ok(())
}

/// Inverts some bytes of one file: a table, a blob file, the WAL, the manifest or any other.
pub(super) fn corrupt_any_file(injector: &mut Injector<'_>, victim: usize) -> Result<()> {
    let (cluster, random) = (&mut *injector.cluster, &mut injector.random);
    let (detector, mut is_detected) = (Detector::new(cluster, victim)?, false);
    for _ in 0..FILE_COUNT_MAX {
        cluster.machines[victim].kill()?;
        let (path, bytes) = draw_file(&cluster.machines[victim].data_path(), random)?;
        // Preallocated space holds zeros.
        let offsets: Vec<_> = (0..bytes.len()).filter(|it| bytes[*it] != 0).collect();
        let offset = *random.pick(&offsets);
        let original = &bytes[offset..bytes.len().min(offset + DAMAGE_BYTES)];
        let file = File::options().write(true).open(&path)?;
        overwrite(&file, offset, &original.iter().map(|byte| !byte).collect::<Vec<_>>())?;
        let name = path.file_name().unwrap_or_default().display();
        cluster.note(format!("corrupted {name} at offset {offset} of {}", bytes.len()));
        cluster.machines[victim].start()?;
        is_detected = cluster.watch(FILE_TIMEOUT, |cluster| detector.poll(cluster))?;
        if is_detected {
            break;
        }
        // If the node found the corruption much later, another replica might be destroyed by then.
        // It has read the files that are not immutable at startup.
        if is_immutable(&path) {
            overwrite(&file, offset, original)?;
            cluster.note(format!("restored {name}, because the node has not noticed"));
        }
    }
    injector.count(Change::FileCorruption, is_detected);
    Ok(())
}

/// Waits until the node can read all of its replicas, under its old ID or a new one.
pub(super) fn await_healing(cluster: &mut Cluster, machine: usize) -> Result<()> {
    cluster.wait("a corrupt node to heal", |cluster| {
        cluster.status_at_rest()?;
        scan_replicas(cluster, machine).into_iter().next().map_or(Ok(()), Err)
    })
}

/// Scans every tablet at `ONE`, which reads the local replica if there is one. Returns the errors.
fn scan_replicas(cluster: &Cluster, machine: usize) -> Vec<String> {
    let keyspaces = cluster.keyspaces().into_iter();
    let tablets = keyspaces.flat_map(|name| cluster.tablets().map(move |it| (name, it)));
    tablets.filter_map(|(name, it)| cluster.scan(machine, name, it, Level::One).err()).collect()
}

/// Finds out whether a node has noticed corruption.
struct Detector {
    machine: usize,
    /// The node's ID before the corruption.
    node: Option<u64>,
    log: LogTail,
}

impl Detector {
    fn new(cluster: &Cluster, machine: usize) -> Result<Detector> {
        Ok(Detector { machine, node: cluster.machines[machine].node, log: LogTail::new(machine)? })
    }

    fn poll(&self, cluster: &Cluster) -> bool {
        if let Some((node, _)) = cluster.local_status(self.machine) {
            // The scans may fail when they find the corruption.
            scan_replicas(cluster, self.machine);
            let repair_count = gauge(&node, REBUILD_GAUGE) + gauge(&node, UNUSABLE_GAUGE);
            if repair_count > 0 || Some(node.id) != self.node {
                return true;
            }
        }
        // A node that cannot open its database does not respond until it has rejoined.
        self.log.contains("corrupt")
    }
}

/// Returns the files of a data directory, without those that the node has set aside.
fn files(directory: &Path) -> Result<Vec<PathBuf>> {
    let paths = fs::read_dir(directory)?.map(|entry| Ok(entry?.path()));
    let mut paths = paths.collect::<Result<Vec<_>>>()?;
    paths.retain(|path| path.is_file());
    paths.sort();
    Ok(paths)
}

fn is_immutable(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "sst" || extension == "blob")
}

/// Returns a random file that holds data, and its contents. Half of the results are tables, which
/// also hold the Raft logs, the votes and the node's own state. The other types are equally likely.
fn draw_file(directory: &Path, random: &mut Random) -> Result<(PathBuf, Vec<u8>)> {
    let mut by_type = BTreeMap::<String, Vec<_>>::new();
    for path in files(directory)? {
        let (name, bytes) =
            (path.file_name().unwrap_or_default().to_string_lossy(), fs::read(&path)?);
        if bytes.iter().any(|byte| *byte != 0) {
            let letters = name.chars().filter(char::is_ascii_alphabetic).collect();
            by_type.entry(letters).or_default().push((path, bytes));
        }
    }
    let tables = by_type.remove("sst");
    let others: Vec<_> = by_type.into_values().collect();
    let candidates = match &tables {
        Some(tables) if random.one_in(2) => tables,
        _ if others.is_empty() => return Err(format!("{} has no data", directory.display()).into()),
        _ => random.pick(&others),
    };
    Ok(random.pick(candidates).clone())
}

fn overwrite(file: &File, offset: usize, bytes: &[u8]) -> Result<()> {
    file.write_all_at(bytes, offset as u64)?;
    Ok(file.sync_all()?)
}
