//! The top level of the quorum engine: routes events to its parts, and their outcomes onward.

mod events;
mod messages;
mod ownership;

pub use events::Quorum;
