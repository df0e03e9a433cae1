//! Records every call to a simulated disk, injects faults into selected calls, and tracks how the
//! storage engine must react.
//!
//! The probe is installed as a fault rule that the disk evaluates on every call. It therefore sees
//! the call and file that each fault hit, and every later access to that file.

use super::consequence::{Consequence, InjectedError, TargetFile, consequence};
use super::injection::{Injection, InjectionKind};
use crate::runner::TestFailure;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use treering_lsm::file::name::{self, FileKind};
use treering_lsm::io::sim::{Call, Fault, FaultKind, SimDisk};

#[derive(Debug, Default)]
struct CallLog {
    calls: Vec<(Call, TargetFile)>,
    injected_errors: Vec<InjectedError>,
    /// Files with a failed sync, or a failed WAL or manifest write, since the database was last
    /// opened.
    failed_files: Vec<FileKind>,
    /// The first forbidden access to one of those files.
    violation: Option<TestFailure>,
    worst_consequence: Option<Consequence>,
    has_panicked: bool,
}

/// A handle to the call trace and injected errors of one simulated disk.
#[derive(Clone, Debug)]
pub struct FaultProbe {
    log: Arc<Mutex<CallLog>>,
}

impl FaultProbe {
    /// Installs a probe on `disk` that injects `injection`, if given. The probe panics after
    /// `calls_max` disk calls, on the assumption that the engine is looping.
    pub fn arm(disk: &SimDisk, injection: Option<Injection>, calls_max: usize) -> FaultProbe {
        let log = Arc::new(Mutex::new(CallLog::default()));
        let probe = FaultProbe { log: Arc::clone(&log) };
        let matcher = move |call: Call, path: &Path| {
            let target = path.file_name().and_then(|name| name::parse(&name.to_string_lossy()));
            let mut log = lock(&log);
            let index = log.calls.len();
            if index >= calls_max && !log.has_panicked {
                log.has_panicked = true;
                drop(log);
                panic!("probable infinite loop: more than {calls_max} disk calls");
            }
            log.observe(call, target);
            let Some(injection) = injection else { return false };
            let index = index as u64;
            let is_due =
                if injection.once { index == injection.index } else { index >= injection.index };
            let injected = is_due && injection.kind.applies_to(call);
            if injected {
                log.record_injection(call, target, injection.kind);
            }
            injected
        };
        let fault =
            injection.map_or(Fault::Error(libc::EIO), |injection| injection.kind.to_fault());
        disk.fail_matching(matcher, fault, false);
        probe
    }

    /// Returns the number of disk calls so far.
    pub fn call_count(&self) -> usize {
        lock(&self.log).calls.len()
    }

    /// Returns all disk calls so far, in order.
    pub fn trace(&self) -> Vec<(Call, TargetFile)> {
        lock(&self.log).calls.clone()
    }

    /// Returns disk call number `index`, if it has happened.
    pub fn call_at(&self, index: usize) -> Option<(Call, TargetFile)> {
        lock(&self.log).calls.get(index).copied()
    }

    /// Returns the injected errors, starting at index `start`. Faults that do not fail the call are
    /// not included.
    pub fn injected_errors(&self, start: usize) -> Vec<InjectedError> {
        lock(&self.log).injected_errors[start..].to_vec()
    }

    /// Returns the number of injected errors.
    pub fn injected_count(&self) -> usize {
        lock(&self.log).injected_errors.len()
    }

    /// Returns the most severe consequence of the errors injected since the database was last
    /// opened.
    pub fn consequence(&self) -> Consequence {
        lock(&self.log).worst_consequence.unwrap_or(Consequence::None)
    }

    /// Checks that the engine did not keep using a file after a failed write or sync.
    ///
    /// # Errors
    /// Returns the first such access.
    pub fn check(&self) -> Result<(), TestFailure> {
        lock(&self.log).violation.clone().map_or(Ok(()), Err)
    }
}

/// The error with which a disk that lacks shared mappings fails them. No [`InjectionKind`] uses it.
pub(super) const MAP_UNSUPPORTED_ERRNO: i32 = libc::EOPNOTSUPP;

/// Returns the number of faults that have fired, excluding the mapping failures that a workload
/// configures itself.
pub fn fault_count(disk: &SimDisk) -> u64 {
    disk.fault_count() - disk.fault_counts().of_kind(FaultKind::Error(MAP_UNSUPPORTED_ERRNO))
}

fn lock(log: &Mutex<CallLog>) -> MutexGuard<'_, CallLog> {
    log.lock().unwrap_or_else(|poison| poison.into_inner())
}

impl CallLog {
    fn observe(&mut self, call: Call, target: TargetFile) {
        self.calls.push((call, target));
        if call == Call::Lock {
            self.failed_files.clear();
            self.worst_consequence = None;
        }
        let Some(file) = target.filter(|file| self.failed_files.contains(file)) else { return };
        let is_wal_or_manifest = matches!(file, FileKind::Wal(_) | FileKind::Manifest(_));
        let is_forbidden = match call {
            // The mirror promises nothing, so its calls may be repeated.
            _ if matches!(file, FileKind::Mirror(_)) => false,
            Call::Sync | Call::WriteDurable => true,
            Call::Write => is_wal_or_manifest,
            _ => false,
        };
        if is_forbidden && self.violation.is_none() {
            self.violation = Some(format!("{call:?} on {file:?} after a failed write or sync"));
        }
    }

    fn record_injection(&mut self, call: Call, target: TargetFile, kind: InjectionKind) {
        if !kind.is_error() {
            return;
        }
        let index = self.calls.len() - 1;
        let previous = index.checked_sub(1).map(|previous_index| self.calls[previous_index]);
        let injected = InjectedError { call, file: target, index, previous };
        let consequence = consequence(injected, kind);
        self.worst_consequence = self.worst_consequence.max(Some(consequence));
        self.injected_errors.push(injected);
        let is_data_sync =
            matches!(target, Some(FileKind::Table(_) | FileKind::Blob(_))) && call == Call::Sync;
        if let Some(file) =
            target.filter(|_| consequence == Consequence::MustPoison || is_data_sync)
        {
            self.failed_files.push(file);
        }
    }
}
