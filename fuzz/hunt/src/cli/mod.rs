//! The `hunt` command line: parses the arguments, runs the command and prints the results.

mod arguments;
mod planted;
mod progress;

use arguments::{Arguments, Command, SuiteArguments};
use clap::Parser;
use progress::Progress;
use std::process::ExitCode;
use std::time::Duration;
use treering_hunt::report::{self, PAGE_PATH};
use treering_hunt::results;
use treering_hunt::runner::{
    Budget, RunResult, Suite, Verdict, regression_seeds, run, save_regression_seed,
};
use treering_hunt::suites::{CANARY, SUITES, find};

/// The exit code of an inconclusive run: no fault fired, or this machine cannot run the suite.
const EXIT_INCONCLUSIVE: u8 = 2;

pub(crate) fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let result = match arguments.command {
        Command::List => list_suites(),
        Command::Regressions => replay_regressions(),
        Command::Canary => run_canary(),
        Command::Planted(arguments) => planted::run(&arguments),
        Command::Record => record_stdin(),
        Command::Report(arguments) => write_report(arguments.check),
        Command::Suite(args) => match SuiteArguments::from_args(&args) {
            Ok(arguments) => run_suite(&arguments),
            Err(error) => error.exit(),
        },
    };
    match result {
        Ok(code) => code,
        Err(error) => {
            eprintln!("hunt: {error}");
            ExitCode::FAILURE
        }
    }
}

fn list_suites() -> Result<ExitCode, String> {
    for suite in SUITES {
        println!("{:>3}  {:<17} {}", suite.number, suite.name, suite.guarantee);
    }
    Ok(ExitCode::SUCCESS)
}

fn run_suite(arguments: &SuiteArguments) -> Result<ExitCode, String> {
    let suite = find(&arguments.suite).ok_or_else(|| {
        format!("unknown suite {:?}; run `hunt list` to see all suites", arguments.suite)
    })?;
    let has_limit = arguments.n.is_some() || arguments.secs.is_some();
    let budget = Budget {
        seed: arguments.seed,
        // `--n 1` replays a failure, so it runs exactly one case, even on several threads.
        cases: (arguments.n == Some(1)).then_some(1),
        units: arguments.n.or((!has_limit).then_some(suite.nightly_units)),
        time: arguments.secs.map(Duration::from_secs),
        jobs: arguments.jobs,
        ..Budget::default()
    };
    let progress = Progress::new(suite, &budget, arguments.quiet);
    let run_result = run(suite, &budget, &progress);
    progress.finish();
    if arguments.record {
        results::record(&run_result.to_string())
            .map_err(|error| format!("fuzz/results.txt: {error}"))?;
    }
    print_result(suite, &run_result, arguments.json)
}

/// Prints the result line, then each failure with the command that replays it. Saves failing seeds
/// as regression seeds. Returns the exit code for the verdict.
fn print_result(suite: &Suite, run_result: &RunResult, json: bool) -> Result<ExitCode, String> {
    if json {
        println!("{}", run_result.to_json())
    } else {
        println!("{run_result}")
    }
    for (seed, failure) in &run_result.failures {
        eprintln!("FAILED row={} seed={seed}: {failure}", suite.number);
        eprintln!("  replay: hunt {} --seed {seed} --n 1", suite.number);
        if suite.number != CANARY.number {
            let path = save_regression_seed(suite, *seed, failure)
                .map_err(|error| format!("cannot save seed {seed}: {error}"))?;
            eprintln!("  saved:  {}", path.display());
        }
    }
    Ok(match run_result.verdict {
        Verdict::Passed => ExitCode::SUCCESS,
        Verdict::Failed => ExitCode::FAILURE,
        Verdict::Inconclusive => {
            match &run_result.missing_counters[..] {
                [] => eprintln!("inconclusive: no fault fired, so this run tested nothing"),
                names => eprintln!("inconclusive: these counters are 0: {}", names.join(", ")),
            }
            ExitCode::from(EXIT_INCONCLUSIVE)
        }
        Verdict::Unsupported => {
            eprintln!("not run: this machine cannot run suite {} ({})", suite.number, suite.name);
            ExitCode::from(EXIT_INCONCLUSIVE)
        }
    })
}

fn replay_regressions() -> Result<ExitCode, String> {
    let seeds = regression_seeds().map_err(|error| error.to_string())?;
    let mut failure_count = 0;
    for regression in &seeds {
        let suite = find(&regression.suite.to_string())
            .ok_or(format!("a seed file refers to unknown suite {}", regression.suite))?;
        let budget = Budget { seed: regression.seed, cases: Some(1), jobs: 1, ..Budget::default() };
        let run_result = run(suite, &budget, &());
        println!("{run_result}");
        for (seed, failure) in &run_result.failures {
            eprintln!("FAILED row={} seed={seed}: {failure}", suite.number);
            failure_count += 1;
        }
    }
    println!("kept={} bad={failure_count}", seeds.len());
    Ok(if failure_count == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Records the result lines on standard input. They come from `fuzz/run`, or from a run without
/// `--record`.
fn record_stdin() -> Result<ExitCode, String> {
    for line in std::io::stdin().lines() {
        let line = line.map_err(|error| format!("standard input: {error}"))?;
        if line.starts_with("row=") || line.starts_with("planted=") {
            results::record(&line).map_err(|error| format!("fuzz/results.txt: {error}"))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn write_report(check: bool) -> Result<ExitCode, String> {
    let text = report::page_text().map_err(|error| format!("fuzz/results.txt: {error}"))?;
    if check {
        let is_current =
            report::is_current(&text).map_err(|error| format!("{PAGE_PATH}: {error}"))?;
        return if is_current {
            Ok(ExitCode::SUCCESS)
        } else {
            Err(format!("{PAGE_PATH} is out of date; run `hunt report`"))
        };
    }
    let path = report::write(&text).map_err(|error| format!("{PAGE_PATH}: {error}"))?;
    println!("{}", path.display());
    Ok(ExitCode::SUCCESS)
}

/// Runs the suite that always fails, and succeeds only if the failure is detected.
fn run_canary() -> Result<ExitCode, String> {
    let run_result = run(&CANARY, &Budget { cases: Some(1), ..Budget::default() }, &());
    println!("{run_result}");
    match run_result.verdict {
        Verdict::Failed => Ok(ExitCode::SUCCESS),
        _ => Err("the canary did not fail, so passing results cannot be trusted".to_owned()),
    }
}
