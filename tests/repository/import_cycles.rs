//! Checks that source files have no import cycles, apart from those between a module and its descendants.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// The path of a module or other item from the crate root.
type ItemPath = Vec<String>;

/// The names of the modules that each module imports.
type ImportGraph = BTreeMap<String, BTreeSet<String>>;

/// A path as it is written in the source, such as `super::a::B`.
#[derive(Debug, PartialEq, Eq)]
struct UsedPath {
    path: String,
    is_reexport: bool,
}

impl UsedPath {
    fn new(path: &str, is_reexport: bool) -> Self {
        let path = path.to_owned();
        Self { path, is_reexport }
    }
}

/// The paths that each module's non-test code refers to.
struct ModuleTable(BTreeMap<ItemPath, Vec<UsedPath>>);

impl ModuleTable {
    fn read() -> Self {
        let source_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
        let (mut dirs, mut modules) = (vec![source_dir.clone()], BTreeMap::new());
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
                    let module = path.strip_prefix(&source_dir).unwrap().with_extension("");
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
        let mut segments = path
            .split("::")
            .map(|segment| segment.trim().to_owned())
            .peekable();
        let mut resolved = module.clone();
        match &**segments.peek()? {
            "crate" => resolved.clear(),
            "self" | "super" => {}
            child => {
                let child = [&**module, &[child.to_owned()]].concat();
                self.0.get(&child)?;
            }
        }
        while segments.next_if(|segment| segment == "super").is_some() {
            resolved.pop();
        }
        let _ = segments.next_if(|segment| segment == "self" || segment == "crate");
        resolved.extend(segments);
        Some(resolved)
    }

    /// The module that defines an item, following re-exports.
    fn defining_module(&self, item: &ItemPath) -> Option<ItemPath> {
        // The longest prefix of the path that names a module.
        let mut prefixes = (0..=item.len()).rev().map(|len| item[..len].to_vec());
        let module = prefixes.find(|prefix| self.0.contains_key(prefix))?;
        let Some(name) = item.get(module.len()) else {
            return Some(module);
        };
        let reexported = self.0[&module].iter().find_map(|used| {
            let target = self
                .resolve(&module, &used.path)
                .filter(|_| used.is_reexport)?;
            (target.last() == Some(name)).then_some(target)
        });
        match reexported {
            Some(target) if target != *item => self.defining_module(&target),
            _ => Some(module),
        }
    }

    /// The imports between all modules, except those between a module and its ancestors or descendants.
    fn import_graph(&self) -> ImportGraph {
        let mut graph = ImportGraph::new();
        for (module, paths) in &self.0 {
            let imported = paths
                .iter()
                .filter_map(|used| self.defining_module(&self.resolve(module, &used.path)?))
                .filter(|dependency| {
                    !module.starts_with(dependency) && !dependency.starts_with(module)
                })
                .map(|dependency| dependency.join("::"));
            graph.entry(module.join("::")).or_default().extend(imported);
        }
        graph
    }
}

/// The code in a file, without comments and inline tests.
fn read_code(path: &Path) -> String {
    let source = std::fs::read_to_string(path).unwrap();
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let lines = code.lines().filter(|line| !line.trim().starts_with("//"));
    lines.collect::<Vec<_>>().join("\n")
}

/// The paths that `code` refers to, in `use` declarations or inline.
fn used_paths(code: &str) -> Vec<UsedPath> {
    let (mut paths, mut lines) = (Vec::new(), code.lines());
    while let Some(line) = lines.next() {
        let Some((is_reexport, tree)) = parse_use(line) else {
            paths.extend(inline_paths(line).map(|path| UsedPath::new(path, false)));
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
                .map(|path| UsedPath::new(&path, is_reexport)),
        );
    }
    paths
}

/// If the line starts a `use` declaration, returns whether that is a re-export, and the text after the keyword.
fn parse_use(line: &str) -> Option<(bool, &str)> {
    let (visibility, tree) = line.trim_start().split_once("use ")?;
    let is_reexport =
        visibility == "pub " || visibility.starts_with("pub(") && visibility.ends_with(") ");
    (is_reexport || visibility.is_empty()).then_some((is_reexport, tree))
}

/// The paths in a line of code that start with `crate`, `super` or `self`.
fn inline_paths(line: &str) -> impl Iterator<Item = &str> {
    let tokens = line.split(|character: char| {
        !character.is_ascii_alphanumeric() && character != '_' && character != ':'
    });
    let paths = tokens.map(|token| token.trim_end_matches(':'));
    paths.filter(|path| matches!(path.split_once("::"), Some(("crate" | "super" | "self", _))))
}

/// Expands an import tree such as `super::{a, b::{c, d}}` into individual paths.
fn expand_use_tree(tree: &str) -> Vec<String> {
    let Some((prefix, after_brace)) = tree.split_once('{') else {
        let path = tree.split(" as ").next().unwrap().trim();
        return Vec::from_iter((!path.is_empty()).then(|| path.to_owned()));
    };
    let group = after_brace.trim_end().strip_suffix('}').unwrap();
    let (mut depth, mut subtrees) = (0, vec![String::new()]);
    for character in group.chars() {
        match character {
            '{' => depth += 1,
            '}' => depth -= 1,
            _ => {}
        }
        if character == ',' && depth == 0 {
            subtrees.push(String::new());
        } else {
            subtrees.last_mut().unwrap().push(character);
        }
    }
    let paths = subtrees.iter().flat_map(|subtree| expand_use_tree(subtree));
    paths
        .map(|path| format!("{}{path}", prefix.trim()))
        .collect()
}

/// The modules that are part of an import cycle or lie on a path between two cycles.
fn modules_in_cycles(mut graph: ImportGraph) -> BTreeSet<String> {
    loop {
        // A module that imports nothing, or that nothing imports, cannot be in a cycle. Remove such modules until
        // none is left.
        let previous_graph = graph.clone();
        let imported: BTreeSet<_> = previous_graph.values().flatten().collect();
        graph.retain(|name, imports| {
            imports.retain(|dependency| previous_graph.contains_key(dependency));
            imported.contains(name) && !imports.is_empty()
        });
        if graph == previous_graph {
            return graph.into_keys().collect();
        }
    }
}

#[test]
fn modules_have_no_import_cycles() {
    let cycle = modules_in_cycles(ModuleTable::read().import_graph());
    assert!(cycle.is_empty(), "import cycle among {cycle:?}");
}

#[test]
fn import_cycle_is_detected() {
    let graph_of = |edges: &[(&str, &str)]| {
        let mut graph = ImportGraph::new();
        for (importer, imported) in edges {
            let imports = graph.entry((*importer).to_owned()).or_default();
            imports.insert((*imported).to_owned());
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
        UsedPath::new("super::a", true),
        UsedPath::new("crate::c::d", false),
    ];
    assert_eq!(used_paths(code), expected);
    let paths = expand_use_tree("super::{a, b::{c, d as e}, self}");
    assert_eq!(
        paths,
        ["super::a", "super::b::c", "super::b::d", "super::self"]
    );
}
