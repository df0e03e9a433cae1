//! Generates the server stubs, the peer API and the reflection descriptors, without `protoc`.
//! `proto` links to the server's directory, which `cargo package` replaces with a copy.

use prost::Message;
use prost_build::{Config, Service, ServiceGenerator};
use std::path::Path;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let files = [
        "treering/v1/kv.proto",
        "treering/v1/admin.proto",
        "treering/v1/autoscale.proto",
        "treering/peer/v1/peer.proto",
        "treering/peer/v1/archive.proto",
        "treering/peer/v1/recovery.proto",
        "treering/peer/v1/telemetry.proto",
    ];
    let descriptors = protox::compile(files, ["proto"])?;
    let directory = std::env::var("OUT_DIR")?;
    std::fs::write(Path::new(&directory).join("descriptors.bin"), descriptors.encode_to_vec())?;
    Config::new()
        // Decode keys and values as slices of the receive buffer.
        .bytes(["."])
        .extern_path(".treering.v1", "::treering_client::proto")
        .service_generator(Box::new(Stubs))
        .compile_fds(descriptors)?;
    Ok(())
}

/// The methods that `service` routes itself. The released server traits must not gain methods.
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

/// Generates tonic's stubs with `SmallCodec`. The client stubs of the public API are in
/// `treering-client`. The [`ROUTED`] methods get no server stubs.
struct Stubs;

impl ServiceGenerator for Stubs {
    fn generate(&mut self, mut service: Service, code: &mut String) {
        let tonic = tonic_prost_build::configure().codec_path("crate::base::wire::SmallCodec");
        if service.package != "treering.v1" {
            tonic.clone().build_server(false).service_generator().generate(service.clone(), code);
        }
        service.methods.retain(|method| !ROUTED.contains(&&*method.proto_name));
        tonic.build_client(false).service_generator().generate(service, code);
    }
}
