//! The state that all handles and background threads of one open database share.
//!
//! [`DbInner`] holds this state. The methods defined here cover health checks, failures, disk
//! space, write throttling and events. Higher layers of `db` add their own methods, which this
//! module never calls.

mod activity;
mod ballast;
mod change_log;
mod environment;
mod expiry_state;
mod failed_attempts;
mod failure;
mod health;
mod inner;
mod notify;
mod reserve;
mod resources;
mod retry_backoff;
mod schedule;
mod space;
mod space_accounts;
mod throttle;
mod wal_handle;

pub use environment::{Background, Environment};

pub(crate) use activity::REVIEW_INTERVAL;
pub(crate) use ballast::Ballast;
pub(crate) use change_log::{
    ChangeBuffer, ChangeFileInfo, ChangeLog, ChangeLookup, scan_change_files,
};
pub(crate) use expiry_state::ExpiryState;
pub(crate) use failed_attempts::Conditions;
pub(crate) use health::Health;
pub(crate) use inner::{CommitState, DbInner};
pub(crate) use resources::Resources;
pub(crate) use schedule::{
    ExclusiveCompactionGuard, FlushAhead, FlushOutput, FrozenGeneration, RECHECK_INTERVAL,
    Schedule, ScheduleState,
};
pub(crate) use space_accounts::{CompactionSpace, Reservation, SpaceAccounts};
pub(crate) use wal_handle::WalHandle;
