//! Programs that were written against the releases. They use only released names, and must keep
//! passing unchanged.

mod driver_0_2;
mod engine_0_1;
mod engine_0_2;
