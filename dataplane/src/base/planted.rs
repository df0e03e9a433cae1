//! Planted server bugs, for mutation testing: they check that the fault tests on real processes
//! (`tests/faults`) detect bugs in code that the cluster simulator does not run.
//!
//! This works like `treering_replication::base::planted`. A build with `--cfg planted` contains the
//! bugs below, and the environment variable `TREERING_PLANTED` enables one of them. In other builds
//! `planted` is always `false`, and the variable is ignored.

macro_rules! bugs {
    ($($bug:ident = $name:literal: $what:literal;)*) => {
        /// A planted bug.
        #[derive(Clone, Copy, Debug, Eq, PartialEq)]
        pub enum Bug {
            $(#[doc = $what] $bug,)*
        }

        /// The name of every planted bug.
        #[cfg(planted)]
        const NAMES: &[&str] = &[$($name,)*];
    };
}

bugs! {
    SyncSkipped = "sync-skipped":
        "group commit acknowledges writes without syncing the WAL";
    QuorumParsedAsOne = "quorum-parsed-as-one":
        "a request at QUORUM is executed at ONE";
    LinearizableParsedAsQuorum = "linearizable-parsed-as-quorum":
        "a request at LINEARIZABLE is executed at QUORUM";
    EmptyContextDropped = "empty-context-dropped":
        "an empty causal context is treated as absent, which makes the write blind";
    OperationIdDropped = "operation-id-dropped":
        "a write loses its operation ID and age, so a retry is a new write";
    UnknownReportedAsTimedOut = "unknown-reported-as-timed-out":
        "a write with an unknown outcome is reported as not applied";
    DirectReadAtQuorum = "direct-read-at-quorum":
        "the local replica serves QUORUM reads on its own";
    PipeIdTruncated = "pipe-id-truncated":
        "a Pipe response carries only the low byte of its request's ID";
}

/// The enabled bug's index in `NAMES`.
#[cfg(planted)]
static ENABLED: std::sync::OnceLock<usize> = std::sync::OnceLock::new();

/// Enables the bug that `TREERING_PLANTED` names, which may also be one of the replication crate.
/// Returns an exit code if the program should end instead: after it has printed the names of the
/// server's bugs for the value `list`, or if the name is unknown.
#[cfg(planted)]
pub fn enable_from_environment() -> Option<std::process::ExitCode> {
    let name = std::env::var("TREERING_PLANTED").ok()?;
    if name == "list" {
        println!("{}", NAMES.join("\n"));
        return Some(std::process::ExitCode::SUCCESS);
    }
    if let Some(index) = NAMES.iter().position(|bug| *bug == name) {
        ENABLED.get_or_init(|| index);
    } else if !treering_replication::base::planted::wake(Some(&name)) {
        eprintln!(
            "TREERING_PLANTED names an unknown bug, {name:?}; set it to `list` for the names"
        );
        return Some(std::process::ExitCode::from(2));
    }
    None
}

/// Returns true if `bug` is enabled. Always `false` without `--cfg planted`.
#[inline(always)]
pub fn planted(bug: Bug) -> bool {
    #[cfg(planted)]
    return ENABLED.get() == Some(&(bug as usize));
    #[cfg(not(planted))]
    {
        let _bug = bug;
        false
    }
}

/// Returns true if `TREERING_PANIC_ON_ERROR` names `task`, which must then panic when it reports a
/// recoverable error. This lets tests fail a task of a real node. It needs `--cfg planted`.
pub(crate) fn panics_on_error(task: &str) -> bool {
    cfg!(planted) && std::env::var("TREERING_PANIC_ON_ERROR").is_ok_and(|it| it == task)
}
