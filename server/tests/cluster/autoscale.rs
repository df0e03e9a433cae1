//! Tests of autoscale.
