//! Finds import cycles, which force modules to be read, tested and changed together.
//!
//! The check compares sibling modules in each directory of a package's `src`. A module includes its submodules, and
//! tests are ignored. A cycle may have at most [`MAX_CYCLE_MODULES`] modules.
//!
//! Imports are `use` declarations and paths that start with `crate`, `self` or `super`. Re-exports are followed to the
//! definition. Calls to a method defined outside its type's module need no import, so they are not detected.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::Context;
use syn::visit::{self, Visit};
use syn::{Attribute, ItemUse, UseTree, Visibility};

const MAX_CYCLE_MODULES: usize = 3;

/// A module path relative to the crate root. Empty for the root itself.
type ModulePath = Vec<String>;

/// The paths that one file refers to.
#[derive(Default)]
struct Names {
    paths: Vec<ModulePath>,
    /// Re-exports, by name.
    reexports: BTreeMap<String, ModulePath>,
}

/// Returns one line for each oversized cycle in the packages under `root`.
pub fn findings(root: &Path) -> anyhow::Result<Vec<String>> {
    let mut found = Vec::new();
    for src in crate::tidy::directories(root, "src")? {
        let mut files = BTreeMap::new();
        for path in crate::tidy::sources(&src)? {
            let Some(module) = module_path_of(path.strip_prefix(&src)?) else { continue };
            let text = std::fs::read_to_string(&path)
                .with_context(|| format!("cannot read {}", path.display()))?;
            files.insert(module, names_of(&text).with_context(|| path.display().to_string())?);
        }
        let shown = src.strip_prefix(root).unwrap_or(&src).display().to_string();
        for cycle in cycles(&files).into_iter().filter(|cycle| cycle.len() > MAX_CYCLE_MODULES) {
            let modules: Vec<&str> = cycle.iter().map(String::as_str).collect();
            let modules = modules.join(", ");
            found.push(format!(
                "{shown}: import cycle of more than {MAX_CYCLE_MODULES} modules: {modules}"
            ));
        }
    }
    Ok(found)
}

/// Converts a file path to a module path. Returns `None` for test modules.
fn module_path_of(path: &Path) -> Option<ModulePath> {
    let stem = path.with_extension("");
    let mut module: ModulePath =
        stem.iter().map(|part| part.to_string_lossy().into_owned()).collect();
    if module.iter().any(|part| part == "tests" || part == "testing") {
        return None;
    }
    if matches!(module.last()?.as_str(), "mod" | "lib" | "main") {
        module.pop();
    }
    Some(module)
}

fn names_of(text: &str) -> anyhow::Result<Names> {
    let mut names = Names::default();
    names.visit_file(&syn::parse_file(text)?);
    Ok(names)
}

fn is_test(attributes: &[Attribute]) -> bool {
    let only_test = |it: &Attribute| {
        it.path().is_ident("cfg")
            && it.parse_args::<syn::Path>().is_ok_and(|path| path.is_ident("test"))
    };
    attributes.iter().any(only_test)
}

impl Names {
    fn follow(&mut self, before: &ModulePath, tree: &UseTree, is_reexport: bool) {
        let join = |name: &syn::Ident| [&before[..], &[name.to_string()]].concat();
        let (path, name) = match tree {
            UseTree::Path(path) => return self.follow(&join(&path.ident), &path.tree, is_reexport),
            UseTree::Group(group) => {
                return group.items.iter().for_each(|item| self.follow(before, item, is_reexport));
            }
            UseTree::Name(name) if name.ident == "self" => (before.clone(), before.last().cloned()),
            UseTree::Name(name) => (join(&name.ident), Some(name.ident.to_string())),
            UseTree::Rename(rename) => (join(&rename.ident), Some(rename.rename.to_string())),
            UseTree::Glob(_) => (before.clone(), None),
        };
        if let Some(name) = name.filter(|_| is_reexport) {
            self.reexports.insert(name, path.clone());
        }
        self.paths.push(path);
    }
}

impl<'ast> Visit<'ast> for Names {
    fn visit_item(&mut self, item: &'ast syn::Item) {
        let attributes = match item {
            syn::Item::Fn(item) => &item.attrs[..],
            syn::Item::Impl(item) => &item.attrs,
            syn::Item::Mod(item) => &item.attrs,
            syn::Item::Use(item) => &item.attrs,
            _ => &[],
        };
        if !is_test(attributes) {
            visit::visit_item(self, item);
        }
    }

    fn visit_item_use(&mut self, item: &'ast ItemUse) {
        self.follow(&ModulePath::new(), &item.tree, !matches!(item.vis, Visibility::Inherited));
    }

    fn visit_path(&mut self, path: &'ast syn::Path) {
        if path.segments.len() > 1 {
            self.paths.push(path.segments.iter().map(|part| part.ident.to_string()).collect());
        }
        visit::visit_path(self, path);
    }
}

/// Resolves `path`, as written in module `from`, to the module that defines it. Returns `None` for other crates.
fn resolve(
    files: &BTreeMap<ModulePath, Names>,
    from: &ModulePath,
    path: &[String],
) -> Option<ModulePath> {
    let (first, mut rest) = path.split_first()?;
    let mut module = from.clone();
    match first.as_str() {
        "crate" => module.clear(),
        "self" => {}
        "super" => {
            module.pop()?;
            while let Some(("super", more)) =
                rest.split_first().map(|(it, more)| (it.as_str(), more))
            {
                module.pop()?;
                rest = more;
            }
        }
        _ => {
            module.push(first.clone());
            files.get(&module)?;
        }
    }
    while let Some((next, more)) = rest.split_first() {
        module.push(next.clone());
        if files.contains_key(&module) {
            rest = more;
            continue;
        }
        module.pop();
        let target = files.get(&module).and_then(|names| names.reexports.get(next));
        let further = target.filter(|target| *target != path);
        return further.and_then(|target| resolve(files, &module, target)).or(Some(module));
    }
    Some(module)
}

/// Finds the cycles among sibling modules.
fn cycles(files: &BTreeMap<ModulePath, Names>) -> Vec<BTreeSet<String>> {
    // For each directory, the siblings that each module imports.
    let mut directories: BTreeMap<&[String], BTreeMap<&str, BTreeSet<String>>> = BTreeMap::new();
    for (from, names) in files {
        for to in names.paths.iter().filter_map(|path| resolve(files, from, path)) {
            let common = from.iter().zip(&to).take_while(|(one, other)| one == other).count();
            if let (Some(one), Some(other)) = (from.get(common), to.get(common)) {
                let dir = directories.entry(&from[..common]).or_default();
                dir.entry(one).or_default().insert(other.clone());
            }
        }
    }
    let mut found = Vec::new();
    for edges in directories.values() {
        let mut seen = BTreeSet::new();
        for module in edges.keys().copied() {
            let cycle = cycle_of(edges, module);
            if cycle.len() > 1 && seen.insert(cycle.clone()) {
                found.push(cycle);
            }
        }
    }
    found
}

/// The strongly connected component of `module`.
fn cycle_of(edges: &BTreeMap<&str, BTreeSet<String>>, module: &str) -> BTreeSet<String> {
    let back = |from: &&String| reached(edges, from).contains(module);
    reached(edges, module).iter().filter(back).cloned().collect()
}

fn reached(edges: &BTreeMap<&str, BTreeSet<String>>, module: &str) -> BTreeSet<String> {
    let mut reached = BTreeSet::new();
    let mut next = vec![module.to_owned()];
    while let Some(module) = next.pop() {
        for to in edges.get(module.as_str()).into_iter().flatten() {
            if reached.insert(to.clone()) {
                next.push(to.clone());
            }
        }
    }
    reached
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(files: &[(&str, &str)]) -> Vec<String> {
        let read = |(path, text): &(&str, &str)| {
            Some((module_path_of(Path::new(path))?, names_of(text).unwrap()))
        };
        let files = files.iter().filter_map(read).collect();
        let cycles = cycles(&files).into_iter();
        cycles.map(|cycle| cycle.into_iter().collect::<Vec<_>>().join(" ")).collect()
    }

    #[test]
    fn cycles_through_submodules_and_re_exports_are_found() {
        let files = [
            ("lib.rs", "mod a; mod b; mod c; pub use c::C;"),
            ("a.rs", "use crate::b::{B, self};"),
            ("b.rs", "pub struct B;"),
            ("b/inner.rs", "fn f() { crate::C::new(); }"),
            ("c.rs", "use super::a; #[cfg(test)] use crate::d::D;"),
            ("d.rs", "use crate::a::A;"),
        ];
        assert_eq!(found(&files), ["a b c"]);
    }

    #[test]
    fn imports_in_tests_or_between_parent_and_child_form_no_cycle() {
        let files = [
            ("a.rs", "mod inner; use inner::Inner; use std::fmt::Display;"),
            ("a/inner.rs", "use super::A; use crate::b::B;"),
            ("a/tests.rs", "use crate::c::C;"),
            ("b.rs", "#[cfg(test)] mod tests { use crate::a::A; }"),
            ("c.rs", "use crate::a::A;"),
        ];
        assert_eq!(found(&files), Vec::<String>::new());
    }
}
