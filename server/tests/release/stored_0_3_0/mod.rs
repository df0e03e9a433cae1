//! Everything that 0.3.0 stored opens with all its contents.

mod copies;
mod engine;
mod nodes;
