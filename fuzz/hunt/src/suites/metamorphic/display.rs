//! Formats operations for failure messages. Keys are escaped and truncated, and values are shown by
//! length.

use super::operations::{Access, Operation, ReadTarget};
use crate::workload::{Change, ChangeKind};
use std::fmt;
use std::ops::Bound;

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = |key: &[u8]| key[..key.len().min(60)].escape_ascii().to_string();
        let write = |Change { keyspace, key: name, kind }: &Change| match kind {
            ChangeKind::Put(value) => {
                format!("put {keyspace}:{} ({} bytes)", key(name), value.len())
            }
            ChangeKind::Merge(operand) => {
                format!("merge {keyspace}:{} {}", key(name), key(operand))
            }
            ChangeKind::Delete => format!("delete {keyspace}:{}", key(name)),
            ChangeKind::DeleteRangeTo(end) => {
                format!("delete {keyspace}:{} to {}", key(name), key(end))
            }
        };
        let read_target = |read_target: &ReadTarget| match read_target.slot {
            Some(slot) => format!("{} at snapshot {slot}", read_target.keyspace_index),
            None => read_target.keyspace_index.to_string(),
        };
        let bound = |bound: &Bound<Vec<u8>>| match bound {
            Bound::Included(name) => format!("[{}]", key(name)),
            Bound::Excluded(name) => format!("({})", key(name)),
            Bound::Unbounded => "..".to_owned(),
        };
        let access = |access: &Access| match access {
            Access::Write(change) => write(change),
            Access::Get(keyspace_index, name) => format!("get {keyspace_index}:{}", key(name)),
            Access::Range(keyspace_index, (start, end)) => {
                format!("range {keyspace_index}:{} to {}", key(start), key(end))
            }
        };
        let format_accesses = |accesses: &[Access]| accesses.iter().map(access).collect::<Vec<_>>();
        match self {
            Operation::Write(change) => f.write_str(&write(change)),
            Operation::Batch(writes) => {
                write!(f, "batch {:?}", writes.iter().map(write).collect::<Vec<_>>())
            }
            Operation::IndexedBatch(accesses) => {
                write!(f, "indexed batch {:?}", format_accesses(accesses))
            }
            Operation::Transaction(slot, accesses) => {
                write!(f, "transaction {slot}: {:?}", format_accesses(accesses))
            }
            Operation::Commit(slot) => write!(f, "commit {slot}"),
            Operation::Ingest(keyspace_index, writes) => {
                write!(
                    f,
                    "ingest {keyspace_index}: {:?}",
                    writes.iter().map(write).collect::<Vec<_>>()
                )
            }
            Operation::ExportAndIngest(target, (start, end), to) => {
                write!(
                    f,
                    "ingest {to}: exported {} {} to {}",
                    read_target(target),
                    key(start),
                    key(end)
                )
            }
            Operation::Get(target, name) => write!(f, "get {}:{}", read_target(target), key(name)),
            Operation::MultiGet(target, names) => {
                let names: Vec<_> = names.iter().map(|name| key(name)).collect();
                write!(f, "multi_get {}:{names:?}", read_target(target))
            }
            Operation::Range(target, (low, high), ends) => {
                write!(f, "range {} {} {} {ends:?}", read_target(target), bound(low), bound(high))
            }
            Operation::Prefix(target, prefix) => {
                write!(f, "prefix {}:{}", read_target(target), key(prefix))
            }
            Operation::Cursor(target, (low, high), moves) => {
                let bounds = [low, high].map(|bound| bound.as_deref().map(key));
                write!(f, "cursor {} {bounds:?} {moves:?}", read_target(target))
            }
            Operation::FullScan(target) => write!(f, "full scan {}", read_target(target)),
            Operation::Snapshot(slot) => write!(f, "snapshot {slot}"),
            Operation::Release(slot) => write!(f, "release {slot}"),
            Operation::CreateKeyspace => f.write_str("create a keyspace"),
            Operation::DropKeyspace => f.write_str("drop a keyspace"),
            Operation::SetOptions(keyspace_index, options) => {
                write!(f, "set options of {keyspace_index}: {options:?}")
            }
            Operation::EndPhase => f.write_str("end of phase"),
        }
    }
}
