//! The `hunt` command line: parses the arguments, runs the command and prints the results.

mod arguments;
mod planted;
mod progress;

use arguments::{Arguments, Command, RowArguments};
use clap::Parser;
use progress::Progress;
use std::process::ExitCode;
use std::time::Duration;
use treering_hunt::drive::{Budget, Line, Row, Verdict, keep, kept, run};
use treering_hunt::rows::{CANARY, ROWS, find};
use treering_hunt::report::{self, PAGE};
use treering_hunt::results;

/// The exit code of an inconclusive run: no fault fired, or this machine cannot run the suite.
const VOID: u8 = 2;

pub(crate) fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let result = match arguments.command {
        Command::List => list(),
        Command::Kept => replay_kept(),
        Command::Canary => canary(),
        Command::Planted(arguments) => planted::run(&arguments),
        Command::Record => record(),
        Command::Report(arguments) => write_report(arguments.check),
        Command::Row(words) => match RowArguments::from_words(&words) {
            Ok(arguments) => run_row(&arguments),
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

fn list() -> Result<ExitCode, String> {
    for row in ROWS {
        println!("{:>3}  {:<17} {}", row.number, row.name, row.promise);
    }
    Ok(ExitCode::SUCCESS)
}

fn run_row(arguments: &RowArguments) -> Result<ExitCode, String> {
    let row = find(&arguments.row).ok_or_else(|| {
        format!("unknown suite {:?}; run `hunt list` to see all suites", arguments.row)
    })?;
    let limited = arguments.n.is_some() || arguments.secs.is_some();
    let budget = Budget {
        seed: arguments.seed,
        // `--n 1` replays a failure, so it runs exactly one case, even on several threads.
        cases: (arguments.n == Some(1)).then_some(1),
        units: arguments.n.or((!limited).then_some(row.nightly)),
        time: arguments.secs.map(Duration::from_secs),
        jobs: arguments.jobs,
        ..Budget::default()
    };
    let progress = Progress::new(row, &budget, arguments.quiet);
    let line = run(row, &budget, &progress);
    progress.finish();
    if arguments.record {
        results::record(&line.to_string()).map_err(|error| format!("fuzz/results.txt: {error}"))?;
    }
    print(row, &line, arguments.json)
}

/// Prints the result line, then each failure with the command that replays it. Saves failing seeds
/// as regression seeds. Returns the exit code for the verdict.
fn print(row: &Row, line: &Line, json: bool) -> Result<ExitCode, String> {
    if json {
        println!("{}", line.json())
    } else {
        println!("{line}")
    }
    for (seed, failure) in &line.failures {
        eprintln!("FAILED row={} seed={seed}: {failure}", row.number);
        eprintln!("  replay: hunt {} --seed {seed} --n 1", row.number);
        if row.number != CANARY.number {
            let path = keep(row, *seed, failure)
                .map_err(|error| format!("cannot save seed {seed}: {error}"))?;
            eprintln!("  saved:  {}", path.display());
        }
    }
    Ok(match line.verdict {
        Verdict::Good => ExitCode::SUCCESS,
        Verdict::Bad => ExitCode::FAILURE,
        Verdict::Void => {
            eprintln!("inconclusive: no fault fired, so this run tested nothing");
            ExitCode::from(VOID)
        }
        Verdict::Impossible => {
            eprintln!("not run: this machine cannot run suite {} ({})", row.number, row.name);
            ExitCode::from(VOID)
        }
    })
}

fn replay_kept() -> Result<ExitCode, String> {
    let seeds = kept().map_err(|error| error.to_string())?;
    let mut bad = 0;
    for kept in &seeds {
        let row = find(&kept.row.to_string()).ok_or(format!("a seed file refers to unknown suite {}", kept.row))?;
        let budget = Budget { seed: kept.seed, cases: Some(1), jobs: 1, ..Budget::default() };
        let line = run(row, &budget, &());
        println!("{line}");
        for (seed, failure) in &line.failures {
            eprintln!("FAILED row={} seed={seed}: {failure}", row.number);
            bad += 1;
        }
    }
    println!("kept={} bad={bad}", seeds.len());
    Ok(if bad == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Records the result lines on standard input. They come from `fuzz/run`, or from a run without
/// `--record`.
fn record() -> Result<ExitCode, String> {
    for line in std::io::stdin().lines() {
        let line = line.map_err(|error| format!("standard input: {error}"))?;
        if line.starts_with("row=") || line.starts_with("planted=") {
            results::record(&line).map_err(|error| format!("fuzz/results.txt: {error}"))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn write_report(check: bool) -> Result<ExitCode, String> {
    let text = report::text().map_err(|error| format!("fuzz/results.txt: {error}"))?;
    if check {
        let same = report::is_current(&text).map_err(|error| format!("{PAGE}: {error}"))?;
        return if same {
            Ok(ExitCode::SUCCESS)
        } else {
            Err(format!("{PAGE} is out of date; run `hunt report`"))
        };
    }
    let path = report::write(&text).map_err(|error| format!("{PAGE}: {error}"))?;
    println!("{}", path.display());
    Ok(ExitCode::SUCCESS)
}

/// Runs the suite that always fails, and succeeds only if the failure is detected.
fn canary() -> Result<ExitCode, String> {
    let line = run(&CANARY, &Budget { cases: Some(1), ..Budget::default() }, &());
    println!("{line}");
    match line.verdict {
        Verdict::Bad => Ok(ExitCode::SUCCESS),
        _ => Err("the canary did not fail, so passing results cannot be trusted".to_owned()),
    }
}
