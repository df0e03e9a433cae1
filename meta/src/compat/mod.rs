//! Adapters for released programs.

mod renamed;
