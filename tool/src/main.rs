//! The `treering-tool` program.

use std::io::{BufWriter, stdout};
use std::process::ExitCode;

fn main() -> ExitCode {
    treering_tool::main(std::env::args_os(), &mut BufWriter::new(stdout().lock()))
}
