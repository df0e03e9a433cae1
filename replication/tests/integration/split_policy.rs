//! The policy that splits tablets.
