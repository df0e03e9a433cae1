//! Validation of the configuration.
