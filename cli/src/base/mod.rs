//! What all commands use: exit codes, output, escaping and limits.

pub mod duration;
pub mod exit;
pub(crate) mod limits;
pub mod output;
pub mod system;
pub mod text;
