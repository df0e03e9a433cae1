//! Fault tests on real server processes. `README.md` in this package is the manual.

mod archive;
mod availability;
mod check;
mod clients;
mod cluster;
mod connection;
mod dispatch;
mod dynamodb;
#[allow(dead_code, unreachable_pub, reason = "shared with the stress tests of the engine")]
#[path = "../../../fuzz/hunt/src/workload/ext4_image.rs"]
mod ext4_image;
mod findings;
mod freezer;
mod history;
mod inject;
mod keys;
mod load;
mod machine;
mod network;
mod operator;
mod pacer;
mod provisioner;
mod raft;
mod run;
mod schedule;
mod security;
mod system;
mod tally;

use clap::Parser;
use cluster::Engine;
use machine::Program;
use parking_lot::Mutex;
use schedule::{
    Change, Kinds, full_kinds, name, quick_kinds, round_kinds, scaling_kinds, trial_kinds,
};
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::time::Instant;
use system::Result;

/// Runs Treering clusters under faults, and checks what their clients observed. Requires root.
#[derive(Clone, Parser)]
#[command(after_help = "Exit codes: 0 passed, 1 failed, 2 invalid arguments, 3 a requirement is \
                        missing, 4 inconclusive")]
struct Arguments {
    /// Seed of the first run; each further run uses the next one. Odd seeds have every feature
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of runs; with --planted, the limit for each bug
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=1 << 20))]
    runs: u64,
    /// Seconds of faults in each run. A run goes on until every kind of fault has fired
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(..=3600))]
    secs: u64,
    /// Leave out the trials, the statements and the slow changes. End each run after --secs if
    /// enough operations have succeeded, even if some kinds of fault have not fired
    #[arg(long)]
    quick: bool,
    /// Test only the keyspaces with this engine [default: both, in one cluster]
    #[arg(long)]
    engine: Option<Engine>,
    /// Number of runs at a time
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    jobs: u8,
    /// Operations per second in each keyspace. The workloads across partitions add 25%, and the
    /// DynamoDB workload 10%
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=2000))]
    rate: u32,
    /// Inject only these kinds of fault, comma-separated
    #[arg(long, value_name = "KIND", value_delimiter = ',', value_parser = parse_kind)]
    only: Vec<String>,
    /// Leave out these kinds of fault, to isolate a failure
    #[arg(long, value_name = "KIND", value_delimiter = ',', value_parser = parse_kind)]
    without: Vec<String>,
    /// The server binary [default: `treering`, beside this program]
    #[arg(long, value_name = "FILE")]
    server: Option<PathBuf>,
    /// Enable each planted bug of the server in turn, or only the named ones, and require that a
    /// check catches it. The server must be built with `--cfg planted`
    #[arg(long, value_name = "BUG", num_args = 0..)]
    planted: Option<Vec<String>>,
    /// Directory for the logs of failed runs
    #[arg(long, value_name = "DIRECTORY", default_value = "target/faults")]
    logs: PathBuf,
    /// Print the timeline and keep the logs of runs that pass, too
    #[arg(long)]
    keep_logs: bool,
    /// Print the timeline to standard error while a run is in progress
    #[arg(long)]
    verbose: bool,
    /// Execute one run in this process, which has its own namespaces
    #[arg(long, hide = true)]
    isolated: bool,
    /// The planted bug of that run
    #[arg(long, hide = true, requires = "isolated")]
    bug: Option<String>,
}

impl Arguments {
    fn engines(&self) -> Vec<Engine> {
        self.engine.map_or(vec![Engine::Quorum, Engine::Raft], |engine| vec![engine])
    }

    /// Returns the kinds of fault to inject.
    fn kinds(&self) -> Kinds {
        let mut kinds = match (self.only.is_empty(), self.quick) {
            (false, _) => self.only.iter().cloned().collect(),
            (true, true) => quick_kinds(),
            (true, false) => full_kinds(self.seed),
        };
        kinds.retain(|kind| !self.without.contains(kind));
        kinds
    }

    /// Returns true if the runs have every kind of fault, both engines and no planted bug.
    fn is_complete(&self) -> bool {
        self.kinds() == full_kinds(self.seed) && self.engine.is_none() && self.planted.is_none()
    }

    fn log_directory(&self) -> PathBuf {
        self.logs.join(format!("{}-{}", self.bug.as_deref().unwrap_or("seed"), self.seed))
    }
}

fn parse_kind(text: &str) -> std::result::Result<String, String> {
    let kinds = Vec::from_iter(&trial_kinds() | &round_kinds());
    let kind = kinds.iter().find(|kind| kind.eq_ignore_ascii_case(text));
    kind.cloned().ok_or_else(|| format!("the kinds are {}", kinds.join(", ")))
}

#[derive(Clone, Copy, Eq, PartialEq)]
enum Exit {
    Passed = 0,
    Failed = 1,
    MissingRequirement = 3,
    Inconclusive = 4,
}

fn main() -> ExitCode {
    let exit = execute(&Arguments::parse()).unwrap_or_else(|error| {
        eprintln!("error: {error}");
        Exit::Inconclusive
    });
    ExitCode::from(exit as u8)
}

fn execute(arguments: &Arguments) -> Result<Exit> {
    let own_path = std::env::current_exe()?;
    let server = arguments.server.clone().unwrap_or_else(|| own_path.with_file_name("treering"));
    let server = std::path::absolute(server)?;
    if arguments.isolated {
        let rebuilds = arguments.kinds().contains(&name(Change::Rebuild));
        let scales = !arguments.kinds().is_disjoint(&scaling_kinds());
        let (bug, size) = (arguments.bug.clone(), 1 + (arguments.secs / 600) as u32);
        let program = Program { path: server, bug, rebuilds, scales, size };
        return run::run(arguments, &program);
    }
    let mut missing = system::missing_requirements();
    // A server without planted bugs ignores the variable, and fails on the unknown command. Without
    // a command it would start to serve.
    let listing = Command::new(&server).arg("planted").env("TREERING_PLANTED", "list").output();
    let known_bugs = match listing {
        Ok(output) if output.status.success() => String::from_utf8(output.stdout)?,
        Ok(_) if arguments.planted.is_none() => String::new(),
        Ok(_) => {
            missing.push("planted bugs; build with RUSTFLAGS=\"--cfg planted\"".to_owned());
            String::new()
        }
        Err(error) => {
            missing.push(format!("the server {} ({error}); build it", server.display()));
            String::new()
        }
    };
    if !missing.is_empty() {
        missing.iter().for_each(|requirement| eprintln!("missing: {requirement}"));
        return Ok(Exit::MissingRequirement);
    }
    let (suite, started_at) = (Suite { arguments, own_path, server }, Instant::now());
    let exits = match &arguments.planted {
        None => suite.in_parallel(suite.seeds().collect(), |seed| {
            let (exit, report) = suite.run(seed, None);
            print!("{report}");
            exit
        }),
        Some(named) => {
            let mut bugs: Vec<&str> = named.iter().map(String::as_str).collect();
            bugs.extend(known_bugs.lines().filter(|_| named.is_empty()));
            suite.in_parallel(bugs, |bug| suite.catch(bug))
        }
    };
    let [passed, failed, inconclusive] = [Exit::Passed, Exit::Failed, Exit::Inconclusive]
        .map(|kind| exits.iter().filter(|exit| **exit == kind).count());
    println!("faults: {passed} passed, {failed} failed, {inconclusive} inconclusive");
    if arguments.is_complete() {
        // `hunt record` reads this line.
        let (Arguments { runs, secs, seed, .. }, total_s) =
            (arguments, started_at.elapsed().as_secs());
        println!(
            "row=22 runs={runs} secs_each={secs} bad={failed} inconclusive={inconclusive} \
             secs={total_s} seed={seed}"
        );
    }
    let worst = [Exit::Failed, Exit::Inconclusive].into_iter().find(|exit| exits.contains(exit));
    Ok(worst.unwrap_or(Exit::Passed))
}

/// Starts runs, each as an isolated copy of this program.
struct Suite<'a> {
    arguments: &'a Arguments,
    own_path: PathBuf,
    server: PathBuf,
}

impl Suite<'_> {
    fn seeds(&self) -> impl Iterator<Item = u64> {
        (0..self.arguments.runs).map(|index| self.arguments.seed.wrapping_add(index))
    }

    fn in_parallel<T: Send>(&self, items: Vec<T>, job: impl Fn(T) -> Exit + Sync) -> Vec<Exit> {
        let (items, exits) = (Mutex::new(items.into_iter()), Mutex::new(Vec::new()));
        std::thread::scope(|scope| {
            for _ in 0..self.arguments.jobs {
                scope.spawn(|| {
                    for exit in std::iter::from_fn(|| items.lock().next()).map(&job) {
                        exits.lock().push(exit);
                    }
                });
            }
        });
        exits.into_inner()
    }

    /// Executes one run, and returns its result and its report.
    fn run(&self, seed: u64, bug: Option<&str>) -> (Exit, String) {
        let Arguments { secs, rate, logs, keep_logs, quick, engine, .. } = self.arguments;
        let mut flags = vec![format!("--isolated --seed={seed} --secs={secs} --rate={rate}")];
        flags.extend(self.arguments.only.iter().map(|kind| format!("--only={kind}")));
        flags.extend(self.arguments.without.iter().map(|kind| format!("--without={kind}")));
        flags.extend(engine.map(|engine| format!("--engine={}", engine.name())));
        flags.extend(keep_logs.then(|| "--keep-logs".to_owned()));
        flags.extend(self.arguments.verbose.then(|| "--verbose".to_owned()));
        flags.extend(quick.then(|| "--quick".to_owned()));
        let mut words: Vec<OsString> = flags.join(" ").split(' ').map(OsString::from).collect();
        words.extend(["--server".into(), (&self.server).into(), "--logs".into(), logs.into()]);
        words.extend(bug.map(|bug| format!("--bug={bug}").into()));
        match system::run_isolated(&self.own_path, &words) {
            Ok(output) if !output.stdout.is_empty() => {
                let mut exits = [Exit::Passed, Exit::Failed].into_iter();
                let exit = exits.find(|exit| output.status.code() == Some(*exit as i32));
                (exit.unwrap_or(Exit::Inconclusive), String::from_utf8_lossy(&output.stdout).into())
            }
            result => {
                let cause = result.map_or_else(|it| it.to_string(), |it| it.status.to_string());
                (Exit::Inconclusive, format!("seed {seed}: INCONCLUSIVE: no report ({cause})\n"))
            }
        }
    }

    /// Tries seeds until a check catches `bug`. An aborted or unavailable run is not a catch.
    fn catch(&self, bug: &str) -> Exit {
        for seed in self.seeds() {
            let (exit, report) = self.run(seed, Some(bug));
            let verdict = report.lines().next().unwrap_or_default();
            let is_incidental = |it| verdict.contains(&format!("FAILED: {it}"));
            if exit == Exit::Failed && !["Aborted", "Unavailable"].into_iter().any(is_incidental) {
                println!("{bug}: caught in {}", verdict.replacen("FAILED:", "by", 1));
                return Exit::Passed;
            }
            println!("{bug}: not caught in {verdict}");
        }
        Exit::Failed
    }
}
