//! Demonstrates the autoscaler on one machine. `examples/autoscale/demo` builds and runs it, and
//! `docs/operating/autoscaling.md` describes the checks.

#![allow(clippy::disallowed_methods, reason = "the demonstration reads the clock")]

mod demo;

use clap::Parser;
use std::path::PathBuf;
use std::process::ExitCode;
use tokio::signal::unix::{SignalKind, signal};

#[derive(Parser)]
struct Arguments {
    /// The `treering` program to run
    program: PathBuf,
    /// Kill the metadata leader during the growth and during the drain
    #[arg(long)]
    kill_leader: bool,
}

async fn run(arguments: Arguments) -> demo::Result<()> {
    let Arguments { program, kill_leader } = arguments;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    // Dropping the demonstration stops its nodes.
    tokio::select! {
        result = demo::run(demo::Options { program, kill_leader, is_load_driven: true }) => result,
        _ = tokio::signal::ctrl_c() => Err("interrupted".into()),
        _ = terminate.recv() => Err("terminated".into()),
        _ = hangup.recv() => Err("the terminal was closed".into()),
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    match run(Arguments::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("FAILED: {error}");
            ExitCode::FAILURE
        }
    }
}
