//! Reads and writes the files of one archive.

pub(crate) mod catalogs;
pub(crate) mod damage;
mod files;
pub(crate) mod inventory;
pub(crate) mod tree;

pub(crate) use files::{READ_DEPTH, Repository, to_json};
