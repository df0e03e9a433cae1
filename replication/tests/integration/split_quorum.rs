//! Tablet splits in the quorum engine.
