//! The `treering-tool` program.

use std::io::{BufWriter, stdout};
use std::process::ExitCode;
use std::sync::Arc;
use treering_lsm::io::posix::PosixDisk;

fn main() -> ExitCode {
    treering_tool::main(
        std::env::args_os(),
        Arc::new(PosixDisk::new()),
        &mut BufWriter::new(stdout().lock()),
    )
}
