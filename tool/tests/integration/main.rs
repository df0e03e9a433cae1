//! Tests that run `treering-tool` on databases in temporary directories.
#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "tests fail by panicking, and use real files"
)]

mod blob_files;
mod common;
mod inspect;
mod live;
mod repair;
