//! The YCSB core workloads (Cooper et al., "Benchmarking Cloud Serving Systems with YCSB", 2010).

use crate::keys::{Zipf, share};
use clap::ValueEnum;
use treering_random::Random;

/// Maximum number of records per scan. This is YCSB's default.
const SCAN_COUNT_MAX: u64 = 100;

/// A mix of operations.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub(crate) enum Workload {
    /// 50% reads, 50% updates
    A,
    /// 95% reads, 5% updates
    B,
    /// 100% reads
    C,
    /// 95% reads, mostly of recent inserts, 5% inserts
    D,
    /// 95% scans of up to 100 records, 5% inserts
    E,
    /// 50% reads, 50% read-modify-writes
    F,
    /// 100% updates (not a YCSB workload)
    Puts,
}

/// One operation of a workload. The first field is the record number.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Operation {
    /// Reads a record.
    Read(u64),
    /// Overwrites a record.
    Update(u64),
    /// Writes a new record.
    Insert,
    /// Scans from a record. The second field is the maximum number of records to read.
    Scan(u64, u64),
    /// Reads a record and then overwrites it.
    Modify(u64),
}

impl Operation {
    /// Returns the name of the operation in reports.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Operation::Read(_) => "read",
            Operation::Update(_) => "update",
            Operation::Insert => "insert",
            Operation::Scan(..) => "scan",
            Operation::Modify(_) => "read-modify-write",
        }
    }
}

impl Workload {
    /// Returns the next operation over `count` existing records. Records are selected uniformly if
    /// `zipf` is `None`.
    pub(crate) fn next(self, zipf: Option<&Zipf>, count: u64, chance: &mut Random) -> Operation {
        let roll = share(chance);
        let popular = |chance: &mut Random| match zipf {
            Some(zipf) => zipf.record(chance).min(count - 1),
            None => chance.below(count),
        };
        match self {
            Workload::Puts => Operation::Update(popular(chance)),
            Workload::A if roll < 0.5 => Operation::Update(popular(chance)),
            Workload::B if roll < 0.05 => Operation::Update(popular(chance)),
            Workload::D | Workload::E if roll < 0.05 => Operation::Insert,
            Workload::D => Operation::Read(match zipf {
                Some(zipf) => count - 1 - zipf.rank(chance).min(count - 1),
                None => popular(chance),
            }),
            Workload::E => Operation::Scan(popular(chance), 1 + chance.next_u64() % SCAN_COUNT_MAX),
            Workload::F if roll < 0.5 => Operation::Modify(popular(chance)),
            _ => Operation::Read(popular(chance)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_workload_has_its_mix() {
        let (zipf, mut chance) = (Zipf::new(100), Random::new(3));
        let mut named_share = |workload: Workload, name: &str| {
            let named =
                (0..20_000).filter(|_| workload.next(Some(&zipf), 100, &mut chance).name() == name);
            named.count() as f64 / 20_000.0
        };
        for (workload, name, wanted) in [
            (Workload::A, "update", 0.5),
            (Workload::Puts, "update", 1.0),
            (Workload::B, "read", 0.95),
            (Workload::C, "read", 1.0),
            (Workload::D, "insert", 0.05),
            (Workload::E, "scan", 0.95),
            (Workload::F, "read-modify-write", 0.5),
        ] {
            assert!((named_share(workload, name) - wanted).abs() < 0.02, "{workload:?}");
        }
    }
}
