//! Checks of the repository as a whole.
#![allow(clippy::unwrap_used, reason = "test code")]

mod cli_reference;
mod getting_started;
mod layers;
mod line_width;
mod links;
mod monitoring;
mod process;
mod reference;
