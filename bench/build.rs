//! Sets `TREERING_COMMIT` to the current git commit, or to "unknown" outside a git checkout.

use std::process::Command;

fn main() {
    let output = Command::new("git").args(["rev-parse", "--short=12", "HEAD"]).output();
    let commit = output.ok().filter(|output| output.status.success());
    let commit = commit.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned());
    let commit = commit.filter(|commit| !commit.is_empty()).unwrap_or("unknown".to_owned());
    println!("cargo:rustc-env=TREERING_COMMIT={commit}");
    println!("cargo:rerun-if-changed=../.git/HEAD");
    println!("cargo:rerun-if-changed=../.git/refs/heads");
}
