//! Tablet splits: admin.
