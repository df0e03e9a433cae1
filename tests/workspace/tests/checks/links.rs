//! References to the repository's documents resolve.

use std::path::Path;
use treering_workspace_tests::{files, read, repository, repository_files};

/// Returns true if the page has a heading with this GitHub-style anchor.
fn has_anchor(page: &Path, anchor: &str) -> bool {
    read(page).lines().filter(|line| line.starts_with('#')).any(|line| {
        let heading = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        heading.replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "") == anchor
    })
}

#[test]
fn markdown_links_resolve() {
    let (mut link_count, mut broken) = (0, Vec::new());
    for page in repository_files(&["md"]) {
        for rest in read(&page).split("](").skip(1) {
            let (link, _) = rest.split_once(')').unwrap();
            if link.contains("://") {
                continue;
            }
            let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if path.is_empty() { page.clone() } else { page.with_file_name(path) };
            if !target.exists() || !anchor.is_empty() && !has_anchor(&target, anchor) {
                broken.push(format!("{}: {link}", page.display()));
            }
            link_count += 1;
        }
    }
    assert!(link_count > 30, "only {link_count} links found");
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

/// mdBook omits a page that its table of contents lacks.
#[test]
fn contents_list_every_page_of_the_manual() {
    let docs = repository().join("docs");
    let summary = repository().join("docs/SUMMARY.md");
    let contents = read(&summary);
    let mut missing = files(&docs, &["md"]);
    missing.retain(|page| {
        !contents.contains(&format!("]({})", page.strip_prefix(&docs).unwrap().display()))
    });
    assert_eq!(missing, [summary]);
}

#[test]
fn documents_named_in_source_files_exist() {
    let root = repository();
    let (mut mention_count, mut missing) = (0, Vec::new());
    for file in repository_files(&["rs", "proto", "toml", "py"]) {
        let text = read(&file);
        let words = text.split(|c: char| !c.is_alphanumeric() && !"/-_.".contains(c));
        for word in words.map(|word| word.trim_matches(['.', '/'])) {
            // A bare lowercase name is a relative link in a generated page.
            let is_from_root = word.contains('/') || word.starts_with(char::is_uppercase);
            if word.ends_with(".md") && is_from_root {
                mention_count += 1;
                if !root.join(word).exists() {
                    missing.push(format!("{}: {word}", file.display()));
                }
            }
        }
    }
    assert!(mention_count > 10, "only {mention_count} documents named");
    assert!(missing.is_empty(), "missing documents:\n{}", missing.join("\n"));
}
