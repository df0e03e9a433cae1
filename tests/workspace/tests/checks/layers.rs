//! Each crate is layered: a module may use only the layers below its own.

use treering_workspace_tests::imports::{Imports, ItemPath};
use treering_workspace_tests::{files, read, repository};

/// The top-level modules of each crate, from the bottom layer to the top.
const LAYERS: [(&str, &str); 7] = [
    (
        "archive",
        "base storage format repository cluster worker coordinator control restore testing fuzz",
    ),
    (
        "dataplane",
        "base admission net driver keyspace_names metrics service copies dynamodb threads compat",
    ),
    (
        "dynamodb",
        "base value expression model partiql program store maintenance session api gateway \
         testing fuzz",
    ),
    ("lsm", "base io format mem file version job db compat"),
    ("meta", "base state storage net leader group recovery compat"),
    (
        "replication",
        "base version placement cluster storage membership balance healing autoscale request \
         protocol bulk quorum raft local node sim compat",
    ),
    ("server", "base client settings node service serve command compat"),
];

/// The layers whose own modules must not depend on each other in a cycle, at any depth.
const ACYCLIC: [(&str, &[&str]); 7] = [
    ("archive", &["storage", "format", "repository", "worker", "coordinator"]),
    ("dataplane", &["driver", "service"]),
    ("dynamodb", &["model", "program", "store", "maintenance", "session", "api", "gateway"]),
    ("lsm", &["db"]),
    ("meta", &["storage", "net", "group"]),
    ("replication", &["quorum", "raft"]),
    ("server", &["node", "service"]),
];

fn imports_of(package: &str) -> Imports {
    let imports = Imports::of_crate(&repository().join(package).join("src"));
    assert!(imports.edges.len() > 100, "too few imports found in {package}");
    imports
}

fn path(text: &str) -> ItemPath {
    text.split("::").map(str::to_owned).collect()
}

fn parse(modules: &[(&str, &str)]) -> Imports {
    let mut imports = Imports::default();
    for (module, text) in modules {
        imports.add(&path(module), text);
    }
    imports
}

#[test]
fn no_module_uses_a_higher_layer() {
    for (package, layers) in LAYERS {
        let layers: Vec<&str> = layers.split(' ').collect();
        let imports = imports_of(package);
        for module in imports.modules.iter().filter_map(|module| module.first()) {
            assert!(layers.contains(&module.as_str()), "{package}: add `{module}` to LAYERS");
        }
        let upward = imports.upward(&layers);
        assert!(upward.is_empty(), "{package}:\n{}", upward.join("\n"));
    }
}

#[test]
fn large_layers_have_no_import_cycles() {
    for (package, roots) in ACYCLIC {
        let imports = imports_of(package);
        for root in roots {
            assert!(imports.modules.contains(&path(root)), "{package} has no module `{root}`");
        }
        let is_checked = |module: &&ItemPath| roots.iter().any(|it| module.starts_with(&path(it)));
        let parents = imports.modules.iter().filter(is_checked);
        let cycles: Vec<String> = parents.flat_map(|parent| imports.cycles(parent)).collect();
        assert!(cycles.is_empty(), "{package}:\n{}", cycles.join("\n"));
    }
}

#[test]
fn only_compat_uses_the_released_replication_interface() {
    let sources = ["dataplane/src", "server/src"].map(|it| repository().join(it));
    let uses_released = |file: &std::path::Path| {
        let text = read(file);
        ["engine", "store"].iter().any(|it| text.contains(&format!("treering_replication::{it}::")))
    };
    let files = sources.iter().flat_map(|it| files(it, &["rs"])).filter(|file| uses_released(file));
    let (adapters, others): (Vec<_>, Vec<_>) =
        files.partition(|file| sources.iter().any(|it| file.starts_with(it.join("compat"))));
    assert!(!adapters.is_empty(), "the search finds nothing");
    assert!(others.is_empty(), "{others:#?}");
}

#[test]
fn only_the_commands_use_the_cli_crate() {
    let server = repository().join("server/src");
    let users =
        files(&server, &["rs"]).into_iter().filter(|it| read(it).contains("treering_cli::"));
    let is_allowed = |file: &std::path::PathBuf| {
        ["command", "compat"].iter().any(|it| file.starts_with(server.join(it)))
    };
    let (commands, others): (Vec<_>, Vec<_>) = users.partition(is_allowed);
    assert!(!commands.is_empty(), "the search finds nothing");
    assert!(others.is_empty(), "{others:#?}");
    for package in ["autoscaler", "console", "dataplane", "meta", "status"] {
        assert!(!dependencies(package).iter().any(|it| it == "cli"), "{package} depends on cli");
    }
}

#[test]
fn the_cli_crate_depends_on_neither_the_engine_nor_replication() {
    for (package, expected) in [
        ("cli", &["archive", "client", "status"][..]),
        ("archive", &["client"]),
        ("status", &["client"]),
        ("clients/rust", &[]),
    ] {
        assert_eq!(dependencies(package), expected, "{package}");
    }
}

/// Returns the crates of the workspace that `package` uses outside its tests, without their prefix.
fn dependencies(package: &str) -> Vec<String> {
    let manifest = read(&repository().join(package).join("Cargo.toml"));
    let lines = manifest.lines().take_while(|line| *line != "[dev-dependencies]");
    let names = lines.filter_map(|line| line.strip_prefix("treering-")?.split([' ', '.']).next());
    names.map(str::to_owned).collect()
}

#[test]
fn upward_imports_are_detected_in_every_form() {
    let upward = |text| parse(&[("middle", text)]).upward(&["base", "middle", "top"]).len();
    assert_eq!(upward("use crate::top::Top; use crate::base::key;"), 1);
    assert_eq!(upward("use crate::{base::key, top::{self, Top}};"), 2);
    assert_eq!(upward("fn f() { let x = super::top::of(n); }"), 1);
    assert_eq!(upward("use crate::Top;"), 1);
    assert_eq!(upward("#[cfg(test)] mod tests; use crate::top::Top;"), 1);
    assert_eq!(upward("#[cfg(test)] mod tests { use crate::top::Top; }"), 0);
    assert_eq!(upward("#[doc(hidden)] pub use crate::compat::middle::*;"), 0);
    assert_eq!(upward("#[doc(hidden)] pub use crate::top::Top; use crate::compat::Old;"), 2);
    assert_eq!(upward("mod inner { use super::top; }"), 0);
    assert_eq!(upward("/// [`crate::top`]\npub(crate) fn f() { \"crate::top\"; }"), 0);
}

#[test]
fn cycles_are_detected() {
    let cycles = |last| {
        let modules = [("p::a", "use super::b::B;"), ("p::b", "use crate::p::c;"), ("p::c", last)];
        parse(&modules).cycles(&path("p")).len()
    };
    assert_eq!(cycles("use crate::base::Key;"), 0);
    assert_eq!(cycles("use super::a::A;"), 3);
    assert_eq!(cycles("use super::Parent;"), 1);
    assert_eq!(cycles("pub(in crate::p) struct C(pub (super::Parent, u8));"), 1);
}
