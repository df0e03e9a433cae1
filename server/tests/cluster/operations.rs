//! Logs, status output and clock skew.
