//! Balancing by load.
