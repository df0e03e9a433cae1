//! Writes the seed inputs of every fuzz target to `DIRECTORY/TARGET/seed-NN`. Other files in those
//! directories are not changed.
//!
//! ```text
//! cargo run -p treering-fuzz-targets --bin seeds -- fuzz/corpus
//! ```

use std::error::Error;
use std::path::Path;
use treering_fuzz_targets::TARGETS;

fn main() -> Result<(), Box<dyn Error>> {
    let directory = std::env::args().nth(1).ok_or("usage: seeds DIRECTORY")?;
    for target in TARGETS {
        let target_directory = Path::new(&directory).join(target.name);
        std::fs::create_dir_all(&target_directory)?;
        let seeds = (target.seeds)();
        for (number, seed) in seeds.iter().enumerate() {
            std::fs::write(target_directory.join(format!("seed-{number:02}")), seed)?;
        }
        let bytes: usize = seeds.iter().map(Vec::len).sum();
        println!("{:12} {:3} seeds {bytes:8} bytes", target.name, seeds.len());
    }
    Ok(())
}
