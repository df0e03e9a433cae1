//! The manifest of a cluster backup: the keyspace definitions, and the size and checksum of each
//! data file. `docs/operating/backup.md` specifies the format.
//!
//! ```text
//! treering cluster backup 1\n | JSON \n | CRC-32C of all preceding bytes, 8 hex digits \n
//! ```

use super::sync_directory;
use crate::base::exit::{CommandError, Exit, Result};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::path::Path;
use treering_client::proto::{ChangeRetention, KeyspaceStatus, NodeStatus};

/// The manifest of a complete backup.
pub(crate) const MANIFEST: &str = "MANIFEST";
/// The manifest of a backup in progress, whose summaries are not filled in yet.
pub(crate) const PLAN: &str = "PLAN";
/// The extension of a file until it is complete and synced.
pub(super) const TEMPORARY: &str = "tmp";
const TITLE: &str = "treering cluster backup ";
const VERSION: &str = "1";
/// Enough for the largest number of keyspaces, all with the `local` engine, on the most nodes.
const MANIFEST_BYTES_MAX: u64 = 128 << 20;
/// The maximum number of files of a replicated keyspace. Like tablet counts, it is a power of 2.
const FILE_COUNT_MAX: u32 = 64;

/// The summaries of data files, by file number.
pub(super) type Summaries = BTreeMap<u32, Summary>;

#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Manifest {
    pub(crate) cluster: String,
    pub(crate) cluster_id: u64,
    /// The version of the cluster metadata when the backup began.
    pub(crate) epoch: u64,
    /// When the first run began, in milliseconds since the Unix epoch.
    pub(crate) started_ms: u64,
    /// `None` without raft keyspaces, and in the backups of version 0.2.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) snapshot: Option<Snapshot>,
    pub(crate) keyspaces: Vec<KeyspaceFiles>,
}

/// Whether the files of the raft keyspaces form a snapshot.
#[derive(Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Snapshot {
    /// They will once the changes are merged. Only a plan has this state.
    Held(Hold),
    Complete,
    Skipped,
}

/// A lease on the changes of the raft keyspaces.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Hold {
    pub(super) id: u64,
    /// By keyspace, a position in its change stream from before its scan.
    pub(super) cursors: BTreeMap<String, Bytes>,
}

#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct KeyspaceFiles {
    pub(crate) definition: Definition,
    /// For the `local` engine, the nodes that were down.
    pub(crate) absent_nodes: Vec<u64>,
    pub(crate) files: Vec<DataFile>,
}

/// The settings of a keyspace.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are those of `KeyspaceStatus`")]
pub struct Definition {
    /// The ID in the original cluster, or `None` if a node of version 0.1.0 reported the keyspace.
    pub id: Option<u32>,
    pub name: String,
    pub engine: String,
    /// The replication factor, or 0 if it is set per datacenter.
    pub replicas: u32,
    pub datacenters: BTreeMap<String, u32>,
    pub tablets: u32,
    pub last_writer_wins: bool,
    pub sloppy: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub change_retention: Option<Retention>,
}

/// The settings of a keyspace's change stream.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Retention {
    pub(crate) keep_ms: u64,
    pub(crate) bytes_max: u64,
    pub(crate) old_values: bool,
}

impl Retention {
    /// Creates the settings from their fields.
    pub fn new(keep_ms: u64, bytes_max: u64, old_values: bool) -> Retention {
        Retention { keep_ms, bytes_max, old_values }
    }

    pub(crate) fn to_proto(self) -> ChangeRetention {
        let Retention { keep_ms, bytes_max, old_values } = self;
        ChangeRetention { keep_ms, bytes_max, old_values }
    }
}

/// A file with the entries of consecutive tablets.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct DataFile {
    pub(crate) number: u32,
    /// For the `local` engine, the node whose entries these are.
    pub(crate) node: Option<u64>,
    pub(crate) tablets: std::ops::Range<u32>,
    #[serde(flatten)]
    pub(crate) summary: Summary,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Summary {
    pub(crate) entries: u64,
    /// The size of the file.
    pub(crate) bytes: u64,
    /// The checksum of the whole file.
    pub(crate) crc32c: u32,
}

impl Definition {
    pub(crate) fn of(status: &KeyspaceStatus) -> Definition {
        Definition {
            id: status.id,
            name: status.name.clone(),
            engine: status.engine.clone(),
            replicas: status.replicas,
            datacenters: status.datacenters.clone().into_iter().collect(),
            tablets: status.tablets.len() as u32,
            last_writer_wins: status.last_writer_wins,
            sloppy: status.sloppy,
            change_retention: status
                .change_retention
                .map(|it| Retention::new(it.keep_ms, it.bytes_max, it.old_values)),
        }
    }

    /// Returns true if each node has its own entries.
    pub fn is_local(&self) -> bool {
        self.engine == "local"
    }

    /// Returns true if each tablet is a Raft group.
    pub fn is_raft(&self) -> bool {
        self.engine == "raft"
    }

    /// Returns false if `other` is known to be another keyspace of the same name.
    pub(super) fn can_be(&self, other: &Definition) -> bool {
        self.id.zip(other.id).is_none_or(|(one, other)| one == other)
            && (&self.engine, self.tablets, self.last_writer_wins)
                == (&other.engine, other.tablets, other.last_writer_wins)
    }
}

impl DataFile {
    pub(crate) fn name(&self) -> String {
        format!("{:06}.zst", self.number)
    }
}

/// Returns the error for a file of a backup that fails verification.
pub(super) fn corrupt(path: &Path, detail: impl Display) -> CommandError {
    Exit::Failed.with_message(format!(
        "{} is corrupt ({detail}); copy the file again, or use another backup",
        path.display()
    ))
}

/// Opens a file of a backup, and returns it with its size.
pub(super) fn open(path: &Path) -> Result<(File, u64)> {
    match File::open(path).and_then(|file| Ok((file.metadata()?.len(), file))) {
        Ok((bytes, file)) => Ok((file, bytes)),
        Err(error) if error.kind() == ErrorKind::NotFound => Err(Exit::Failed.with_message(
            format!("{} is missing; copy the file again, or use another backup", path.display()),
        )),
        Err(error) => Err(CommandError::file(path)(error)),
    }
}

fn trailer(body: &[u8]) -> String {
    format!("{:08x}\n", crc32c::crc32c(body))
}

impl Manifest {
    /// Adds a keyspace to a plan, and divides it into files.
    pub(super) fn add_keyspace(&mut self, definition: Definition, nodes: &[NodeStatus]) {
        let mut number = self.files().next_back().map_or(0, |(_, file)| file.number);
        let mut file = |node, tablets| {
            number += 1;
            DataFile { number, node, tablets, summary: Summary::default() }
        };
        let count = definition.tablets;
        let (files, absent_nodes) = if definition.is_local() {
            let ids =
                |is_down| nodes.iter().filter(move |it| it.is_down == is_down).map(|it| it.id);
            (ids(false).map(|id| file(Some(id), 0..count)).collect(), ids(true).collect())
        } else {
            let step = count.div_ceil(FILE_COUNT_MAX);
            let firsts = (0..count).step_by(step as usize);
            (firsts.map(|first| file(None, first..first + step)).collect(), Vec::new())
        };
        self.keyspaces.push(KeyspaceFiles { definition, absent_nodes, files });
    }

    pub(super) fn files(&self) -> impl DoubleEndedIterator<Item = (&Definition, &DataFile)> {
        self.keyspaces.iter().flat_map(|it| it.files.iter().map(|file| (&it.definition, file)))
    }

    pub(super) fn raft_files(&self) -> impl Iterator<Item = (&Definition, &DataFile)> {
        self.files().filter(|(definition, _)| definition.is_raft())
    }

    pub(super) fn raft_keyspaces(&self) -> impl Iterator<Item = &KeyspaceFiles> {
        self.keyspaces.iter().filter(|keyspace| keyspace.definition.is_raft())
    }

    /// Reads and verifies a manifest.
    pub(crate) fn read(path: &Path) -> Result<Manifest> {
        let (mut file, size) = open(path)?;
        if size > MANIFEST_BYTES_MAX {
            return Err(corrupt(path, "too large"));
        }
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).map_err(CommandError::file(path))?;
        Manifest::decode(&bytes, path)
    }

    /// Verifies and decodes the contents of the manifest at `path`.
    pub(super) fn decode(bytes: &[u8], path: &Path) -> Result<Manifest> {
        let checked = bytes.split_last_chunk::<9>();
        let checked = checked.filter(|(body, end)| trailer(body).as_bytes() == *end);
        let (body, _) = checked.ok_or_else(|| corrupt(path, "checksum mismatch"))?;
        let text = str::from_utf8(body).ok();
        let parts = text.and_then(|text| text.strip_prefix(TITLE)?.split_once('\n'));
        match parts.ok_or_else(|| corrupt(path, "no header"))? {
            (VERSION, json) => serde_json::from_str(json).map_err(|error| corrupt(path, error)),
            (version, _) => Err(Exit::Failed.with_message(format!(
                "{} has format version {version:?}, and this program reads version {VERSION}; use \
                 a newer version of Treering",
                path.display()
            ))),
        }
    }

    pub(super) fn encode(&self) -> String {
        let json = serde_json::to_string_pretty(self).expect("a manifest is serializable");
        let mut text = format!("{TITLE}{VERSION}\n{json}\n");
        text += &trailer(text.as_bytes());
        text
    }

    /// Writes the manifest atomically and durably.
    pub(super) fn write(&self, directory: &Path, name: &str) -> Result<()> {
        let path = directory.join(name);
        let temporary = path.with_extension(TEMPORARY);
        let write = || {
            let mut file = File::create(&temporary)?;
            file.write_all(self.encode().as_bytes())?;
            file.sync_all()?;
            std::fs::rename(&temporary, &path)
        };
        write().map_err(CommandError::file(&temporary))?;
        sync_directory(directory)
    }
}
