//! Tests the gRPC API from Python, with stubs generated from the `.proto` files.

use super::node::Node;
use std::path::Path;
use std::process::Command;

#[test]
fn python_client_can_use_kv_reflection_and_health_services() {
    let modules = "import grpc, grpc_tools, grpc_reflection, grpc_health";
    let has_modules = Command::new("python3").args(["-c", modules]).output();
    if !has_modules.is_ok_and(|output| output.status.success()) {
        eprintln!(
            "skipped: requires python3 with grpcio, grpcio-tools, grpcio-reflection and \
             grpcio-health-checking"
        );
        return;
    }
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    let (protos, stubs) = (package.join("proto"), tempfile::tempdir().unwrap());
    let stub_path = stubs.path().display();
    let protoc_status = Command::new("python3")
        .args(["-m", "grpc_tools.protoc", "treering/v1/kv.proto"])
        .arg(format!("-I{}", protos.display()))
        .args([format!("--python_out={stub_path}"), format!("--grpc_python_out={stub_path}")])
        .status()
        .unwrap();
    assert!(protoc_status.success());
    let node = Node::start(&[]);
    node.cli_ok(&["keyspace", "create", "locks", "--engine", "raft", "--tablets", "1"]);
    let output = Command::new("python3")
        .arg(package.join("tests/cluster/python_client.py"))
        .arg(&node.client_address)
        .env("PYTHONPATH", stubs.path())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
