//! Faults of the metadata group.
