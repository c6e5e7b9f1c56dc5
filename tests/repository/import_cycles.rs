//! Checks that source files have no import cycles, apart from those between a module and its descendants.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// The path of a module or other item from the crate root.
type ItemPath = Vec<String>;

/// The paths that each module's non-test code refers to. Each path has a flag that is set for a re-export.
struct Modules(BTreeMap<ItemPath, Vec<(bool, String)>>);

impl Modules {
    fn read() -> Self {
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
        let (mut dirs, mut modules) = (vec![source.clone()], BTreeMap::new());
        while let Some(dir) = dirs.pop() {
            for entry in std::fs::read_dir(dir).unwrap() {
                let path = entry.unwrap().path();
                let name = path.file_stem().unwrap().to_str().unwrap();
                if name == "tests" {
                    continue;
                }
                if path.is_dir() {
                    dirs.push(path);
                } else if path.extension().is_some_and(|extension| extension == "rs") {
                    let module = path.strip_prefix(&source).unwrap().with_extension("");
                    let names = module.iter().map(|name| name.to_str().unwrap().to_owned());
                    let names = names.filter(|name| !["mod", "lib", "main"].contains(&&**name));
                    modules.insert(names.collect(), used_paths(&read_code(&path)));
                }
            }
        }
        Self(modules)
    }

    /// Resolves a path used in `module` to an absolute path. Returns `None` for other crates.
    fn resolve(&self, module: &ItemPath, path: &str) -> Option<ItemPath> {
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
    fn defining_module(&self, item: &ItemPath) -> Option<ItemPath> {
        let module = (0..=item.len()).rev().map(|length| item[..length].to_vec());
        let module = module
            .into_iter()
            .find(|module| self.0.contains_key(module))?;
        let Some(name) = item.get(module.len()) else {
            return Some(module);
        };
        let exported = self.0[&module].iter().find_map(|(is_public, path)| {
            let item = self.resolve(&module, path).filter(|_| *is_public)?;
            (item.last() == Some(name)).then_some(item)
        });
        match exported {
            Some(origin) if origin != *item => self.defining_module(&origin),
            _ => Some(module),
        }
    }

    /// The import graph of all modules.
    fn imports(&self) -> BTreeMap<String, BTreeSet<String>> {
        let mut graph: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for (module, paths) in &self.0 {
            let imported = paths
                .iter()
                .filter_map(|(_, path)| self.defining_module(&self.resolve(module, path)?))
                .filter(|other| !module.starts_with(other) && !other.starts_with(module))
                .map(|other| other.join("::"));
            graph.entry(module.join("::")).or_default().extend(imported);
        }
        graph
    }
}

/// The code in a file, without comments and inline tests.
fn read_code(path: &Path) -> String {
    let text = std::fs::read_to_string(path).unwrap();
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let lines = code.lines().filter(|line| !line.trim().starts_with("//"));
    lines.collect::<Vec<_>>().join("\n")
}

/// The paths that code uses, and whether it re-exports them.
fn used_paths(code: &str) -> Vec<(bool, String)> {
    let (mut paths, mut lines) = (Vec::new(), code.lines());
    while let Some(line) = lines.next() {
        let Some((is_public, tree)) = parse_use(line) else {
            paths.extend(inline_paths(line).map(|path| (false, path.to_owned())));
            continue;
        };
        let mut tree = tree.to_owned();
        while !tree.contains(';') {
            tree += lines.next().unwrap();
        }
        let (tree, _) = tree.split_once(';').unwrap();
        paths.extend(
            expand_use_tree(tree)
                .into_iter()
                .map(|path| (is_public, path)),
        );
    }
    paths
}

/// If the line starts a `use` declaration, returns whether that is a re-export, and the text after the keyword.
fn parse_use(line: &str) -> Option<(bool, &str)> {
    let (visibility, tree) = line.trim_start().split_once("use ")?;
    let is_public =
        visibility == "pub " || visibility.starts_with("pub(") && visibility.ends_with(") ");
    (is_public || visibility.is_empty()).then_some((is_public, tree))
}

/// The paths in a line of code that start with `crate`, `super` or `self`.
fn inline_paths(line: &str) -> impl Iterator<Item = &str> {
    let tokens =
        line.split(|char: char| !char.is_ascii_alphanumeric() && char != '_' && char != ':');
    let paths = tokens.map(|token| token.trim_end_matches(':'));
    paths.filter(|path| matches!(path.split_once("::"), Some(("crate" | "super" | "self", _))))
}

/// Expands an import tree such as `super::{a, b::{c, d}}` into individual paths.
fn expand_use_tree(tree: &str) -> Vec<String> {
    let Some((prefix, rest)) = tree.split_once('{') else {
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
    let paths = parts.iter().flat_map(|part| expand_use_tree(part));
    paths
        .map(|path| format!("{}{path}", prefix.trim()))
        .collect()
}

/// The modules that are part of an import cycle or lie on a path between two cycles.
fn modules_in_cycles(mut graph: BTreeMap<String, BTreeSet<String>>) -> BTreeSet<String> {
    loop {
        // A module that imports nothing, or that nothing imports, cannot be in a cycle. Remove such modules until
        // none is left.
        let previous_graph = graph.clone();
        let imported: BTreeSet<_> = previous_graph.values().flatten().collect();
        graph.retain(|name, imports| {
            imports.retain(|other| previous_graph.contains_key(other));
            imported.contains(name) && !imports.is_empty()
        });
        if graph == previous_graph {
            return graph.into_keys().collect();
        }
    }
}

#[test]
fn modules_have_no_import_cycles() {
    let cycle = modules_in_cycles(Modules::read().imports());
    assert!(cycle.is_empty(), "import cycle among {cycle:?}");
}

#[test]
fn import_cycle_is_detected() {
    let graph_of = |pairs: &[(&str, &str)]| {
        let mut graph = BTreeMap::<String, BTreeSet<String>>::new();
        for (from, to) in pairs {
            let imports = graph.entry((*from).to_owned()).or_default();
            imports.insert((*to).to_owned());
        }
        graph
    };
    let (chain, back_edge) = ([("a", "b"), ("b", "c"), ("x", "a")], ("c", "a"));
    assert!(modules_in_cycles(graph_of(&chain)).is_empty());
    let cycle = modules_in_cycles(graph_of(&[&chain[..], &[back_edge]].concat()));
    assert_eq!(cycle, ["a", "b", "c"].map(str::to_owned).into());
}

#[test]
fn imports_and_inline_paths_are_found() {
    let code = "pub(crate) use super::{\n    a,\n};\nlet b = crate::c::d::<u8>();";
    let expected = [
        (true, "super::a".to_owned()),
        (false, "crate::c::d".to_owned()),
    ];
    assert_eq!(used_paths(code), expected);
    let paths = expand_use_tree("super::{a, b::{c, d as e}, self}");
    assert_eq!(
        paths,
        ["super::a", "super::b::c", "super::b::d", "super::self"]
    );
}
