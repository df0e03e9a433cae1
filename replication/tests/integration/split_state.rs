//! Tablet splits in the cluster state.
