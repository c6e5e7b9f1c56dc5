//! Checks that source files have no import cycles, apart from those between a module and its descendants.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::LazyLock;

use regex::Regex;

/// The path of a module or other item from the crate root.
type Item = Vec<String>;

/// The paths that each module uses, without its tests, and whether it re-exports them.
struct Modules(BTreeMap<Item, Vec<(bool, String)>>);

impl Modules {
    fn read() -> Self {
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
        let (mut folders, mut modules) = (vec![source.clone()], BTreeMap::new());
        while let Some(folder) = folders.pop() {
            for entry in std::fs::read_dir(folder).unwrap() {
                let path = entry.unwrap().path();
                let name = path.file_stem().unwrap().to_str().unwrap();
                if name == "tests" {
                    continue;
                }
                if path.is_dir() {
                    folders.push(path);
                } else if path.extension().is_some_and(|extension| extension == "rs") {
                    let module = path.strip_prefix(&source).unwrap().with_extension("");
                    let names = module.iter().map(|name| name.to_str().unwrap().to_owned());
                    let names = names.filter(|name| !["mod", "lib", "main"].contains(&&**name));
                    modules.insert(names.collect(), uses(&code(&path)));
                }
            }
        }
        Self(modules)
    }

    /// Resolves a path used in `module` to an absolute path. Returns `None` for other crates.
    fn absolute(&self, module: &Item, path: &str) -> Option<Item> {
        let mut names = path
            .split("::")
            .map(|name| name.trim().to_owned())
            .peekable();
        let mut item = module.clone();
        match &**names.peek()? {
            "crate" => item.clear(),
            "self" | "super" => {}
            child => {
                let child = [&**module, &[child.to_owned()]].concat();
                self.0.get(&child)?;
            }
        }
        while names.next_if(|name| name == "super").is_some() {
            item.pop();
        }
        let _ = names.next_if(|name| name == "self" || name == "crate");
        item.extend(names);
        Some(item)
    }

    /// The module that defines an item, following re-exports.
    fn home(&self, item: &Item) -> Option<Item> {
        let module = (0..=item.len()).rev().map(|length| item[..length].to_vec());
        let module = module
            .into_iter()
            .find(|module| self.0.contains_key(module))?;
        let Some(name) = item.get(module.len()) else {
            return Some(module);
        };
        let exported = self.0[&module].iter().find_map(|(is_public, path)| {
            let item = self.absolute(&module, path).filter(|_| *is_public)?;
            (item.last() == Some(name)).then_some(item)
        });
        match exported {
            Some(origin) if origin != *item => self.home(&origin),
            _ => Some(module),
        }
    }

    /// The import graph of all modules.
    fn imports(&self) -> BTreeMap<String, BTreeSet<String>> {
        let mut graph: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for (module, paths) in &self.0 {
            let imported = paths
                .iter()
                .filter_map(|(_, path)| self.home(&self.absolute(module, path)?))
                .filter(|other| !module.starts_with(other) && !other.starts_with(module))
                .map(|other| other.join("::"));
            graph.entry(module.join("::")).or_default().extend(imported);
        }
        graph
    }
}

fn code(path: &Path) -> String {
    let text = std::fs::read_to_string(path).unwrap();
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let lines = code.lines().filter(|line| !line.trim().starts_with("//"));
    lines.collect::<Vec<_>>().join("\n")
}

/// The paths that code uses, and whether it re-exports them.
fn uses(code: &str) -> Vec<(bool, String)> {
    static IMPORT: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"(?m)^ *(pub(?:\([^)]*\))? )?use ([^;]+);").unwrap());
    static PATH: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"(?-u:\b)(?:crate|super|self)(?:::[a-zA-Z0-9_]+)+").unwrap());
    let imports = IMPORT.captures_iter(code).flat_map(|found| {
        let paths = branches(&found[2]).into_iter();
        let is_public = found.get(1).is_some();
        paths.map(move |path| (is_public, path))
    });
    let rest = IMPORT.replace_all(code, "");
    let others = PATH
        .find_iter(&rest)
        .map(|path| (false, path.as_str().to_owned()));
    imports.chain(others).collect()
}

/// Expands an import tree such as `super::{a, b::{c, d}}` into individual paths.
fn branches(tree: &str) -> Vec<String> {
    let Some((stem, rest)) = tree.split_once('{') else {
        let path = tree.split(" as ").next().unwrap().trim();
        return Vec::from_iter((!path.is_empty()).then(|| path.to_owned()));
    };
    let inner = rest.trim_end().strip_suffix('}').unwrap();
    let (mut depth, mut parts) = (0, vec![String::new()]);
    for char in inner.chars() {
        match char {
            '{' => depth += 1,
            '}' => depth -= 1,
            _ => {}
        }
        if char == ',' && depth == 0 {
            parts.push(String::new());
        } else {
            parts.last_mut().unwrap().push(char);
        }
    }
    let paths = parts.iter().flat_map(|part| branches(part));
    paths.map(|path| format!("{}{path}", stem.trim())).collect()
}

/// The modules that are part of an import cycle or lie on a path between two cycles.
fn circles(mut ties: BTreeMap<String, BTreeSet<String>>) -> BTreeSet<String> {
    loop {
        let before = ties.clone();
        let imported: BTreeSet<_> = before.values().flatten().collect();
        ties.retain(|name, others| {
            others.retain(|other| before.contains_key(other));
            imported.contains(name) && !others.is_empty()
        });
        if ties == before {
            return ties.into_keys().collect();
        }
    }
}

#[test]
fn modules_have_no_import_cycles() {
    let cycle = circles(Modules::read().imports());
    assert!(cycle.is_empty(), "{cycle:?}");
}

#[test]
fn import_cycle_is_detected() {
    let ties = |pairs: &[(&str, &str)]| {
        let mut ties = BTreeMap::<String, BTreeSet<String>>::new();
        for (from, to) in pairs {
            let others = ties.entry((*from).to_owned()).or_default();
            others.insert((*to).to_owned());
        }
        ties
    };
    let (chain, back) = ([("a", "b"), ("b", "c"), ("x", "a")], ("c", "a"));
    assert!(circles(ties(&chain)).is_empty());
    let circle = circles(ties(&[&chain[..], &[back]].concat()));
    assert_eq!(circle, ["a", "b", "c"].map(str::to_owned).into());
    let paths = branches("super::{a, b::{c, d as e}, self}");
    assert_eq!(
        paths,
        ["super::a", "super::b::c", "super::b::d", "super::self"]
    );
}
