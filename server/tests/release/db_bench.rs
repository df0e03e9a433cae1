//! `db_bench` keeps its benchmarks, flags, defaults and JSON keys.

use crate::json::Keys;
use crate::lists::{Lines, assert_kept, released};
use crate::process::{is_built, output, output_with_code, program};

#[test]
fn db_bench_accepts_released_flags() {
    if !is_built("db_bench") {
        return;
    }
    let help = output(program("db_bench").arg("--help"));
    let (own, foreign) = help.split_once("\nFlags of RocksDB").unwrap();
    // Benchmark names, and flags with their defaults.
    let titles = own.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let titles: Lines = titles.filter(|it| !it.is_empty()).map(str::to_owned).collect();
    assert_kept("db_bench-defaults", &titles);

    let flags = released("db_bench-arguments", || {
        let foreign = foreign.lines().filter(|line| line.starts_with("  "));
        let foreign =
            foreign.flat_map(str::split_whitespace).map(|flag| match flag.contains('=') {
                true => format!("--{flag}"),
                false => format!("--{flag}=0"),
            });
        titles.into_iter().filter(|it| it.starts_with("--")).chain(foreign).collect()
    });
    // Flags are parsed before --help takes effect.
    output_with_code(program("db_bench").args(["--no_such_flag", "--help"]), 1);
    output(program("db_bench").args(flags).arg("--help"));
}

#[test]
fn db_bench_keeps_its_json_keys_and_reads_treering_io() {
    if !is_built("db_bench") {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let mut command = program("db_bench");
    command.arg("--benchmarks=fillseq,flush,readrandom,seekrandom,verify");
    command.args(["--num=100", "--histogram", "--db=database", "--json=report.json"]);
    output(command.env("TREERING_IO", "posix").current_dir(&directory));
    let report = std::fs::read_to_string(directory.path().join("report.json")).unwrap();
    let mut keys = Keys::default();
    keys.add("db_bench", &report);
    assert_kept("db_bench-json", &keys.lines);
    let report: serde_json::Value = serde_json::from_str(&report).unwrap();
    assert!(report["stats"]["io_backend"].as_str().unwrap().starts_with("posix"), "{report}");
}
