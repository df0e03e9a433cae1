//! What all commands use: exit codes, output, escaping and limits.

pub mod exit;
pub(crate) mod limits;
pub mod output;
pub mod system;
pub mod text;

pub use treering_status::duration;
