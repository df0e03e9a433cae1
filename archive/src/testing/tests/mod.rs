//! The tests, by subject.

mod clocks;
mod costs;
mod damage;
mod encryption;
mod failover;
mod golden;
mod ownership;
mod progress;
mod pruning;
mod read_check;
mod selection;
mod simulation;
mod splits;

use crate::{ErrorKind, Result};

/// A time that no test reaches.
const LONG_MS: u64 = 1_800_000;

#[track_caller]
fn assert_fails<T>(result: Result<T>, kind: ErrorKind, text: &str) {
    let error = result.map(drop).unwrap_err();
    assert!(error.kind == kind && error.message.contains(text), "{error:?} lacks {text:?}");
}
