//! Tests of founders.
