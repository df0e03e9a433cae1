//! The files in `lists/`: one line for each fact about an interface of the release.
//!
//! With `TREERING_RECORD` set to a directory of released binaries, the tests run those binaries
//! and write the lists. So the same code observes the release and the working tree.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

pub(crate) type Lines = BTreeSet<String>;

/// Returns the directory of the released binaries if the lists are being recorded.
pub(crate) fn recording_from() -> Option<PathBuf> {
    std::env::var_os("TREERING_RECORD").map(PathBuf::from)
}

/// Returns the list `name`. `observe` is called only to record it.
pub(crate) fn released(name: &str, observe: impl FnOnce() -> Lines) -> Lines {
    let path =
        Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/release/lists/{name}.txt"));
    if recording_from().is_some() {
        let text: String = observe().into_iter().map(|line| line + "\n").collect();
        std::fs::write(&path, text).unwrap();
    }
    let lines: Lines = std::fs::read_to_string(path).unwrap().lines().map(str::to_owned).collect();
    assert!(!lines.is_empty(), "the list {name} is empty");
    lines
}

/// Asserts that `observed` has every line of the list `name`. Additions are compatible.
pub(crate) fn assert_kept(name: &str, observed: &Lines) {
    let released = released(name, || observed.clone());
    let missing: Vec<&String> = released.difference(observed).collect();
    assert!(missing.is_empty(), "released in lists/{name}.txt, but now missing: {missing:#?}");
}
