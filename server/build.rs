//! Makes the Rust side of the `.proto` files, without an installed `protoc`.

use prost::Message;
use prost_build::{Config, Service, ServiceGenerator};
use std::path::Path;

type Failure = Box<dyn std::error::Error>;

fn main() -> Result<(), Failure> {
    println!("cargo:rerun-if-changed=proto");
    let files = ["treering/v1/kv.proto", "treering/v1/admin.proto", "treering/peer/v1/peer.proto"];
    let descriptors = protox::compile(files, ["proto"])?;
    let directory = std::env::var("OUT_DIR")?;
    std::fs::write(Path::new(&directory).join("descriptors.bin"), descriptors.encode_to_vec())?;
    // Keys and values as slices of what came from the wire.
    Config::new().bytes(["."]).service_generator(Box::new(Services)).compile_fds(descriptors)?;
    Ok(())
}

/// As tonic makes them, with small buffers for small messages.
/// `Pipe` and `Link` are left to `service/pipe.rs` and `service/link.rs`.
struct Services;

impl ServiceGenerator for Services {
    fn generate(&mut self, mut service: Service, code: &mut String) {
        let tonic = tonic_prost_build::configure().codec_path("crate::base::wire::SmallCodec");
        tonic.clone().build_server(false).service_generator().generate(service.clone(), code);
        service.methods.retain(|method| !["Pipe", "Link"].contains(&&*method.proto_name));
        tonic.build_client(false).service_generator().generate(service, code);
    }
}
