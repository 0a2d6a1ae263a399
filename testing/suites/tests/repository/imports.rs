//! Finds out which files of a package import from which, by reading their text.
//!
//! Every path counts, whether it is in a `use`, in a group like `crate::{a, b::C}` or in the middle
//! of the code. Comments, unit tests and `mod` declarations do not. A name that another file merely
//! passes on, as `lib.rs` does with `pub use`, is followed to the file that defines it, so a
//! re-export neither hides a cycle nor creates one. Method calls are invisible to this scan.

use crate::{files, root};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;

/// For each file, the files that it imports from. A file is named by its path in `src`, without the
/// extension.
pub(crate) type Imports = BTreeMap<String, BTreeSet<String>>;

pub(crate) fn imports(package: &str) -> Imports {
    let src = root().join(package).join("src");
    let mut sources = BTreeMap::new();
    for path in files(&src, ".rs") {
        let name = path.strip_prefix(&src).unwrap().with_extension("");
        let name = name.to_str().unwrap().replace('\\', "/");
        sources.insert(name, Source::parse(&fs::read_to_string(path).unwrap()));
    }
    Package { sources }.imports()
}

/// At least one cycle from each group of files that import each other, written as `a -> b -> a`.
pub(crate) fn cycles(imports: &Imports) -> Vec<String> {
    let shortest_from = |start: &str| {
        let mut seen = BTreeSet::new();
        let mut chains = VecDeque::from([(start, start.to_string())]);
        while let Some((last, chain)) = chains.pop_front() {
            // Starting at its first file in the alphabet reports a cycle only once.
            for import in imports[last].iter().filter(|import| import.as_str() >= start) {
                let chain = format!("{chain} -> {import}");
                if import == start {
                    return Some(chain);
                }
                if seen.insert(import) {
                    chains.push_back((import, chain));
                }
            }
        }
        None
    };
    imports.keys().filter_map(|file| shortest_from(file)).collect()
}

struct Source {
    /// All paths in the file.
    paths: Vec<String>,
    /// The paths in its top-level `use` declarations, which other files can import from it.
    uses: Vec<String>,
    continues_server: bool,
}

impl Source {
    fn parse(text: &str) -> Self {
        let without_tests = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        let lines = without_tests.lines().filter(|line| !line.trim_start().starts_with("//"));
        let code: String = lines.flat_map(|line| ["\n", line]).collect();
        let keywords = ["\nuse ", "\npub use ", "\npub(crate) use ", "\npub(super) use "];
        let uses = keywords.iter().flat_map(|keyword| code.split(keyword).skip(1));
        Self {
            paths: paths_in(&code),
            uses: uses.flat_map(|rest| paths_in(rest.split(';').next().unwrap())).collect(),
            continues_server: code.contains("\nimpl Server {"),
        }
    }
}

/// The paths in a piece of code, with `a::{b, c}` spelled out as `a::b` and `a::c`.
fn paths_in(code: &str) -> Vec<String> {
    let is_separator = |letter: char| !letter.is_alphanumeric() && !"_:".contains(letter);
    let mut paths = Vec::new();
    let mut groups = Vec::new();
    for piece in code.split_inclusive(is_separator) {
        let word = piece.trim_end_matches(is_separator);
        if piece.ends_with("::{") {
            groups.push(word);
        } else if word.contains("::") || (!groups.is_empty() && !word.is_empty()) {
            paths.push(groups.concat() + word);
        }
        if piece.ends_with('}') {
            groups.pop();
        }
    }
    paths
}

struct Package {
    sources: BTreeMap<String, Source>,
}

impl Package {
    fn imports(&self) -> Imports {
        let mut all = Imports::new();
        for (file, source) in &self.sources {
            let imports = source.paths.iter().filter_map(|path| self.resolve(file, path));
            let mut imports: BTreeSet<_> = imports.filter(|import| import != file).collect();
            // The methods of `Server` are spread over the files of its components. Such a file
            // continues the definition in `mod.rs`, which is no dependency on another component.
            if source.continues_server {
                imports.remove("server/mod");
            }
            all.insert(file.clone(), imports);
        }
        all
    }

    /// The file that defines what `path` means in `file`, or `None` if it is in another package.
    fn resolve(&self, file: &str, path: &str) -> Option<String> {
        let mut module = module_path(file);
        for (position, segment) in path.split("::").enumerate() {
            match segment {
                "self" => {}
                "crate" => module.clear(),
                "super" => module.truncate(module.len().saturating_sub(1)),
                _ if self.file_of(&[&module[..], &[segment]].concat()).is_some() => {
                    module.push(segment);
                }
                _ if position == 0 => return None,
                item => return self.origin(self.file_of(&module)?, item),
            }
        }
        self.file_of(&module)
    }

    /// Where `file` got `item` from, which is `file` itself if it does not import the item.
    fn origin(&self, file: String, item: &str) -> Option<String> {
        match self.sources[&file].uses.iter().find(|path| path.rsplit("::").next() == Some(item)) {
            Some(path) => self.resolve(&file, path),
            None => Some(file),
        }
    }

    fn file_of(&self, module: &[&str]) -> Option<String> {
        let candidates = match module {
            [] => ["lib".into(), "main".into()],
            _ => [module.join("/"), module.join("/") + "/mod"],
        };
        candidates.into_iter().find(|file| self.sources.contains_key(file))
    }
}

pub(crate) fn module_path(file: &str) -> Vec<&str> {
    match file {
        "lib" | "main" => Vec::new(),
        _ => file.trim_end_matches("/mod").split('/').collect(),
    }
}

fn scan(sources: &[(&str, &str)]) -> Imports {
    let sources = sources.iter().map(|(file, text)| (file.to_string(), Source::parse(text)));
    Package { sources: sources.collect() }.imports()
}

#[test]
fn the_scan_finds_imports_and_skips_comments_and_tests() {
    let text = "use super::tls::Tls;\n// crate::cli\nfn f() { crate::time::now(); }\n\
                #[cfg(test)]\nmod tests {\nuse crate::cli; }";
    let imports =
        scan(&[("net/tcp", text), ("net/mod", ""), ("net/tls", ""), ("time", ""), ("cli", "")]);
    assert_eq!(Vec::from_iter(&imports["net/tcp"]), ["net/tls", "time"]);
}

#[test]
fn the_scan_follows_nested_paths_and_groups() {
    let text = "use crate::{\n    a::{one::One, two},\n    b,\n};\nuse std::{c, d};";
    let imports =
        scan(&[("lib", text), ("a/mod", ""), ("a/one", ""), ("a/two", ""), ("b", ""), ("c", "")]);
    assert_eq!(Vec::from_iter(&imports["lib"]), ["a/one", "a/two", "b"]);
}

#[test]
fn a_re_export_neither_hides_a_cycle_nor_creates_one() {
    let lib = ("lib", "pub use a::A;\npub use b::B;");
    let a = ("a", "use crate::B;");
    assert!(cycles(&scan(&[lib, a, ("b", "")])).is_empty());
    assert_eq!(cycles(&scan(&[lib, a, ("b", "use crate::A;")])), ["a -> b -> a"]);
}
