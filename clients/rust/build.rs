//! Generates the messages and client stubs of the public API. The files in `proto/` are symbolic
//! links to the server's, and `cargo package` replaces them with copies.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = ["treering/v1/kv.proto", "treering/v1/admin.proto", "treering/v1/autoscale.proto"];
    for file in files {
        println!("cargo:rerun-if-changed=proto/{file}");
    }
    let stubs = tonic_prost_build::configure().codec_path("crate::wire::SmallCodec");
    prost_build::Config::new()
        // Decode keys and values as slices of the receive buffer.
        .bytes(["."])
        .service_generator(stubs.build_server(false).service_generator())
        .compile_fds(protox::compile(files, ["proto"])?)?;
    Ok(())
}
