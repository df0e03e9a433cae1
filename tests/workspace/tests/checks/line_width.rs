//! Lines are at most 100 columns wide. rustfmt does not enforce this for comments or strings.

use treering_workspace_tests::{read, repository_files};

/// Returns true for a line that cannot be wrapped.
fn is_exempt(line: &str, extension: &str) -> bool {
    let text = line.trim_start_matches([' ', '/', '!']);
    let is_table_row = text.starts_with('|');
    let is_toml_value = extension == "toml" && !text.starts_with('#');
    is_table_row || is_toml_value || !text.contains(' ')
}

#[test]
fn lines_fit_in_100_columns() {
    let paths = repository_files(&["rs", "proto", "md", "toml"]);
    assert!(paths.len() > 500, "too few files found");
    let mut wide = Vec::new();
    for path in paths {
        let text = read(&path);
        if text.lines().next().is_some_and(|first| first.contains("@generated")) {
            continue;
        }
        let extension = path.extension().unwrap().to_string_lossy();
        for (index, line) in text.lines().enumerate() {
            if line.chars().count() > 100 && !is_exempt(line, &extension) {
                wide.push(format!("{}:{}", path.display(), index + 1));
            }
        }
    }
    assert!(wide.is_empty(), "lines over 100 columns:\n{}", wide.join("\n"));
}
