//! `hunt planted`: mutation testing. Enables each planted bug (a defect deliberately added to the
//! storage or replication code) in turn, and reports which suite catches it.
//!
//! The bugs exist only in builds with `--cfg planted`. A normal `hunt` binary uses cargo to make
//! such a build in `target/planted` and runs that instead. Each bug is tested in a separate
//! process, so that no state carries over. If the process hangs or dies, the bug counts as caught
//! by the suite that was running, except with `--quick`.

use super::arguments::PlantedArguments;
#[cfg(not(planted))]
use std::process::ExitCode;

#[cfg(not(planted))]
pub(crate) fn run(arguments: &PlantedArguments) -> Result<ExitCode, String> {
    use std::path::Path;
    use std::process::Command;
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    eprintln!("building with planted bugs (--cfg planted) in target/planted ...");
    let status = Command::new(std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned()))
        .current_dir(&root)
        .env("RUSTFLAGS", "--cfg planted")
        .args(["run", "--quiet", "--profile", "hunt", "-p", "treering-hunt"])
        .args(["--target-dir", "target/planted", "--", "planted"])
        .args(arguments.args())
        .status()
        .map_err(|error| format!("cannot start cargo: {error}"))?;
    Ok(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

#[cfg(planted)]
pub(crate) use instrumented::run;

#[cfg(planted)]
mod instrumented {
    use super::PlantedArguments;
    use std::io::{BufRead, BufReader};
    use std::process::{Child, Command, ExitCode, Stdio};
    use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
    use std::time::Duration;
    use treering_hunt::results;
    use treering_hunt::runner::{Budget, Suite, Verdict, run as run_suite};
    use treering_hunt::suites::SUITES;
    use treering_hunt::workload::PLANTED_VARIABLE;
    use treering_lsm::base::planted as lsm_bugs;
    use treering_replication::base::planted as replication_bugs;

    /// A suite that produces no output for this long past its time budget is considered hung.
    const SILENCE_MAX: Duration = Duration::from_secs(45);
    /// The same limit for suites that the time budget does not bound: `threads` first compiles the
    /// storage engine, and `clusters` runs a fixed number of cases.
    const LONG_SILENCE_MAX: Duration = Duration::from_secs(900);
    /// The `threads` suite, and its first shuttle seed. Seed 1 runs the loom models.
    const THREADS_SUITE: u8 = 11;
    const SHUTTLE_SEED: u64 = 2;
    /// The suites that catch the replication bugs.
    const CLUSTERS_SUITE: u8 = 14;
    const SLOPPY_CLUSTERS_SUITE: u8 = 18;
    const RAFT_CLUSTERS_SUITE: u8 = 19;
    const REBUILD_SUITE: u8 = 21;
    const UPGRADE_SUITE: u8 = 23;
    /// The number of clusters to simulate per replication bug. The rarest bugs need several
    /// hundred.
    const CLUSTERS_MAX: u64 = 2000;
    /// The name of the control run, in which every suite must pass. Without it, a failure, hang or
    /// crash could not be attributed to the planted bug.
    const NO_BUG: &str = "none";

    /// The suites rarely or never catch these bugs. The replication tests `planted_bug_*` do.
    const SCRIPTED_BUGS: [&str; 2] = ["held-records-ignored", "split-parent-watermark-wins"];

    /// The bugs that `--quick` skips. They need a separate build, or take many cases to trigger.
    const SLOW_BUGS: [&str; 11] = [
        "batch-published-early",
        "drained-before-written",
        "incarnation-not-renewed",
        "copied-from-one-replica",
        "read-phase-skipped",
        "switch-not-fenced",
        "duplicate-coordinated",
        "read-during-rebuild",
        "release-keeps-incarnation",
        "request-on-wrong-shard",
        "split-rebuild-not-inherited",
    ];

    pub(crate) fn run(arguments: &PlantedArguments) -> Result<ExitCode, String> {
        if let Ok(name) = std::env::var(PLANTED_VARIABLE) {
            return test_in_process(&name, arguments);
        }
        let is_selected = |bug: &&(&str, &str)| {
            arguments.only.as_deref().is_none_or(|only| only == bug.0)
                && !(arguments.quick && SLOW_BUGS.contains(&bug.0))
        };
        let all = lsm_bugs::BUGS.iter().chain(replication_bugs::BUGS);
        let all = all.filter(|(name, _)| !SCRIPTED_BUGS.contains(name));
        let bugs: Vec<&(&str, &str)> = all.clone().filter(is_selected).collect();
        if bugs.is_empty() {
            let names: Vec<&str> = all.map(|(name, _)| *name).collect();
            return Err(format!("no bug was selected; the planted bugs are: {}", names.join(", ")));
        }
        if !arguments.quick {
            let control = test_in_child(NO_BUG, arguments)?;
            println!("{control}");
            if !control.contains("caught=no") {
                return Err("a suite fails with no bug enabled; fix that failure first".to_owned());
            }
        }
        let mut missed = Vec::new();
        for (name, description) in &bugs {
            let line = test_in_child(name, arguments)?;
            println!("{line}");
            if line.contains("caught=no") || arguments.quick && line.contains(" how=") {
                eprintln!("MISSED {name}: {description}");
                missed.push(name);
            }
            if arguments.record {
                results::record(&line).map_err(|error| format!("fuzz/results.txt: {error}"))?;
            }
        }
        println!("bugs={} missed={}", bugs.len(), missed.len());
        Ok(if missed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    /// Tests a bug in a child process and returns its result line.
    fn test_in_child(name: &str, arguments: &PlantedArguments) -> Result<String, String> {
        let program = std::env::current_exe().map_err(|error| error.to_string())?;
        let mut child = Command::new(program)
            .env(PLANTED_VARIABLE, name)
            .args(["planted", "--secs", &arguments.secs.to_string()])
            .stdout(Stdio::piped())
            .stderr(if name == NO_BUG { Stdio::inherit() } else { Stdio::null() })
            .spawn()
            .map_err(|error| format!("cannot start a process for {name}: {error}"))?;
        let lines = stdout_lines(&mut child);
        let long_suites = [
            THREADS_SUITE,
            CLUSTERS_SUITE,
            SLOPPY_CLUSTERS_SUITE,
            RAFT_CLUSTERS_SUITE,
            REBUILD_SUITE,
            UPGRADE_SUITE,
        ];
        let mut running = "nothing".to_owned();
        loop {
            // These suites can run well past the time budget.
            let is_long =
                long_suites.iter().any(|suite| running.starts_with(&format!("row={suite} ")));
            let silence = match is_long {
                true => LONG_SILENCE_MAX,
                false => SILENCE_MAX,
            };
            let budget = Duration::from_secs(arguments.secs) * budget_factor(name);
            match lines.recv_timeout(budget + silence) {
                Ok(line) if line.starts_with("planted=") => {
                    let _exit_status = child.wait();
                    return Ok(line);
                }
                Ok(line) => running = line.trim_start_matches("running ").to_owned(),
                Err(RecvTimeoutError::Timeout) => {
                    let _kill_result = child.kill();
                    let _exit_status = child.wait();
                    return Ok(format!("planted={name} caught=yes {running} how=hang"));
                }
                Err(RecvTimeoutError::Disconnected) => {
                    let status = child.wait().map_err(|error| error.to_string())?;
                    if running == "nothing" {
                        return Err(format!(
                            "the process for {name} exited before running a suite: {status}"
                        ));
                    }
                    return Ok(format!("planted={name} caught=yes {running} how=died"));
                }
            }
        }
    }

    fn stdout_lines(child: &mut Child) -> Receiver<String> {
        let (sender, receiver) = channel();
        if let Some(output) = child.stdout.take() {
            let read = move || {
                for line in BufReader::new(output).lines().map_while(Result::ok) {
                    if sender.send(line).is_err() {
                        return;
                    }
                }
            };
            // The thread exits when the child closes its output. If the thread cannot be spawned,
            // the sender is dropped and the receiver disconnects immediately.
            let _reader = std::thread::Builder::new().spawn(read);
        }
        receiver
    }

    /// Enables the bug in this process and runs the suites until one fails.
    fn test_in_process(name: &str, arguments: &PlantedArguments) -> Result<ExitCode, String> {
        let bug = (name != NO_BUG).then_some(name);
        let is_replication_bug = replication_bugs::BUGS.iter().any(|(bug, _)| *bug == name);
        let is_enabled = match is_replication_bug {
            true => replication_bugs::wake(bug),
            false => lsm_bugs::wake(bug),
        };
        if !is_enabled {
            return Err(format!("{PLANTED_VARIABLE} is set to unknown bug {name:?}"));
        }
        let expected = expected_suite(name);
        let mut order: Vec<&Suite> = SUITES.iter().collect();
        order.sort_by_key(|suite| Some(suite.number) != expected);
        // The `threads` suite needs a slow build, so run it only for the bugs that need it.
        order.retain(|suite| suite.number != THREADS_SUITE || expected == Some(THREADS_SUITE));
        // Single-node suites cannot catch replication bugs.
        order.retain(|suite| !is_replication_bug || Some(suite.number) == expected);
        let mut tried = 0;
        for suite in order {
            println!("running row={} name={}", suite.number, suite.name);
            let time_factor = if Some(suite.number) == expected { budget_factor(name) } else { 1 };
            let budget = Budget {
                seed: if suite.number == THREADS_SUITE { SHUTTLE_SEED } else { 1 },
                cases: match bug {
                    None => Some(4),
                    Some(_) => is_replication_bug.then_some(CLUSTERS_MAX),
                },
                time: (!is_replication_bug)
                    .then_some(Duration::from_secs(arguments.secs) * time_factor),
                failures: Some(1),
                ..Budget::default()
            };
            let line = run_suite(suite, &budget, &());
            tried += line.cases;
            if line.verdict == Verdict::Failed {
                let failure = line.failures.first().map_or("", |(_, failure)| failure.as_str());
                eprintln!("{name}: suite {} ({}): {failure}", suite.number, suite.name);
                println!(
                    "planted={name} caught=yes row={} name={} cases={} tried={tried} secs={:.1}",
                    suite.number, suite.name, line.cases, line.seconds
                );
                return Ok(ExitCode::SUCCESS);
            }
        }
        println!("planted={name} caught=no tried={tried}");
        Ok(ExitCode::FAILURE)
    }

    /// Returns the factor by which the expected suite's time budget is extended for this bug.
    fn budget_factor(name: &str) -> u32 {
        match name {
            // Only about 1 case in 700 triggers this bug. It needs a full disk during a write that
            // drains the WAL ring buffer while more data is pending.
            "drained-before-written" => 12,
            // First triggered near cases 53 and 79, which a slow machine does not reach in the
            // normal budget.
            "short-read-ignored" | "short-write-ignored" => 5,
            // First triggered by case 17, and each case also waits until compactions have settled.
            "filter-ignores-snapshots" => 5,
            _ => 1,
        }
    }

    /// Returns the number of the suite that should catch the bug, which is tried first. `hunt list`
    /// shows the numbers. For most bugs, a wrong guess only costs time.
    fn expected_suite(name: &str) -> Option<u8> {
        Some(match name {
            "substitute-not-synced" | "release-keeps-incarnation" => SLOPPY_CLUSTERS_SUITE,
            "released-undelivered" | "split-held-not-inherited" => SLOPPY_CLUSTERS_SUITE,
            "sloppy-duplicate-kept" => SLOPPY_CLUSTERS_SUITE,
            "rebuild-skips-copy" => REBUILD_SUITE,
            _ if name.starts_with("version-") => UPGRADE_SUITE,
            _ if name.starts_with("raft-") => RAFT_CLUSTERS_SUITE,
            _ if replication_bugs::BUGS.iter().any(|(bug, _)| *bug == name) => CLUSTERS_SUITE,
            "failed-sync-retried" => 6,
            "wal-error-ignored" | "manifest-error-ignored" | "no-space-poisons" => 5,
            "full-disk-rejects-deletes" => 20,
            "short-read-ignored" | "short-write-ignored" | "table-write-error-swallowed" => 5,
            "drained-before-written" | "poisoned-close-succeeds" => 5,
            "durable-lsn-ignored" | "fragment-checksum-skipped" => 7,
            "manifest-checksum-skipped" | "block-checksum-skipped" => 7,
            "tombstone-dropped-early" | "snapshots-ignored" | "filter-omits-key" => 9,
            "upper-bound-ignored" | "filter-omits-prefix" => 9,
            "range-tombstone-dropped-early" | "range-delete-ignores-snapshot" => 9,
            "sequence-zeroed-early" | "large-batch-keeps-first-write" => 9,
            "operands-reversed" | "ingest-skips-flush" | "ingest-too-deep" => 9,
            "dropped-keyspace-writable" | "checkpoint-unflushed" => 9,
            "phantoms-ignored" | "ttl-expires-early" | "filter-ignores-snapshots" => 9,
            "blob-reference-omitted" | "blob-inline-bytes-wrong" | "format-raised-early" => 9,
            "cancelled-io-succeeds" => 12,
            "batch-published-early" => 11,
            "wal-epoch-reused" | "wal-write-not-durable" | "wal-starts-too-late" => 2,
            "inputs-removed-early" | "blob-files-removed-early" | "blob-sync-skipped" => 2,
            "checksum-ignores-location" => 8,
            "sequence-reused" => 4,
            _ => 1,
        })
    }
}
