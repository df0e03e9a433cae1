//! Benchmarks that start a cluster of server processes on this machine.
//!
//! ```text
//! cargo build --profile dist
//! cargo run --profile dist -p treering-scenarios --all-features --bin cluster -- \
//!     overload target/dist/treering
//! ```

mod join_latency;
mod overload;
mod process;

use clap::Parser;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

#[derive(Parser)]
enum Benchmark {
    /// Measure latency while a fourth node joins three
    JoinLatency(join_latency::Arguments),
    /// Measure goodput, latency and peak memory under overload
    Overload(overload::Arguments),
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    match Benchmark::parse() {
        Benchmark::JoinLatency(arguments) => join_latency::run(&arguments).await,
        Benchmark::Overload(arguments) => overload::run(&arguments).await,
    }
}
