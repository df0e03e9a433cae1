//! The files in `lists/`: one line for each fact about an interface of a release.
//!
//! With `TREERING_RECORD` set to a directory of released binaries, the tests run those binaries
//! and write the lists of the newest release. So the same code observes it and the working tree.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The folders of `lists/`, oldest first.
const RELEASES: [&str; 3] = ["0.1.0", "0.2.0", "0.3.0"];

pub(crate) type Lines = BTreeSet<String>;

/// Returns the directory of the released binaries if the lists are being recorded.
pub(crate) fn recording_from() -> Option<PathBuf> {
    std::env::var_os("TREERING_RECORD").map(PathBuf::from)
}

/// Returns the lines of the list `name` in all releases. `observe` is called only to record it.
pub(crate) fn released(name: &str, observe: impl FnOnce() -> Lines) -> Lines {
    let lists = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/release/lists");
    let [older @ .., newest] = RELEASES.map(|it| lists.join(it).join(format!("{name}.txt")));
    if recording_from().is_some() {
        let text: String = observe().into_iter().map(|line| line + "\n").collect();
        std::fs::write(&newest, text).unwrap();
    }
    let mut lines = Lines::new();
    // An older release has no list of a feature that it lacks.
    for path in older.iter().filter(|path| path.exists()).chain([&newest]) {
        let text = std::fs::read_to_string(path).unwrap();
        assert!(!text.is_empty(), "{} is empty", path.display());
        lines.extend(text.lines().map(str::to_owned));
    }
    lines
}

/// Asserts that `observed` has every line of the list `name`. Additions are compatible.
pub(crate) fn assert_kept(name: &str, observed: &Lines) {
    let released = released(name, || observed.clone());
    let missing: Vec<&String> = released.difference(observed).collect();
    assert!(missing.is_empty(), "released in lists/*/{name}.txt, but now missing: {missing:#?}");
}
