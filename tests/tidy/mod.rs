//! Checks the project's code rules: line length, module documentation, leftover debugging macros,
//! the layering of modules, and the determinism of `core` and the simulator.

mod ci;
mod features;
mod guarantees;
mod manual;
mod platforms;

use std::{
    collections::BTreeSet,
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
};

const LINE_COLUMNS: usize = 100;

/// Directories without source code of the project.
const SKIPPED: [&str; 5] = ["target", ".git", ".cargo", "corpus", "artifacts"];

/// Macros that must not remain in the code. They are split, so that this file passes the check.
const LEFT_OVER: [(&str, &str); 3] = [("todo", "!("), ("unimplemented", "!("), ("dbg", "!(")];

/// Beginnings of absolute paths that exist only on one machine.
const MACHINE_PATHS: [(&str, &str); 5] =
    [("/ho", "me/"), ("/Us", "ers/"), ("/ro", "ot/"), ("/wo", "rk/"), ("C:", "\\\\")];

/// Names of sockets, clocks and unordered collections, which make code non-deterministic.
const OUTSIDE_WORLD: [&str; 10] = [
    "std::net::Udp",
    "std::net::Tcp",
    "UdpSocket",
    "TcpStream",
    "TcpListener",
    "std::time::Instant",
    "SystemTime",
    "HashMap",
    "HashSet",
    "std::thread",
];

/// A source file.
pub(crate) struct Source {
    /// The path in the repository, with `/`.
    pub(crate) path: String,
    lines: Vec<String>,
}

impl Source {
    fn is_in(&self, dir: &str) -> bool {
        self.path.starts_with(dir)
    }

    /// Whether the file contains only tests.
    pub(crate) fn is_test(&self) -> bool {
        self.path.contains("/tests/") || self.path.ends_with("tests.rs")
    }

    /// The lines of code with their numbers, without comments and without the unit tests at the
    /// end.
    pub(crate) fn code(&self) -> impl Iterator<Item = (usize, &str)> {
        let tests = self.lines.windows(2).position(|w| {
            w[0] == "#[cfg(test)]" && w[1].starts_with("mod ") && w[1].ends_with('{')
        });
        let end = tests.unwrap_or(self.lines.len());
        let numbered = self.lines[..end].iter().enumerate();
        let code = numbered.map(|(i, l)| (i + 1, l.split("//").next().unwrap_or_default()));
        code.filter(|(_, l)| !l.trim().is_empty())
    }
}

/// Collects violations of the code rules, one per line, as `path:line: message`.
#[derive(Default)]
struct Findings(String);

impl Findings {
    fn add(&mut self, source: &Source, line: usize, what: &str) {
        // Writing to a string cannot fail.
        let _ = writeln!(self.0, "{}:{line}: {what}", source.path);
    }

    fn assert_none(self) {
        let n = self.0.lines().count();
        assert!(self.0.is_empty(), "{n} findings:\n{}", self.0);
    }
}

pub(crate) fn root() -> PathBuf {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.parent().expect("the repository is above this package").to_owned()
}

fn collect(dir: &Path, out: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).expect("a readable directory") {
        let path = entry.expect("a readable directory").path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if path.is_symlink() || SKIPPED.contains(&name.as_str()) {
            continue;
        }
        if path.is_dir() {
            collect(&path, out);
        } else if name.ends_with(".rs") {
            out.push(path);
        }
    }
}

pub(crate) fn sources() -> Vec<Source> {
    let root = root();
    let mut paths = Vec::new();
    collect(&root, &mut paths);
    paths.sort();
    assert!(paths.len() > 20, "source files not found in {}", root.display());
    let source = |p: &PathBuf| Source {
        path: p.strip_prefix(&root).unwrap_or(p).to_string_lossy().replace('\\', "/"),
        lines: fs::read_to_string(p).expect("UTF-8").lines().map(String::from).collect(),
    };
    paths.iter().map(source).collect()
}

#[test]
fn lines_are_short() {
    let mut findings = Findings::default();
    for s in sources() {
        for (i, line) in s.lines.iter().enumerate() {
            let columns = line.chars().count();
            if columns > LINE_COLUMNS {
                findings.add(
                    &s,
                    i + 1,
                    &format!("the line has {columns} columns; use at most {LINE_COLUMNS}"),
                );
            }
        }
    }
    findings.assert_none();
}

/// Whether a function begins on this line. rustfmt puts `fn` and its modifiers on one line.
fn begins_function(line: &str) -> bool {
    let mut words = line.split_whitespace();
    let modifiers = ["pub", "const", "async", "extern", "\"C\""];
    let first = words.find(|w| !modifiers.contains(w) && !w.starts_with("pub("));
    first == Some("fn")
}

/// The first line and length of each function. In formatted code, the closing brace has the same
/// indentation as `fn`.
fn functions(s: &Source) -> Vec<(usize, usize)> {
    let indent = |l: &str| l.len() - l.trim_start().len();
    let mut out = Vec::new();
    for (i, line) in s.lines.iter().enumerate() {
        if !begins_function(line) {
            continue;
        }
        let depth = indent(line);
        let end = s.lines[i..].iter().enumerate().find(|(n, l)| {
            let closes = indent(l) == depth && l.trim_end() == format!("{}}}", " ".repeat(depth));
            let in_one_line = *n == 0 && l.trim_end().ends_with('}');
            let declared = indent(l) == depth && l.trim_end().ends_with(';');
            closes || in_one_line || declared
        });
        out.push((i + 1, end.map_or(s.lines.len() - i, |(n, _)| n + 1)));
    }
    out
}

#[test]
fn modules_have_documentation() {
    let mut findings = Findings::default();
    for s in sources() {
        // Attributes of a crate may come first.
        let first = s.lines.iter().position(|l| !l.trim().is_empty() && !l.starts_with("#!["));
        let opens = first.is_some_and(|i| s.lines[i].starts_with("//! "));
        if !opens {
            findings.add(&s, first.unwrap_or(0) + 1, "the module does not begin with `//!`");
        }
    }
    findings.assert_none();
}

#[test]
fn no_leftovers() {
    let macros = LEFT_OVER.map(|(a, b)| (format!("{a}{b}"), format!("remove the macro {a}!")));
    let paths = MACHINE_PATHS.map(|(a, b)| (format!("{a}{b}"), "remove the absolute path".into()));
    let mut findings = Findings::default();
    for s in sources() {
        for (i, line) in s.lines.iter().enumerate() {
            for (left_over, advice) in macros.iter().chain(&paths) {
                if line.contains(left_over) {
                    findings.add(&s, i + 1, advice);
                }
            }
        }
    }
    findings.assert_none();
}

#[test]
fn core_is_deterministic() {
    let mut findings = Findings::default();
    for s in sources().iter().filter(|s| s.is_in("core/src/") && !s.is_test()) {
        for (i, line) in s.code() {
            for word in OUTSIDE_WORLD.iter().filter(|w| line.contains(**w)) {
                findings.add(s, i, &format!("{word} in core"));
            }
            let is_keyword = |rest: &str| !rest.starts_with(char::is_alphabetic);
            if line.contains("async fn") || line.split(".await").skip(1).any(is_keyword) {
                findings.add(s, i, "async in core");
            }
            if line.contains("unsafe ") {
                findings.add(s, i, "unsafe in core");
            }
        }
    }
    findings.assert_none();
}

#[test]
fn the_simulator_is_deterministic() {
    let mut findings = Findings::default();
    for s in sources().iter().filter(|s| s.is_in("sim/src/") && !s.is_test()) {
        // The simulator's CLI may read the real clock, to show how long a run has taken.
        let shows_progress = s.is_in("sim/src/cli") || s.path == "sim/src/main.rs";
        for (i, line) in s.code() {
            let clock = line.contains("Instant::now") || line.contains("SystemTime::now");
            if clock && !shows_progress {
                findings.add(s, i, "wall clock in the simulator");
            }
            for word in ["HashMap", "HashSet", "UdpSocket", "TcpStream", "TcpListener"] {
                if line.contains(word) {
                    findings.add(s, i, &format!("{word} in the simulator"));
                }
            }
        }
    }
    findings.assert_none();
}

#[test]
fn the_paths_in_the_code_map_and_the_formats_exist() {
    let read = |page| fs::read_to_string(root().join(page)).expect("UTF-8");
    let text = read("ARCHITECTURE.md") + &read("docs/internals/formats.md");
    let quoted = text.split('`').skip(1).step_by(2);
    let from_root = ["core/", "store/src/", "net-tokio/", "bin/", "sim/", "fuzz/"];
    let paths = quoted.filter(|q| from_root.iter().any(|dir| q.starts_with(dir)));
    let paths: Vec<&str> = paths.collect();
    assert!(!paths.is_empty());
    for path in paths {
        assert!(root().join(path).exists(), "{path} does not exist");
    }
}

#[test]
fn dependencies_between_packages() {
    let uses = |package: &str| {
        let text = fs::read_to_string(root().join(package).join("Cargo.toml")).expect("a manifest");
        let deps = text.split("[dependencies]").nth(1).unwrap_or_default().to_owned();
        deps.split("\n[").next().unwrap_or_default().to_owned()
    };
    let outside = ["tokio", "net-tokio", "sim", "hyper", "hickory"];
    for line in uses("core").lines() {
        assert!(!outside.iter().any(|o| line.starts_with(o)), "core/Cargo.toml: {line}");
    }
    let with_io = ["tokio", "hyper", "quorate-host"];
    for line in uses("net-tokio/catalog").lines() {
        let wrong = with_io.iter().any(|name| line.starts_with(name));
        assert!(!wrong, "net-tokio/catalog/Cargo.toml: {line}");
    }
    for (package, forbidden) in [("net-tokio", ["sim", "quorate "]), ("bin", ["sim", "turmoil"])] {
        for line in uses(package).lines() {
            let wrong = forbidden.iter().any(|f| line.starts_with(f));
            assert!(!wrong, "{package}/Cargo.toml: {line}");
        }
    }
}

#[test]
fn the_checks_work() {
    let source = |path: &str, text: &str| Source {
        path: path.into(),
        lines: text.lines().map(String::from).collect(),
    };
    let method = "impl X {\n    pub fn a(\n        x: u8,\n    ) -> u8 {\n        x\n    }\n}\n";
    let s = source("x.rs", method);
    assert_eq!(functions(&s), [(2, 5)]);
    let three = "fn a() {}\nconst fn b() -> u8 {\n    1\n}\ntrait T {\n    fn c();\n}\n";
    let s = source("x.rs", three);
    assert_eq!(functions(&s), [(1, 1), (2, 3), (6, 1)]);
    let s = source("core/src/x.rs", "a // HashMap\n\n#[cfg(test)]\nmod tests {\n}\n");
    assert_eq!(s.code().collect::<Vec<_>>(), [(1, "a ")]);
    assert!(source("core/src/a/tests.rs", "").is_test() && !s.is_test());
}

/// Adds the paths of a `use` tree, such as `a::{b, c::d}`, to `found`. Returns what follows it.
fn expand<'a>(text: &'a str, above: &str, found: &mut Vec<String>) -> &'a str {
    if let Some(mut list) = text.strip_prefix('{') {
        loop {
            list = list.trim_start_matches(|c: char| c == ',' || c.is_whitespace());
            match list.chars().next() {
                None => return list,
                Some('}') => return &list[1..],
                Some(_) => list = expand(list, above, found),
            }
        }
    }
    let end = text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len());
    let (name, rest) = text.split_at(end);
    if name.is_empty() {
        // A `*`, or something that is no path.
        return text.get(1..).unwrap_or_default();
    }
    let path = if above.is_empty() { name.to_owned() } else { format!("{above}::{name}") };
    if let Some(rest) = rest.strip_prefix("::") {
        found.push(path.clone());
        return expand(rest, &path, found);
    }
    found.push(path);
    rest.strip_prefix(" as ").map_or(rest, |r| r.split_at(r.find([',', '}', ';']).unwrap_or(0)).1)
}

/// The paths that a module uses, with all their prefixes: those after `crate::` anywhere in its
/// code, and those after `super::` in its imports.
fn imported(code: &str, module: &str) -> Vec<String> {
    let mut found = Vec::new();
    for (at, start) in code.match_indices("crate::") {
        expand(&code[at + start.len()..], "", &mut found);
    }
    for (at, start) in code.match_indices("super::") {
        let before = &code[..at];
        let after = &code[at + start.len()..];
        let levels = 2 + (at - before.trim_end_matches(start).len()) / start.len();
        // Skip indented code: it may be in an inner module, where `super` means something else.
        let is_import = !before.lines().next_back().is_some_and(|line| line.starts_with(' '));
        if is_import && !after.starts_with(start) {
            expand(after, module.rsplitn(levels, "::").nth(levels - 1).unwrap_or(""), &mut found);
        }
    }
    found
}

/// Parses the list of submodules in a file's module documentation. Each line of the list is a
/// layer, whose modules may use only those of later lines.
fn layers(file: &Source) -> Vec<Vec<String>> {
    let listed = file.lines.iter().skip_while(|l| !l.ends_with("below it in this list:"));
    let names = |line: &String| -> Vec<String> {
        let words = line.split('`').skip(1).step_by(2);
        words.map(String::from).collect()
    };
    listed.take_while(|l| l.starts_with("//!")).filter(|l| l.contains('`')).map(names).collect()
}

/// The module path of a file below `src`, such as `dns/reply`. It is empty for `lib.rs` and
/// `main.rs`.
fn module<'a>(file: &'a Source, src: &str) -> &'a str {
    let path = file.path[src.len()..].trim_end_matches(".rs");
    let path = path.strip_suffix("/mod").unwrap_or(path);
    if matches!(path, "lib" | "main") { "" } else { path }
}

/// The `src` directories of the crates that must list their modules in dependency order.
fn layered_crates(all: &[Source]) -> BTreeSet<String> {
    let dirs = ["bin/src/", "store/src/", "sim/agent/src/", "net-tokio/"];
    let files = all.iter().filter(|s| dirs.iter().any(|dir| s.is_in(dir)));
    let crates = files.filter_map(|s| s.path.split_once("/src/"));
    crates.map(|(dir, _)| format!("{dir}/src/")).collect()
}

/// The documentation of a crate, and of most modules, lists the submodules in layers. A module may
/// import only from lower layers, so that it can be understood without the higher ones.
#[test]
fn modules_use_only_those_below_them() {
    let all = sources();
    let mut findings = Findings::default();
    let mut lists = 0;
    let mut arrows = 0;
    for src in layered_crates(&all) {
        let (more_lists, more_arrows) = layers_of(&src, &all, &mut findings);
        lists += more_lists;
        arrows += more_arrows;
    }
    findings.assert_none();
    assert!(lists > 20 && arrows > 500, "{lists} lists with {arrows} uses");
}

/// Checks that each module of the crate in `src` imports only siblings that their parent's
/// documentation lists below it. Returns the number of such lists, and of checked imports.
fn layers_of(src: &str, all: &[Source], findings: &mut Findings) -> (usize, usize) {
    let mut lists = 0;
    let mut arrows = 0;
    for list in all.iter().filter(|s| s.is_in(src)) {
        let layers = layers(list);
        if layers.is_empty() {
            if list.path == format!("{src}lib.rs") {
                findings.add(list, 1, "the crate does not list its modules in layers");
            }
            continue;
        }
        lists += 1;
        let (dir, above) = match module(list, src) {
            "" => (src.to_owned(), String::new()),
            path => (format!("{src}{path}/"), format!("{}::", path.replace('/', "::"))),
        };
        let layer = |module: &str| layers.iter().position(|l| l.iter().any(|name| name == module));
        let files = all.iter().filter(|s| s.is_in(&dir) && s.path != list.path && !s.is_test());
        // `main.rs` beside `lib.rs` is no module of the library.
        for s in files.filter(|s| !module(s, src).is_empty()) {
            let name = s.path[dir.len()..].split(['/', '.']).next().unwrap_or_default();
            let Some(own) = layer(name) else {
                findings.add(s, 1, &format!("{name} is not in the list of {}", list.path));
                continue;
            };
            let code: Vec<&str> = s.code().map(|(_, line)| line).collect();
            let paths = imported(&code.join("\n"), &module(s, src).replace('/', "::"));
            let used = paths.iter().filter_map(|p| p.strip_prefix(&above));
            for used in used.filter(|p| !p.contains("::") && *p != name) {
                arrows += 1;
                if layer(used).is_none_or(|used| used <= own) {
                    findings.add(s, 1, &format!("{name} uses {used}, which is not below it"));
                }
            }
        }
    }
    (lists, arrows)
}
