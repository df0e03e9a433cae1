//! The floors of this package, bottom first; `tests/floors.rs` of the workspace looks after them.

#[path = "../../tests/floors.rs"]
mod floors;

#[test]
fn no_file_imports_from_a_higher_floor() {
    let floors = floors::Floors(&[
        "base",
        "admission",
        "net",
        "client",
        "settings",
        "driver",
        "meta",
        "node",
        "service",
        "serve",
        "command",
        "allocator",
    ]);
    floors.check(env!("CARGO_MANIFEST_DIR"));
}
