//! The files of a bucket or a directory.

mod directory;
mod location;
mod name;
mod s3;
mod store;
#[cfg(test)]
mod tests;

pub use location::{Location, Opener};
pub use s3::{Bucket, ObjectReader, ObjectWriter};
pub use store::Store;
