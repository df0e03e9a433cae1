//! Building blocks for the suites: small test databases, workload generators, fault injection, and
//! models of the expected contents.

mod blobs;
mod catalog;
mod change;
mod child;
mod commit_tracker;
mod consequence;
mod examine;
mod expiring;
mod ext4_image;
mod files;
mod fixture;
mod history;
mod injection;
mod keys;
mod ledger;
mod load;
mod options;
mod orphans;
mod probe;
mod range;
mod reopened;
mod scratch_dir;
mod script;
mod script_runner;
mod settle;
mod shape;
mod shared_words;
mod swarm;
mod write_path;

pub use blobs::{BLOB_FLUSHES, BLOB_RELOCATIONS, BlobOptions, count_blob_jobs};
pub use catalog::{PreparedWorkload, VARIANT_COUNT, WORKLOADS, Workload, workloads_of_variant};
pub use change::{Batch, Change, ChangeKind, MapView, bounds, map_view};
pub use child::{CHILD_ARGUMENT, Child, ChildExit, PLANTED_VARIABLE, init_child, set_program};
pub use commit_tracker::{
    AllowedValues, CommitOutcome, CommitTracker, CrashKind, MARKER_PREFIX, marker_key,
};
pub use consequence::{Consequence, InjectedError, TargetFile};
pub use examine::{
    Examination, Expectations, OpenBaseline, examine, examine_open_db, is_corruption_of,
};
pub use expiring::ExpiringKeyspace;
pub use ext4_image::{Ext4Image, PowerCutMethod, external_temp_dir, in_private_mounts};
pub use files::{Files, create_disk, first_changed_file, read_files};
pub use fixture::{Fixture, FixtureSpec, Shutdown};
pub use history::{
    COMMIT_COUNTER_KEY, Commit, Contents, History, contents, fill_batch, random_commit, scan,
    scan_named,
};
pub use injection::{Injection, InjectionKind};
pub use keys::KeyGenerator;
pub use ledger::{KeyId, KeyVersions, Ledger, LedgerLayout};
pub use load::{LoadGenerator, StepError, write_until_failure};
pub use options::{
    DIRECTORY, KEYSPACE_NAMES, keyspace_name, manual_environment, open, other_keyspace_options,
    random_keyspace_options, tiny_options,
};
pub use orphans::check_directory;
pub use probe::{FaultProbe, fault_count};
pub use reopened::check_reopened;
pub use scratch_dir::{ScratchDir, ingestible_changes};
pub use script::{SCRIPT_KEYSPACES, ScriptBuilder, Step};
pub use script_runner::ScriptRunner;
pub use settle::check_settling;
pub use shared_words::SharedWords;
pub use swarm::swarm_weights;
pub use write_path::WritePath;
