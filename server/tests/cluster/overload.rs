//! Admission control and memory limits.
