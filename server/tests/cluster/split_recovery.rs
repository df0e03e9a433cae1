//! Tablet splits: recovery.
