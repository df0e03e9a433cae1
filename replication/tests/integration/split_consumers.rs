//! Scans and change streams across tablet splits.
