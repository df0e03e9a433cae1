//! `treering`: a node, its client, and its operator's tool.

mod allocator;

use allocator::Allocator;
use clap::Parser;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> std::process::ExitCode {
    Allocator::configure();
    treering_server::command::Program::parse().run()
}
