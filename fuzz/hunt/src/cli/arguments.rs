//! The command-line arguments of `hunt`.

use clap::{Args, Parser, Subcommand};

/// Stress tests that look for lost, spurious and silently corrupted data.
///
/// Each suite checks one guarantee. `hunt list` shows the suites, and `hunt SUITE` runs one.
#[derive(Debug, Parser)]
#[command(
    name = "hunt",
    version,
    after_help = "hunt 2 --secs 60          run suite 2 for a minute\n\
hunt power-cut --n 2000   run the power-cut suite for 2,000 power cuts\n\
hunt 2 --seed 7 --n 1     run only seed 7, to replay a failure"
)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the suites and their guarantees.
    List,
    /// Replay every seed that has failed in the past.
    #[command(alias = "kept")]
    Regressions,
    /// Check that failures are detected, by running a suite that always fails.
    Canary,
    /// Enable each planted (deliberately injected) bug in turn and report which suite catches it.
    Planted(PlantedArguments),
    /// Add result lines from standard input, such as those of `fuzz/run`, to fuzz/results.txt.
    Record,
    /// Generate docs/internals/test-results.md from fuzz/results.txt.
    Report(ReportArguments),
    /// SUITE [--seed S] [--secs N | --n N]: run a suite by number or name. See `hunt 2 --help`.
    #[command(external_subcommand)]
    Suite(Vec<String>),
}

#[derive(Args, Debug)]
pub(crate) struct PlantedArguments {
    /// Test only this bug.
    #[arg(long, value_name = "NAME")]
    pub(crate) only: Option<String>,
    /// Skip the slowest bugs and the control run without a bug. A hang or crash counts as a miss.
    #[arg(long)]
    pub(crate) quick: bool,
    /// Time limit for each suite, in seconds.
    #[arg(long, default_value_t = 30)]
    pub(crate) secs: u64,
    /// Save the results in fuzz/results.txt.
    #[arg(long)]
    pub(crate) record: bool,
}

impl PlantedArguments {
    /// Returns the arguments to pass on to the `--cfg planted` build.
    #[cfg(not(planted))]
    pub(crate) fn args(&self) -> Vec<String> {
        let mut args = vec!["--secs".to_owned(), self.secs.to_string()];
        if let Some(only) = &self.only {
            args.extend(["--only".to_owned(), only.clone()]);
        }
        if self.quick {
            args.push("--quick".to_owned());
        }
        if self.record {
            args.push("--record".to_owned());
        }
        args
    }
}

#[derive(Args, Debug)]
pub(crate) struct ReportArguments {
    /// Check that the page is up to date, without writing it.
    #[arg(long)]
    pub(crate) check: bool,
}

/// Run one suite and print its result line. Without --n or --secs, use its nightly budget.
#[derive(Debug, Parser)]
#[command(name = "hunt")]
struct SuiteCommandLine {
    #[command(flatten)]
    arguments: SuiteArguments,
}

#[derive(Args, Debug)]
pub(crate) struct SuiteArguments {
    /// Number or name of the suite.
    #[arg(value_name = "SUITE")]
    pub(crate) suite: String,
    /// First seed. Later cases use consecutive seeds.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Stop after checking this many units (disk images, kills, etc.). 1 runs exactly one case.
    #[arg(long)]
    pub(crate) n: Option<u64>,
    /// Start no new case after this many seconds.
    #[arg(long)]
    pub(crate) secs: Option<u64>,
    /// Number of cases to run in parallel. 0 means one per core.
    #[arg(long, default_value_t = 0)]
    pub(crate) jobs: usize,
    /// Save the result in fuzz/results.txt, which `hunt report` reads.
    #[arg(long)]
    pub(crate) record: bool,
    /// Print the result as JSON.
    #[arg(long)]
    pub(crate) json: bool,
    /// Hide the progress bar.
    #[arg(long)]
    pub(crate) quiet: bool,
}

impl SuiteArguments {
    pub(crate) fn from_args(args: &[String]) -> Result<SuiteArguments, clap::Error> {
        let command_line = std::iter::once("hunt").chain(args.iter().map(String::as_str));
        SuiteCommandLine::try_parse_from(command_line).map(|command_line| command_line.arguments)
    }
}
