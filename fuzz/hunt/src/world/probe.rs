//! Records every call to a simulated disk, injects faults into selected calls, and tracks how the
//! storage engine must react.
//!
//! The probe is installed as a fault rule that the disk evaluates on every call. It therefore sees
//! the call and file that each fault hit, and every later access to that file.

use super::consequence::{Consequence, Hit, Touched, consequence};
use super::strike::{Kind, Strike};
use crate::drive::Failure;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use treering_lsm::file::name::{self, FileKind};
use treering_lsm::io::sim::{Call, Fault, FaultKind, SimDisk};

#[derive(Debug, Default)]
struct Log {
    calls: Vec<(Call, Touched)>,
    hits: Vec<Hit>,
    /// Files with a failed sync, or a failed WAL or manifest write, since the database was last
    /// opened.
    failed: Vec<FileKind>,
    /// The first forbidden access to one of those files.
    violation: Option<Failure>,
    worst: Option<Consequence>,
    silent: bool,
}

/// A handle to the call trace and injected errors of one simulated disk.
#[derive(Clone, Debug)]
pub struct Probe {
    log: Arc<Mutex<Log>>,
}

impl Probe {
    /// Installs a probe on `disk` that injects `injection`, if given. The probe panics after
    /// `calls_max` disk calls, on the assumption that the engine is looping.
    pub fn arm(disk: &SimDisk, strike: Option<Strike>, calls_max: usize) -> Probe {
        let log = Arc::new(Mutex::new(Log::default()));
        let probe = Probe { log: Arc::clone(&log) };
        let matcher = move |call: Call, path: &Path| {
            let place = path.file_name().and_then(|name| name::parse(&name.to_string_lossy()));
            let mut log = lock(&log);
            let index = log.calls.len();
            if index >= calls_max && !log.silent {
                log.silent = true;
                drop(log);
                panic!("probable infinite loop: more than {calls_max} disk calls");
            }
            log.observe(call, place);
            let Some(strike) = strike else { return false };
            let index = index as u64;
            let due = if strike.once { index == strike.index } else { index >= strike.index };
            let hit = due && strike.kind.meets(call);
            if hit {
                log.strike(call, place, strike.kind);
            }
            hit
        };
        let fault = strike.map_or(Fault::Error(libc::EIO), |strike| strike.kind.fault());
        disk.fail_matching(matcher, fault, false);
        probe
    }

    /// Returns the number of disk calls so far.
    pub fn calls(&self) -> usize {
        lock(&self.log).calls.len()
    }

    /// Returns all disk calls so far, in order.
    pub fn trace(&self) -> Vec<(Call, Touched)> {
        lock(&self.log).calls.clone()
    }

    /// Returns the injected errors, starting at index `from`. Faults that do not fail the call are
    /// not included.
    pub fn hits(&self, from: usize) -> Vec<Hit> {
        lock(&self.log).hits[from..].to_vec()
    }

    /// Returns the number of injected errors.
    pub fn hit_count(&self) -> usize {
        lock(&self.log).hits.len()
    }

    /// Returns the most severe consequence of the errors injected since the database was last
    /// opened.
    pub fn consequence(&self) -> Consequence {
        lock(&self.log).worst.unwrap_or(Consequence::None)
    }

    /// Checks that the engine did not keep using a file after a failed write or sync.
    ///
    /// # Errors
    /// Returns the first such access.
    pub fn check(&self) -> Result<(), Failure> {
        lock(&self.log).violation.clone().map_or(Ok(()), Err)
    }
}

/// The error with which a disk that lacks shared mappings fails them. No [`InjectionKind`] uses it.
pub(super) const NO_MAPS: i32 = libc::EOPNOTSUPP;

/// Returns the number of faults that have fired, excluding the mapping failures that a workload
/// configures itself.
pub fn struck(disk: &SimDisk) -> u64 {
    disk.fired() - disk.fired_by().of_kind(FaultKind::Error(NO_MAPS))
}

fn lock(log: &Mutex<Log>) -> MutexGuard<'_, Log> {
    log.lock().unwrap_or_else(|poison| poison.into_inner())
}

impl Log {
    fn observe(&mut self, call: Call, place: Touched) {
        self.calls.push((call, place));
        if call == Call::Lock {
            self.failed.clear();
            self.worst = None;
        }
        let Some(file) = place.filter(|file| self.failed.contains(file)) else { return };
        let is_log = matches!(file, FileKind::Wal(_) | FileKind::Manifest(_));
        let bad = match call {
            Call::Sync | Call::WriteDurable => true,
            Call::Write => is_log,
            _ => false,
        };
        if bad && self.violation.is_none() {
            self.violation = Some(format!("{call:?} on {file:?} after a failed write or sync"));
        }
    }

    fn strike(&mut self, call: Call, place: Touched, kind: Kind) {
        if !kind.is_error() {
            return;
        }
        let index = self.calls.len() - 1;
        let after = index.checked_sub(1).map(|before| self.calls[before]);
        let hit = Hit { call, place, index, after };
        let consequence = consequence(hit, kind);
        self.worst = self.worst.max(Some(consequence));
        self.hits.push(hit);
        let of_table = matches!(place, Some(FileKind::Table(_))) && call == Call::Sync;
        if let Some(file) = place.filter(|_| consequence == Consequence::MustPoison || of_table) {
            self.failed.push(file);
        }
    }
}
