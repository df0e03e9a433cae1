//! Checks that `db_bench --open_files` limits the number of open file descriptors.

use std::process::Command;

#[test]
fn open_files_allows_more_tables_than_descriptor_limit() {
    let directory = tempfile::tempdir().unwrap();
    let output = Command::new("sh")
        .args(["-c", r#"ulimit -n 48 && exec "$@""#, "sh", env!("CARGO_BIN_EXE_db_bench")])
        .arg(format!("--db={}", directory.path().display()))
        .args(["--benchmarks=fillseq,flush,compact,readrandom", "--num=20000", "--open_files=8"])
        .args(["--target_file_size_base=16384", "--compression_type=none"])
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && text.contains("(20000 of 20000 found)"), "{text}");
    assert!(!text.contains("open_files"), "the flag was reported as ignored: {text}");
    let files = std::fs::read_dir(directory.path()).unwrap().count();
    assert!(files > 48, "the test needs more files than the descriptor limit, but found {files}");
}
