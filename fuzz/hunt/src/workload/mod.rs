//! Building blocks for the suites: small test databases, workload generators, fault injection, and
//! models of the expected contents.

mod commit_tracker;
mod scratch_dir;
mod change;
mod child;
mod consequence;
mod examine;
mod files;
mod history;
mod ext4_image;
mod keys;
mod ledger;
mod load;
mod expiring;
mod script_runner;
mod probe;
mod range;
mod reopened;
mod script;
mod options;
mod fixture;
mod orphans;
mod injection;
mod write_path;
mod shared_words;
mod catalog;

pub use commit_tracker::{CommitTracker, MARKER_PREFIX, CommitOutcome, AllowedValues, CrashKind, marker_key};
pub use scratch_dir::{ScratchDir, ingestible_changes};
pub use change::{Batch, Change, MapView, ChangeKind, bounds, map_view};
pub use child::{CHILD_ARGUMENT, Child, ChildExit, PLANTED_VARIABLE, init_child, set_program};
pub use consequence::{Consequence, InjectedError, TargetFile};
pub use examine::{Expectations, Examination, OpenBaseline, examine, examine_open_db, is_corruption_of};
pub use files::{Files, disk_of, files_of, first_changed};
pub use history::{COUNTER, Commit, History, Map, contents, fill_batch, random_commit, scan, scan_named};
pub use ext4_image::{Ext4Image, PowerCutMethod, in_private_mounts, external_temp_dir};
pub use keys::KeyGenerator;
pub use ledger::{KeyVersions, Ledger, KeyId, LedgerLayout};
pub use load::{LoadGenerator, StepError};
pub use expiring::ExpiringKeyspace;
pub use script_runner::ScriptRunner;
pub use probe::{FaultProbe, faults_fired};
pub use reopened::check_reopened;
pub use script::{SCRIPT_KEYSPACES, ScriptBuilder, Step};
pub use options::{
    DIRECTORY, KEYSPACE_NAMES, draw_keyspace_options, keyspace_name, open, other_options, tiny_options,
};
pub use fixture::{FixtureSpec, Shutdown, Fixture};
pub use orphans::check_directory;
pub use injection::{InjectionKind, Injection};
pub use write_path::WritePath;
pub use shared_words::SharedWords;
pub use catalog::{PreparedWorkload, VARIANTS, WORKLOADS, Workload, variant};
