//! Tablet splits: backups.
