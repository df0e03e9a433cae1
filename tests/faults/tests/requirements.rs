//! The suite reports missing requirements instead of running. As an integration test, this also
//! makes `cargo test` build the binary.

use std::process::Command;

#[test]
fn missing_tools_and_server_are_named_with_a_distinct_exit_code() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_faults"));
    let output = command.args(["--server", "/missing"]).env("PATH", "/missing").output().unwrap();
    let message = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(3), "{message}");
    assert!(message.contains("`nft`; install the package nftables"), "{message}");
    assert!(message.contains("the server /missing"), "{message}");
}
