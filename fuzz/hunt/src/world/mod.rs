//! Building blocks for the suites: small test databases, workload generators, fault injection, and
//! models of the expected contents.

mod account;
mod aside;
mod change;
mod child;
mod consequence;
mod examine;
mod files;
mod history;
mod image;
mod keys;
mod ledger;
mod load;
mod passing;
mod play;
mod probe;
mod range;
mod reopened;
mod script;
mod sizes;
mod specimen;
mod strays;
mod strike;
mod way;
mod words;
mod workload;

pub use account::{Account, MARKS, Outcome, Possible, Promise, mark};
pub use aside::{Aside, sorted};
pub use change::{Batch, Change, Shown, What, bounds, shown};
pub use child::{CHILD, Child, End, PLANTED, begin, set_program};
pub use consequence::{Consequence, Hit, Touched};
pub use examine::{Allowed, Answer, Known, examine, interrogate, is_corruption_of};
pub use files::{Files, disk_of, files_of, first_changed};
pub use history::{COUNTER, Commit, History, Map, contents, filled, make_commit, scan, scan_named};
pub use image::{Image, Plug, in_private_mounts, outside_directory};
pub use keys::Keys;
pub use ledger::{Expected, Ledger, Place, Plan};
pub use load::{Load, Trouble};
pub use passing::Passing;
pub use play::Player;
pub use probe::{Probe, struck};
pub use reopened::check_reopened;
pub use script::{KEYSPACES, Scribe, Step};
pub use sizes::{
    DIRECTORY, NAMES, draw_keyspace_options, keyspace_name, open, other_options, tiny_options,
};
pub use specimen::{Recipe, Rest, Specimen};
pub use strays::check_directory;
pub use strike::{Kind, Strike};
pub use way::Way;
pub use words::Words;
pub use workload::{Prepared, VARIANTS, WORKLOADS, Workload, variant};
