//! Checks of the repository as a whole.

mod layers;
mod line_width;
