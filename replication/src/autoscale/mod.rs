//! The autoscaling policy.
