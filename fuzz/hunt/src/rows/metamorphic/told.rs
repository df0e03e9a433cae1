//! Formats operations for failure messages. Keys are escaped and truncated, and values are shown by
//! length.

use super::list::{Act, Look, Operation};
use crate::world::{Change, What};
use std::fmt;
use std::ops::Bound;

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = |key: &[u8]| key[..key.len().min(60)].escape_ascii().to_string();
        let write = |Change { keyspace, key: name, what }: &Change| match what {
            What::Put(value) => format!("put {keyspace}:{} ({} bytes)", key(name), value.len()),
            What::Merge(operand) => format!("merge {keyspace}:{} {}", key(name), key(operand)),
            What::Delete => format!("delete {keyspace}:{}", key(name)),
            What::DeleteTo(end) => format!("delete {keyspace}:{} to {}", key(name), key(end)),
        };
        let look = |look: &Look| match look.slot {
            Some(slot) => format!("{} at snapshot {slot}", look.at),
            None => look.at.to_string(),
        };
        let bound = |bound: &Bound<Vec<u8>>| match bound {
            Bound::Included(name) => format!("[{}]", key(name)),
            Bound::Excluded(name) => format!("({})", key(name)),
            Bound::Unbounded => "..".to_owned(),
        };
        let act = |act: &Act| match act {
            Act::Write(one) => write(one),
            Act::Get(at, name) => format!("get {at}:{}", key(name)),
            Act::Range(at, (start, end)) => format!("range {at}:{} to {}", key(start), key(end)),
        };
        let all = |acts: &[Act]| acts.iter().map(act).collect::<Vec<_>>();
        match self {
            Operation::Write(one) => f.write_str(&write(one)),
            Operation::Batch(writes) => {
                write!(f, "batch {:?}", writes.iter().map(write).collect::<Vec<_>>())
            }
            Operation::IndexedBatch(acts) => write!(f, "indexed batch {:?}", all(acts)),
            Operation::Transaction(number, acts) => {
                write!(f, "transaction {number}: {:?}", all(acts))
            }
            Operation::Commit(number) => write!(f, "commit {number}"),
            Operation::Ingest(at, writes) => {
                write!(f, "ingest {at}: {:?}", writes.iter().map(write).collect::<Vec<_>>())
            }
            Operation::Carry(of, (start, end), to) => {
                write!(f, "ingest {to}: exported {} {} to {}", look(of), key(start), key(end))
            }
            Operation::Get(of, name) => write!(f, "get {}:{}", look(of), key(name)),
            Operation::MultiGet(of, names) => {
                let names: Vec<_> = names.iter().map(|name| key(name)).collect();
                write!(f, "multi_get {}:{names:?}", look(of))
            }
            Operation::Range(of, (low, high), ends) => {
                write!(f, "range {} {} {} {ends:?}", look(of), bound(low), bound(high))
            }
            Operation::Prefix(of, prefix) => write!(f, "prefix {}:{}", look(of), key(prefix)),
            Operation::Walk(of, (low, high), moves) => {
                let bounds = [low, high].map(|bound| bound.as_deref().map(key));
                write!(f, "cursor {} {bounds:?} {moves:?}", look(of))
            }
            Operation::Whole(of) => write!(f, "full scan {}", look(of)),
            Operation::Snapshot(slot) => write!(f, "snapshot {slot}"),
            Operation::Release(slot) => write!(f, "release {slot}"),
            Operation::CreateKeyspace => f.write_str("create a keyspace"),
            Operation::DropKeyspace => f.write_str("drop a keyspace"),
            Operation::SetOptions(at, options) => write!(f, "set options of {at}: {options:?}"),
            Operation::Rest => f.write_str("end of phase"),
        }
    }
}
