//! Tablet splits: clients.
