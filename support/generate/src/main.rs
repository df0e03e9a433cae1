//! Writes the directories named `generated` from the `.proto` files, without `protoc`.
//!
//! Those directories are committed, so that no build of Treering or its client compiles the
//! generators. A test fails if they are out of date.

use prost::Message;
use prost_build::{Config, Module, Service, ServiceGenerator};
use std::path::{Path, PathBuf};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const PUBLIC_FILES: [&str; 3] =
    ["treering/v1/kv.proto", "treering/v1/admin.proto", "treering/v1/autoscale.proto"];
const PEER_FILES: [&str; 4] = [
    "treering/peer/v1/peer.proto",
    "treering/peer/v1/archive.proto",
    "treering/peer/v1/recovery.proto",
    "treering/peer/v1/telemetry.proto",
];
/// The methods that the data plane routes itself. The released server traits must not gain methods.
const ROUTED: [&str; 9] = [
    "Pipe",
    "Link",
    "BatchWrite",
    "BulkLoad",
    "DeleteRange",
    "Transact",
    "Watch",
    "Watches",
    "Changes",
];

/// Generates the stubs of the data plane. The client stubs of the public API are in
/// `treering-client`. The [`ROUTED`] methods get no server stubs.
struct NodeStubs;

impl ServiceGenerator for NodeStubs {
    fn generate(&mut self, mut service: Service, code: &mut String) {
        let tonic = tonic_prost_build::configure().codec_path("crate::base::wire::SmallCodec");
        if service.package != "treering.v1" {
            tonic.clone().build_server(false).service_generator().generate(service.clone(), code);
        }
        service.methods.retain(|method| !ROUTED.contains(&&*method.proto_name));
        tonic.build_client(false).service_generator().generate(service, code);
    }
}

/// Returns the path and the contents of each generated file.
fn generate() -> Result<Vec<(PathBuf, Vec<u8>)>> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let public = protox::compile(PUBLIC_FILES, [root.join("server/proto")])?;
    let all = protox::compile(PUBLIC_FILES.iter().chain(&PEER_FILES), [root.join("server/proto")])?;
    let etcd = protox::compile(["etcd.proto"], [root.join("bench/kv/proto")])?;
    let mut outputs = vec![(root.join("dataplane/generated/descriptors.bin"), all.encode_to_vec())];

    let stubs = || tonic_prost_build::configure().build_server(false);
    let [mut client, mut node, mut bench] = [(); 3].map(|()| Config::new());
    client.service_generator(stubs().codec_path("crate::wire::SmallCodec").service_generator());
    node.extern_path(".treering.v1", "::treering_client::proto");
    node.service_generator(Box::new(NodeStubs));
    bench.service_generator(stubs().service_generator());
    for (package, mut config, descriptors) in
        [("clients/rust", client, public), ("dataplane", node, all), ("bench/kv", bench, etcd)]
    {
        let files = descriptors.file.into_iter();
        let files = files.map(|file| (Module::from_protobuf_package_name(file.package()), file));
        // Keys and values are decoded as slices of the receive buffer.
        for (module, code) in config.bytes(["."]).generate(files.collect())? {
            let name = module.to_file_name_or("_");
            outputs.push((root.join(package).join("generated").join(name), code.into_bytes()));
        }
    }
    Ok(outputs)
}

fn main() -> Result<()> {
    for (path, contents) in generate()? {
        std::fs::write(&path, contents).map_err(|error| format!("{}: {error}", path.display()))?;
    }
    Ok(())
}

#[test]
fn generated_files_match_the_proto_files() -> Result<()> {
    for (path, contents) in generate()? {
        let is_current = std::fs::read(&path)? == contents;
        assert!(
            is_current,
            "{} is out of date; run `cargo run -p treering-generate`",
            path.display()
        );
    }
    Ok(())
}
