//! Finds the dependencies between the modules of a crate.
//!
//! A dependency is a path that starts with `crate` or `super`, in a `use` item or anywhere else.
//! Code that is compiled only for tests is ignored.

use crate::{files, read};
use proc_macro2::{Delimiter, TokenStream, TokenTree};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// A path from the crate root, such as `["db", "read", "Cursor"]`.
pub type ItemPath = Vec<String>;

/// The modules of a crate and their dependencies.
#[derive(Debug, Default)]
pub struct Imports {
    /// All modules, including those without dependencies.
    pub modules: BTreeSet<ItemPath>,
    /// Pairs of a module and a path that it refers to.
    pub edges: BTreeSet<(ItemPath, ItemPath)>,
    /// Modules that are declared with `#[cfg(test)]`.
    test_modules: Vec<ItemPath>,
}

impl Imports {
    /// Reads all source files below a crate's `src` directory.
    pub fn of_crate(source: &Path) -> Imports {
        let mut imports = Imports::default();
        for file in files(source, &["rs"]) {
            let relative = file.strip_prefix(source).expect("found below it").with_extension("");
            let mut module: ItemPath =
                relative.iter().map(|name| name.to_string_lossy().into_owned()).collect();
            module.pop_if(|name| ["mod", "lib", "main"].contains(&name.as_str()));
            imports.add(&module, &read(&file));
        }
        let tests = std::mem::take(&mut imports.test_modules);
        imports.edges.retain(|(from, _)| !tests.iter().any(|test| from.starts_with(test)));
        imports
    }

    /// Adds the source text of one module.
    pub fn add(&mut self, module: &[String], text: &str) {
        self.modules.insert(module.to_vec());
        self.scan(module, text.parse().expect("the source is valid Rust"));
    }

    fn scan(&mut self, module: &[String], stream: TokenStream) {
        let tokens: Vec<TokenTree> = stream.into_iter().collect();
        let mut rest = &tokens[..];
        while let [first, tail @ ..] = rest {
            rest = match (first, tail) {
                (TokenTree::Punct(hash), [TokenTree::Group(attribute), item @ ..])
                    if hash.as_char() == '#' && is_test_only(&attribute.stream()) =>
                {
                    self.skip_item(module, item)
                }
                (TokenTree::Punct(hash), [TokenTree::Group(attribute), item @ ..])
                    if hash.as_char() == '#' && is_released_path(&attribute.stream(), item) =>
                {
                    self.skip_item(module, item)
                }
                (TokenTree::Ident(word), [name, TokenTree::Group(body), after @ ..])
                    if word == "mod" =>
                {
                    self.scan(&[module, &[name.to_string()]].concat(), body.stream());
                    after
                }
                (TokenTree::Ident(word), _)
                    if (word == "crate" || word == "super") && separator(tail).is_some() =>
                {
                    self.add_path(module, module.to_vec(), rest)
                }
                // `pub(in path)` only limits who may use an item.
                (TokenTree::Ident(word), [TokenTree::Group(scope), after @ ..])
                    if word == "pub" && scope.stream().to_string().starts_with("in ") =>
                {
                    after
                }
                (TokenTree::Group(group), _) => {
                    self.scan(module, group.stream());
                    tail
                }
                _ => tail,
            };
        }
    }

    /// Skips one item, statement or field, and returns the tokens after it.
    fn skip_item<'a>(&mut self, module: &[String], tokens: &'a [TokenTree]) -> &'a [TokenTree] {
        let end = tokens.iter().position(|token| match token {
            TokenTree::Punct(punct) => matches!(punct.as_char(), ';' | ','),
            TokenTree::Group(group) => group.delimiter() == Delimiter::Brace,
            _ => false,
        });
        let (item, rest) = tokens.split_at(end.map_or(tokens.len(), |end| end + 1));
        if let [.., TokenTree::Ident(word), name, _] = item
            && word == "mod"
        {
            self.test_modules.push([module, &[name.to_string()]].concat());
        }
        rest
    }

    /// Records the path or `use` tree at the start of `tokens`, relative to `path`. Returns the
    /// tokens after it.
    fn add_path<'a>(
        &mut self,
        module: &[String],
        mut path: ItemPath,
        mut tokens: &'a [TokenTree],
    ) -> &'a [TokenTree] {
        loop {
            match tokens {
                [TokenTree::Ident(name), rest @ ..] => {
                    match name.to_string().as_str() {
                        "crate" => path.clear(),
                        "super" => drop(path.pop()),
                        "self" => {}
                        name => path.push(name.to_owned()),
                    }
                    tokens = rest;
                }
                [TokenTree::Group(group), rest @ ..] => {
                    let inner: Vec<TokenTree> = group.stream().into_iter().collect();
                    let trees = inner.split(|token| token.to_string() == ",");
                    for tree in trees.filter(|tree| !tree.is_empty()) {
                        self.add_path(module, path.clone(), tree);
                    }
                    return rest;
                }
                _ => break,
            }
            let Some(rest) = separator(tokens) else { break };
            tokens = rest;
        }
        self.edges.insert((module.to_vec(), path));
        tokens
    }

    /// Returns the references from a top-level module to a later one in `layers`, or to an item
    /// of the crate root, which re-exports the top layer.
    pub fn upward(&self, layers: &[&str]) -> Vec<String> {
        let rank =
            |path: &[String]| layers.iter().position(|it| path.first().is_some_and(|p| p == it));
        let is_upward = |(from, to): &&(ItemPath, ItemPath)| {
            rank(from).is_some_and(|own| rank(to).is_none_or(|used| used > own))
        };
        let describe = |(from, to): &(ItemPath, ItemPath)| {
            format!("{} uses {}", from.join("::"), to.join("::"))
        };
        self.edges.iter().filter(is_upward).map(describe).collect()
    }

    /// Returns the dependencies between the child modules of `parent` that are on or between
    /// cycles. The parent depends on all its children, so a child's use of a parent's item is a
    /// cycle too.
    pub fn cycles(&self, parent: &[String]) -> Vec<String> {
        let child = |path: &[String]| {
            path.get(..parent.len() + 1).filter(|it| self.modules.contains(*it)).map(<[_]>::to_vec)
        };
        let mut found = Vec::new();
        let mut graph = BTreeMap::new();
        for (from, to) in &self.edges {
            if !from.starts_with(parent) || !to.starts_with(parent) {
                continue;
            }
            let description = format!("{} uses {}", from.join("::"), to.join("::"));
            match (child(from), child(to)) {
                (Some(_), None) => found.push(description),
                (Some(from), Some(to)) if from != to => drop(graph.insert((from, to), description)),
                _ => {}
            }
        }
        // Repeatedly remove the edges that lack a predecessor or a successor.
        loop {
            let (starts, ends): (BTreeSet<_>, BTreeSet<_>) = graph.keys().cloned().unzip();
            let before = graph.len();
            graph.retain(|(from, to), _| ends.contains(from) && starts.contains(to));
            if graph.len() == before {
                found.extend(graph.into_values());
                return found;
            }
        }
    }
}

/// Returns the tokens after a leading `::`.
fn separator(tokens: &[TokenTree]) -> Option<&[TokenTree]> {
    match tokens {
        [TokenTree::Punct(a), TokenTree::Punct(b), rest @ ..]
            if a.as_char() == ':' && b.as_char() == ':' =>
        {
            Some(rest)
        }
        _ => None,
    }
}

/// Returns true for a hidden re-export from `compat`, which only keeps a released path valid.
fn is_released_path(attribute: &TokenStream, item: &[TokenTree]) -> bool {
    attribute.to_string().replace(' ', "") == "doc(hidden)"
        && item.iter().take(6).map(ToString::to_string).collect::<String>() == "pubusecrate::compat"
}

fn is_test_only(attribute: &TokenStream) -> bool {
    let text = attribute.to_string().replace(' ', "");
    text == "cfg(test)" || text.starts_with("cfg(all(test,")
}
