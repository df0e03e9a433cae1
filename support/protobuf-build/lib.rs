//! The calls that the build script of raft-proto makes. The crate of this name on crates.io runs
//! `protoc`, and fails if `PROTOC` names any version after 3. See `[patch.crates-io]` in the
//! manifest of the workspace.

use std::path::PathBuf;

/// Generates Rust modules from `.proto` files.
#[derive(Default)]
pub struct Builder {
    files: Vec<PathBuf>,
    includes: Vec<String>,
}

impl Builder {
    /// Creates a builder without files.
    pub fn new() -> Builder {
        Builder::default()
    }

    /// Selects all files in `directory`.
    pub fn search_dir_for_protos(&mut self, directory: &str) -> &mut Builder {
        let entries = std::fs::read_dir(directory).expect("cannot list the .proto files");
        self.files = entries.map(|it| it.expect("cannot list a .proto file").path()).collect();
        self
    }

    /// Sets the directories in which imports are resolved.
    pub fn includes(&mut self, directories: &[String]) -> &mut Builder {
        self.includes = directories.to_vec();
        self
    }

    /// Has no effect, because the parser always resolves the standard imports.
    pub fn include_google_protos(&mut self) -> &mut Builder {
        self
    }

    /// Writes one module for each file, and `mod.rs`, to `$OUT_DIR/protos`.
    pub fn generate(&self) {
        let output = PathBuf::from(std::env::var_os("OUT_DIR").expect("OUT_DIR is not set"));
        let output = output.join("protos");
        std::fs::create_dir_all(&output).expect("cannot create the output directory");
        protobuf_codegen_pure::Codegen::new()
            .inputs(&self.files)
            .includes(&self.includes)
            .out_dir(&output)
            .run()
            .expect("cannot generate the modules");
        let names = self.files.iter().filter_map(|file| file.file_stem());
        let modules: String = names.map(|name| format!("pub mod {};\n", name.display())).collect();
        std::fs::write(output.join("mod.rs"), modules).expect("cannot write mod.rs");
    }
}
