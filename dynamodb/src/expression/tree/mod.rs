//! Expressions whose placeholders are resolved. Conditions and updates are sent to the leader, so
//! their variants may only be appended.

pub(super) mod checks;
pub(super) mod condition;
mod edit;
pub(super) mod evaluate;
pub(super) mod footprint;
pub(super) mod key_condition;
pub(super) mod path;
pub(super) mod projection;
pub(super) mod term;
pub(super) mod update;
