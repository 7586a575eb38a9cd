//! Checks that the compiler does not make: the layers of `src/lib.rs`, tests without `sleep`, the
//! slow paths of thresholds, and the width of comments and documentation.
//!
//! The check of the layers reads `src` and `crates` without comments and literals. It resolves
//! every path that starts at `crate::`, or gets there through `super::`, including grouped imports.
//! Paths that macros generate are not seen.
//!
//! Each check has a test with planted violations, to show that it can fail.

use std::{
    cell::OnceCell,
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use proc_macro2::{Delimiter, TokenStream, TokenTree};

/// Each module's layer. A module imports only from lower layers, except for [`PAIRS`]. `client` and
/// `text` belong to the client's crate.
const LAYERS: &[(&str, u8)] = &[
    ("error", 0),
    ("context", 0),
    ("finishing", 0),
    ("latch", 0),
    ("time", 0),
    ("terms", 0),
    ("text", 0),
    ("table", 0),
    ("memory", 0),
    ("observe", 0),
    ("planted", 0),
    ("shortcuts", 0),
    ("threshold", 0),
    ("proto", 0),
    ("fuzz", 0),
    ("units", 0),
    ("state", 1),
    ("store", 1),
    ("admission", 1),
    ("net", 1),
    ("history", 1),
    ("credentials", 1),
    ("retries", 1),
    ("backup", 2),
    ("raft", 2),
    ("service", 3),
    ("cluster", 3),
    ("kubernetes", 3),
    ("api", 4),
    ("client", 4),
    ("config", 5),
    ("server", 5),
    ("bench", 5),
    ("cmd", 6),
    ("main", 6),
    ("fuzzer", 6),
];

/// The modules that are a whole crate, each with its parts that have a layer of their own.
const WHOLE_CRATES: &[(&str, &[&str])] =
    &[("terms", &[]), ("state", &["backup"]), ("store", &["history"])];

/// The crate that is `api::redis`.
const REDIS: &str = "crates/redis/src";

/// Allowed imports within a layer, as (importing module, imported module).
const PAIRS: &[(&str, &str)] = &[
    ("context", "planted"),
    ("observe", "error"),
    ("observe", "time"),
    ("time", "error"),
    ("error", "terms"),
    ("units", "error"),
    // The history checks the free space on the disk.
    ("history", "store"),
    // Admission control knows the sizes of values, and decides which connections a port keeps.
    ("admission", "state"),
    ("net", "admission"),
    // Credentials become the TLS settings of connections.
    ("credentials", "net"),
    // Bootstrap and the reconciler read the number of replicas and the bootstrap record.
    ("cluster", "kubernetes"),
    // Only the composition root reads the configuration.
    ("server", "config"),
    ("main", "cmd"),
];

/// Paths that only these modules may name.
const ONLY_IN: &[(&[&str], &[&str])] = &[
    (&["crate", "proto", "raft"], &["raft"]),
    (&["crate", "proto", "v1"], &["api", "bench", "service"]),
    (&["crate", "config"], &["server", "cmd"]),
];

/// Crates that only these modules may name.
const CRATES: &[(&str, &[&str])] = &[
    // Everything else names `crate::client`.
    ("larder_client", &["admission", "credentials", "net", "proto", "raft", "service"]),
    ("openraft", &["raft"]),
    ("sled", &["history"]),
    ("tokio_rustls", &["admission", "credentials", "kubernetes", "net"]),
];

/// Paths that the pure state may not name: time, files, sockets, threads, runtimes, randomness.
const BANNED_IN_STATE: &[&[&str]] = &[
    &["std", "time"],
    &["std", "fs"],
    &["std", "net"],
    &["std", "thread"],
    &["std", "env"],
    &["std", "process"],
    &["tokio"],
    &["tonic"],
    &["prost"],
    &["openraft"],
    &["sled"],
    &["rand"],
    &["uuid", "Uuid", "new_v4"],
];
/// Words that the pure state may not use, whatever their path.
const BANNED_WORDS_IN_STATE: &[&str] = &["Instant", "SystemTime", "async", "await", "f32", "f64"];
/// Scores are floats. IEEE 754 fixes the results of what this file does with them.
const SCORE_FILE: &str = "crates/state/src/elements/score.rs";
/// The one banned word that [`SCORE_FILE`] may use.
const SCORE_TYPE: &str = "f64";
/// Unordered collections need a comment in the pure state that says why their order has no effect.
const UNORDERED: &[&str] = &["HashMap", "HashSet", "RandomState"];
const UNORDERED_PERMIT: &str = "lookup only:";

/// A file, as the checks see it.
struct Source {
    /// Relative to the repository's root.
    path: PathBuf,
    text: String,
    /// The code of a Rust file.
    tokens: OnceCell<Vec<Token>>,
}

impl Source {
    fn new(path: impl Into<PathBuf>, text: impl Into<String>) -> Self {
        Self { path: path.into(), text: text.into(), tokens: OnceCell::new() }
    }

    fn tokens(&self) -> &[Token] {
        self.tokens.get_or_init(|| {
            let mut tokens = Vec::new();
            add_tokens(self.text.parse().unwrap(), &mut tokens);
            tokens
        })
    }

    /// The path below the `src` of the server or of one of its `crates`.
    fn within_crate(&self) -> Option<&Path> {
        let mut parts = self.path.components();
        if self.path.starts_with("crates") {
            parts.nth(1);
        }
        parts.as_path().strip_prefix("src").ok()
    }

    /// The module of the server that the file's whole crate is, if any.
    fn whole_crate(&self) -> Option<&'static str> {
        let is_own = |name: &&str| self.path.starts_with(Path::new("crates").join(name));
        WHOLE_CRATES.iter().map(|(name, _)| *name).find(is_own)
    }

    /// The file's top-level module as the server names it, or `None` for a `lib.rs` that only lists
    /// modules, and for files outside `src`.
    fn module(&self) -> Option<String> {
        let first = self.within_crate()?.components().next()?.as_os_str().to_str()?;
        let name = first.strip_suffix(".rs").unwrap_or(first);
        match self.whole_crate() {
            _ if self.path.starts_with(REDIS) => (name != "lib").then(|| "api".to_owned()),
            Some(whole) if !stands_apart(whole, name) => Some(whole.to_owned()),
            _ => (name != "lib").then(|| name.to_owned()),
        }
    }

    /// The depth of the file's module: 1 for `src/a.rs` and `src/a/mod.rs`.
    fn depth(&self) -> usize {
        let parts = self.within_crate().map_or(0, |path| path.components().count());
        if self.path.ends_with("mod.rs") { parts - 1 } else { parts }
    }

    fn violation(&self, line: usize, what: &str) -> String {
        format!("{}:{}: {what}", self.path.display(), line + 1)
    }
}

/// A word or a punctuation mark, with its line.
struct Token {
    text: String,
    line: usize,
}

/// Adds what is in `stream`, without comments and literals.
fn add_tokens(stream: TokenStream, found: &mut Vec<Token>) {
    for tree in stream {
        let line = tree.span().start().line - 1;
        match tree {
            TokenTree::Group(group) => {
                let (opening, closing) = match group.delimiter() {
                    Delimiter::Parenthesis => ("(", ")"),
                    Delimiter::Brace => ("{", "}"),
                    Delimiter::Bracket => ("[", "]"),
                    Delimiter::None => ("", ""),
                };
                found.push(Token { text: opening.to_owned(), line });
                add_tokens(group.stream(), found);
                let line = group.span_close().start().line - 1;
                found.push(Token { text: closing.to_owned(), line });
            }
            TokenTree::Punct(mark) => match found.last_mut() {
                Some(last) if mark.as_char() == ':' && last.text == ":" => last.text.push(':'),
                _ => found.push(Token { text: mark.to_string(), line }),
            },
            TokenTree::Ident(word) => {
                let text = word.to_string();
                found.push(Token { text: text.trim_start_matches("r#").to_owned(), line });
            }
            TokenTree::Literal(_) => {}
        }
    }
}

fn is_word(token: &str) -> bool {
    token.starts_with(|c: char| c.is_alphabetic() || c == '_')
}

/// A path in the code. A `super` that reaches the crate's root is replaced by `crate`.
struct Named {
    path: Vec<String>,
    line: usize,
}

/// All paths of a file: each complete `a::b::c`, and each branch of a `use` tree.
fn paths(source: &Source) -> Vec<Named> {
    let tokens = source.tokens();
    let text = |i: usize| tokens.get(i).map_or("", |t| t.text.as_str());
    let (mut found, mut braces, mut depth) = (Vec::new(), Vec::new(), source.depth());
    let mut i = 0;
    while i < tokens.len() {
        match text(i) {
            "{" => {
                let opens_module = i >= 2 && text(i - 2) == "mod";
                depth += usize::from(opens_module);
                braces.push(opens_module);
                i += 1;
            }
            "}" => {
                depth -= usize::from(braces.pop().unwrap_or(false));
                i += 1;
            }
            t if is_word(t) => {
                let start = found.len();
                i = tree(tokens, i, &[], &mut found);
                for named in &mut found[start..] {
                    rooted(named, depth);
                }
            }
            _ => i += 1,
        }
    }
    found
}

/// Reads the path or `use` tree that begins at token `i`, and returns the index after it.
fn tree(tokens: &[Token], mut i: usize, prefix: &[String], found: &mut Vec<Named>) -> usize {
    let text = |i: usize| tokens.get(i).map_or("", |t| t.text.as_str());
    let mut path = prefix.to_vec();
    let line = tokens[i].line;
    while is_word(text(i)) {
        path.push(text(i).to_owned());
        i += 1;
        if text(i) != "::" {
            break;
        }
        i += 1;
        if text(i) == "{" {
            i += 1;
            while i < tokens.len() && text(i) != "}" {
                i = if is_word(text(i)) { tree(tokens, i, &path, found) } else { i + 1 };
                // The new name in `self as name` is not a path.
                if text(i) == "as" {
                    i += 2;
                }
            }
            return i + 1;
        }
    }
    found.push(Named { path, line });
    i
}

/// Replaces the `super`s of a path that reach the root by `crate`, and removes a final `self`.
fn rooted(named: &mut Named, depth: usize) {
    let climbs = named.path.iter().take_while(|s| *s == "super").count();
    if climbs > 0 && climbs >= depth {
        named.path.splice(..climbs, ["crate".to_owned()]);
    }
    if named.path.len() > 1 && named.path.last().is_some_and(|s| s == "self") {
        named.path.pop();
    }
}

fn starts_with(path: &[String], prefix: &[&str]) -> bool {
    path.len() >= prefix.len() && path.iter().zip(prefix).all(|(a, b)| a == b)
}

fn layer(module: &str) -> Option<u8> {
    LAYERS.iter().find(|(name, _)| *name == module).map(|(_, layer)| *layer)
}

/// Whether the server has this name of a whole crate as a top-level module.
fn stands_apart(whole: &str, name: &str) -> bool {
    WHOLE_CRATES.iter().any(|(one, apart)| *one == whole && apart.contains(&name))
}

/// Turns `crate::Log` within the store, and `larder_store::Log`, into `crate::store::Log`.
fn name_as_in_server(path: &mut Vec<String>, source: &Source) {
    let named = |name: &&str| path[0].strip_prefix("larder_") == Some(*name);
    let whole = match path[0].as_str() {
        "crate" => source.whole_crate(),
        _ => WHOLE_CRATES.iter().map(|(name, _)| *name).find(named),
    };
    if let Some(whole) = whole
        && path.get(1).is_some_and(|name| !stands_apart(whole, name) && layer(name) != Some(0))
    {
        path.splice(..1, ["crate".to_owned(), whole.to_owned()]);
    }
}

/// All violations of the layers in these files.
fn violations(sources: &[Source]) -> Vec<String> {
    let mut wrong = Vec::new();
    for source in sources {
        let Some(module) = source.module() else { continue };
        if layer(&module).is_none() {
            wrong.push(source.violation(
                0,
                &format!("module `{module}` has no layer; give it one in tests/quick/layers.rs"),
            ));
            continue;
        }
        for mut named in paths(source) {
            name_as_in_server(&mut named.path, source);
            wrong.extend(
                bad_path(&module, &named.path).map(|what| source.violation(named.line, &what)),
            );
        }
        if module == "state" {
            wrong.extend(impurities(source));
        }
    }
    wrong.extend(sled_in_one_file(sources));
    wrong
}

/// Why this module may not name this path, or `None` if it may.
fn bad_path(module: &str, path: &[String]) -> Option<String> {
    let shown = path.join("::");
    for (prefix, allowed) in ONLY_IN {
        if starts_with(path, prefix) && prefix.get(1) != Some(&module) && !allowed.contains(&module)
        {
            return Some(format!("`{shown}` in `{module}`: only {allowed:?} may name it"));
        }
    }
    for (name, allowed) in CRATES {
        if path.len() > 1 && path[0] == *name && !allowed.contains(&module) {
            return Some(format!(
                "`{shown}` in `{module}`: only {allowed:?} may name the crate {name}"
            ));
        }
    }
    if module == "state" && BANNED_IN_STATE.iter().any(|banned| starts_with(path, banned)) {
        return Some(format!("`{shown}` in `state`, which is pure"));
    }
    // The binary names the library `larder`, not `crate`.
    let crates = ["base", "state", "store", "core", "cli"];
    let inside = path[0] == "crate"
        || path[0].strip_prefix("larder_").is_some_and(|name| crates.contains(&name))
        || (module == "main" && path[0] == "larder");
    let target = path.get(1).filter(|_| inside)?;
    if target == "proto" && path.len() == 2 && module != "proto" {
        return Some(
            "`crate::proto` as a whole; name `crate::proto::v1` or `crate::proto::raft`".to_owned(),
        );
    }
    // A name without a layer is a macro or an attribute of the crate.
    let (above, below) = (layer(module)?, layer(target)?);
    let allowed = below < above || target == module || PAIRS.contains(&(module, target.as_str()));
    (!allowed).then(|| {
        format!(
            "`{shown}` in `{module}` (layer {above}): `{target}` is layer {below}, not a lower one"
        )
    })
}

/// Words that make the state impure.
fn impurities(source: &Source) -> Vec<String> {
    let written: Vec<&str> = source.text.lines().collect();
    let permitted = |line: usize| {
        let here = written[line].contains(UNORDERED_PERMIT);
        here || line.checked_sub(1).is_some_and(|above| written[above].contains(UNORDERED_PERMIT))
    };
    let mut wrong = Vec::new();
    for token in source.tokens() {
        let text = token.text.as_str();
        let is_score = source.path == Path::new(SCORE_FILE) && text == SCORE_TYPE;
        if BANNED_WORDS_IN_STATE.contains(&text) && !is_score {
            wrong
                .push(source.violation(token.line, &format!("`{text}` in `state`, which is pure")));
        }
        if UNORDERED.contains(&text) && !permitted(token.line) {
            let ask = format!(
                "`{text}` in `state`: add `// {UNORDERED_PERMIT} why`, or use an ordered collection"
            );
            wrong.push(source.violation(token.line, &ask));
        }
    }
    wrong
}

/// Only one file may name sled, so that it can be replaced.
fn sled_in_one_file(sources: &[Source]) -> Vec<String> {
    let names_it = |s: &&Source| {
        s.module().is_some() && paths(s).iter().any(|n| n.path.len() > 1 && n.path[0] == "sled")
    };
    let files: BTreeSet<_> =
        sources.iter().filter(names_it).map(|s| s.path.display().to_string()).collect();
    if files.len() > 1 {
        vec![format!("sled is named in {files:?}; only one file may")]
    } else {
        Vec::new()
    }
}

/// Finds tests that sleep. They waste time on a fast machine, and fail on a slow one.
fn sleeps(source: &Source, only_tests: bool) -> Vec<String> {
    if !source.text.contains("sleep") {
        return Vec::new();
    }
    let tokens = source.tokens();
    let text = |i: usize| tokens.get(i).map_or("", |t| t.text.as_str());
    let first_test = (0..tokens.len())
        .find(|&i| text(i) == "cfg" && text(i + 1) == "(" && text(i + 2) == "test");
    let from = match (only_tests, first_test) {
        (true, None) => return Vec::new(),
        (true, Some(i)) => i,
        (false, _) => 0,
    };
    (from..tokens.len())
        .filter(|&i| matches!(text(i), "sleep" | "sleep_until") && text(i + 1) == "(")
        .map(|i| source.violation(tokens[i].line, "tests wait for conditions: do not `sleep`"))
        .collect()
}

/// The longest line of a comment or a Markdown page, in characters.
const WIDTH: usize = 100;

/// Comment and Markdown lines past [`WIDTH`].
///
/// Tables, links, code blocks, generated parts and lines without a space to break at may be longer.
fn long_lines(source: &Source) -> Vec<String> {
    let kind = source.path.extension().and_then(|e| e.to_str()).unwrap_or_default();
    let (mut wrong, mut docstring, mut code_block, mut generated) =
        (Vec::new(), false, false, false);
    for (number, line) in source.text.lines().enumerate() {
        let trimmed = line.trim();
        let quoted = kind == "py" && trimmed.starts_with("\"\"\"");
        let content = match kind {
            "md" => Some(trimmed),
            "rs" | "proto" => {
                trimmed.strip_prefix("//").map(|rest| rest.trim_start_matches(['/', '!']))
            }
            "py" if docstring || quoted => Some(trimmed),
            _ => trimmed.strip_prefix('#'),
        };
        if kind == "py" {
            let ends = trimmed.ends_with("\"\"\"") && (docstring || trimmed.len() > 3);
            docstring = (docstring || quoted) && !ends;
        }
        let Some(content) = content.map(str::trim) else {
            code_block = false;
            continue;
        };
        code_block ^= content.starts_with("```");
        if content.starts_with("<!--") {
            generated = content.contains("begin") || content.contains("written by");
        }
        let exempt = code_block
            || generated
            || content.starts_with('|')
            || ["](", "://"].iter().any(|link| content.contains(link))
            || !content.contains(' ');
        if line.chars().count() > WIDTH && !exempt {
            wrong.push(source.violation(number, &format!("longer than {WIDTH} columns")));
        }
    }
    wrong
}

/// Collects the files below `dir` that `wanted` accepts, without hidden, build and generated ones.
fn collect(dir: &Path, root: &Path, wanted: fn(&Path) -> bool, found: &mut Vec<Source>) {
    let mut entries: Vec<_> =
        fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    entries.sort();
    for path in entries {
        let name = path.file_name().unwrap().to_string_lossy();
        let is_made = ["target", "proto/generated", "clients/rust/generated"]
            .iter()
            .any(|made| path == root.join(made));
        if name.starts_with('.') || is_made {
            continue;
        }
        if path.is_dir() {
            collect(&path, root, wanted, found);
        } else if wanted(&path) {
            let text = fs::read_to_string(&path).unwrap();
            found.push(Source::new(path.strip_prefix(root).unwrap(), text));
        }
    }
}

fn files_of(folder: &str, wanted: fn(&Path) -> bool) -> Vec<Source> {
    let root = crate::harness::repository();
    let mut found = Vec::new();
    collect(&root.join(folder), root, wanted, &mut found);
    assert!(!found.is_empty(), "no file to check in {folder}");
    found
}

fn rust_files(folders: &[&str]) -> Vec<Source> {
    folders.iter().flat_map(|folder| files_of(folder, is_rust)).collect()
}

fn is_rust(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "rs")
}

/// Whether the width check applies: source code, scripts, configuration and documentation.
fn is_prose(path: &Path) -> bool {
    let kinds = ["rs", "proto", "md", "py", "yaml", "toml", "tpl"];
    match path.extension() {
        Some(extension) => kinds.iter().any(|kind| extension == *kind),
        // Scripts and the Dockerfile begin with a comment. Licences and test data do not.
        None => fs::read(path).unwrap().starts_with(b"#"),
    }
}

#[test]
fn every_module_imports_only_from_lower_layers() {
    let wrong = violations(&rust_files(&["src", "crates"]));
    assert!(wrong.is_empty(), "{} violations:\n{}", wrong.len(), wrong.join("\n"));
}

/// The names of a file's thresholds. Other constants have a type.
fn thresholds(source: &Source) -> impl Iterator<Item = &Token> {
    let declares = |words: &&[Token]| words[0].text == "const" && words[2].text == "=";
    source.tokens().windows(3).filter(declares).map(|words| &words[1])
}

/// Thresholds whose slow path does not say that it was reached. It may be in another file of the
/// same folder, unless that has a threshold of the same name.
fn uncounted_thresholds(sources: &[Source]) -> Vec<String> {
    let mut wrong = Vec::new();
    for source in sources.iter().filter(|source| !source.path.ends_with("threshold.rs")) {
        for name in thresholds(source) {
            let is_in_scope = |other: &&Source| {
                other.path == source.path
                    || (other.path.parent() == source.path.parent()
                        && thresholds(other).all(|own| own.text != name.text))
            };
            let counts = |words: &[Token]| {
                words[0].text == name.text
                    && matches!(words[2].text.as_str(), "reached_if" | "note_if")
            };
            if !sources.iter().filter(is_in_scope).any(|one| one.tokens().windows(3).any(counts)) {
                let what = format!("call `{}.reached_if` or `note_if` in its slow path", name.text);
                wrong.push(source.violation(name.line, &what));
            }
        }
    }
    wrong
}

#[test]
fn every_threshold_counts_its_slow_path() {
    let wrong = uncounted_thresholds(&rust_files(&["src", "crates"]));
    assert!(wrong.is_empty(), "{} violations:\n{}", wrong.len(), wrong.join("\n"));
}

#[test]
fn a_planted_threshold_without_a_count_is_found() {
    let declared = "threshold! { const PAGE = 4, at least 1; } const OTHER: usize = 1;";
    let counted = "fn f() { PAGE.note_if(|| true) }";
    let found = |path: &str, text: &str| {
        uncounted_thresholds(&[Source::new("src/a/b.rs", declared), Source::new(path, text)]).len()
    };
    assert_eq!(found("src/a/c.rs", counted), 0);
    assert_eq!(found("src/a/c.rs", "fn f() { PAGE.get() }"), 1);
    assert_eq!(found("src/d/c.rs", counted), 1);
    assert_eq!(found("src/a/c.rs", &format!("{declared} {counted}")), 1);
}

#[test]
fn no_test_sleeps() {
    let mut wrong: Vec<String> =
        files_of("tests", is_rust).iter().flat_map(|s| sleeps(s, false)).collect();
    wrong.extend(rust_files(&["src", "crates", "clients/rust/src"]).iter().flat_map(|s| {
        let is_test =
            s.path.file_stem().is_some_and(|n| n == "tests") || s.path.iter().any(|c| c == "tests");
        sleeps(s, !is_test)
    }));
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// The files that a page names but that do not exist, and the functions that are not in the file
/// named behind them, as in "`set` (`src/api/grpc/cache.rs`)".
fn missing_code(page: &Source) -> Vec<String> {
    let root = crate::harness::repository();
    let text = page.text.split_whitespace().collect::<Vec<_>>().join(" ");
    let pieces: Vec<&str> = text.split('`').collect();
    let mut wrong = Vec::new();
    for (at, path) in pieces.iter().enumerate().skip(1).step_by(2) {
        if !["src/", "crates/", "clients/", "tests/", "proto/"]
            .iter()
            .any(|folder| path.starts_with(folder))
        {
            continue;
        }
        if path.contains(|c: char| !(c.is_alphanumeric() || "/._-".contains(c))) {
            continue;
        }
        if !root.join(path).exists() {
            wrong.push(format!("{}: there is no {path}", page.path.display()));
        } else if at >= 3 && pieces[at - 1] == " (" {
            let function = format!("fn {}", pieces[at - 2]);
            let code = fs::read_to_string(root.join(path)).unwrap();
            if !["(", "<"].iter().any(|next| code.contains(&format!("{function}{next}"))) {
                wrong.push(format!("{}: there is no `{function}` in {path}", page.path.display()));
            }
        }
    }
    wrong
}

#[test]
fn pages_name_files_and_functions_that_exist() {
    let is_page: fn(&Path) -> bool = |path| path.extension().is_some_and(|kind| kind == "md");
    let wrong: Vec<String> = files_of("", is_page).iter().flat_map(missing_code).collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));

    let planted = "`nowhere`\n(`tests/quick/layers.rs`), \
        `missing_code` (`tests/quick/layers.rs`), `src/no.rs`";
    let found = missing_code(&Source::new("page.md", planted));
    assert_eq!(
        found,
        [
            "page.md: there is no `fn nowhere` in tests/quick/layers.rs",
            "page.md: there is no src/no.rs"
        ]
    );
}

#[test]
fn comments_and_pages_are_not_too_wide() {
    let wrong: Vec<String> = files_of("", is_prose).iter().flat_map(long_lines).collect();
    assert!(wrong.is_empty(), "{} violations:\n{}", wrong.len(), wrong.join("\n"));
}

/// The violations in one planted file.
fn said(path: &str, text: &str) -> String {
    violations(&[Source::new(path, text)]).join("\n")
}

#[test]
fn planted_violations_are_found() {
    let planted = [
        ("crates/state/src/a.rs", "use larder_store::Log;", "`store` is layer 1"),
        ("src/store/a.rs", "fn f() { crate::raft::x() }", "`raft` is layer 2"),
        (
            "src/raft/a.rs",
            "use crate::{error::Error, service::{Cache, Ctx}};",
            "crate::service::Cache",
        ),
        ("src/raft/a.rs", "use super::super::service::Cache;", "crate::service::Cache"),
        ("src/raft/mod.rs", "use super::api::grpc;", "crate::api::grpc"),
        (
            "src/raft/mod.rs",
            "mod tests { use super::super::client::Client; }",
            "crate::client::Client",
        ),
        ("src/cluster/a.rs", "use crate::service::Cache;", "not a lower one"),
        ("src/api/a.rs", "use crate::client::Client;", "not a lower one"),
        ("src/cmd/a.rs", "use larder_client::Client;", "crate larder_client"),
        (
            "crates/state/src/a.rs",
            "use larder_client::{Client, terms::Policy};",
            "larder_client::Client",
        ),
        ("src/main.rs", "use larder::client::Client; use larder::unheard::X;", ""),
        ("src/api/grpc.rs", "use crate::proto::raft::Header;", "only [\"raft\"]"),
        ("src/cluster/a.rs", "use crate::proto::v1 as pb;", "may name it"),
        ("src/raft/a.rs", "use crate::proto::{raft as pb, v1};", "crate::proto::v1"),
        ("src/raft/a.rs", "use crate::proto;", "as a whole"),
        ("src/api/a.rs", "use crate::config::Config;", "may name it"),
        ("src/store/a.rs", "use openraft::LogId;", "crate openraft"),
        ("src/raft/a.rs", "fn f(d: sled::Db) {}", "crate sled"),
        ("src/cluster/a.rs", "fn f(c: tokio_rustls::TlsConnector) {}", "crate tokio_rustls"),
        (
            "crates/state/src/a.rs",
            "use std::{collections::BTreeMap, time::Duration};",
            "std::time::Duration",
        ),
        ("crates/state/src/a.rs", "fn f() { tokio::spawn(g()) }", "tokio::spawn"),
        ("crates/state/src/a.rs", "fn f(now: Instant) {}", "`Instant`"),
        ("crates/state/src/a.rs", "async fn f() {}", "`async`"),
        ("crates/state/src/a.rs", "let m: HashMap<u8, u8>;", "lookup only"),
        ("src/elsewhere/mod.rs", "", "has no layer"),
    ];
    for (path, text, expected) in planted {
        let found = said(path, text);
        if expected.is_empty() {
            assert_eq!(found, "", "{path}: {text}");
        } else {
            assert!(found.contains(expected), "{path}: {text}\nsaid: {found:?}");
        }
    }
}

#[test]
fn what_is_allowed_is_not_flagged() {
    let fine = [
        (
            "crates/state/src/a.rs",
            "// use crate::store::Log;\n/* tokio::spawn */ const S: &str = \"crate::raft::x\";",
        ),
        (
            "crates/state/src/a.rs",
            "const R: &str = r#\"use \"sled::Db\"\"#; const C: char = '\"'; fn f<'a>(x: &'a str) {}",
        ),
        ("crates/state/src/a.rs", "// lookup only: never iterated\nlet m: HashMap<u8, u8>;"),
        ("crates/state/src/a/b.rs", "use super::super::command::Command; use crate::error::Error;"),
        (
            "src/raft/mod.rs",
            "use crate::{state::{self, Command}, store::Log, proto::raft as pb}; use openraft::Raft;",
        ),
        ("src/server.rs", "use crate::{config::Config, api::grpc};"),
        ("src/history/database.rs", "use sled::Db;"),
        ("src/lib.rs", "pub mod anything;"),
    ];
    for (path, text) in fine {
        assert_eq!(said(path, text), "", "{path}: {text}");
    }
}

#[test]
fn a_second_file_with_sled_is_found() {
    let two = [
        Source::new("src/history/a.rs", "use sled::Db;"),
        Source::new("src/history/b.rs", "use sled::Tree;"),
    ];
    assert!(violations(&two).join("\n").contains("only one file"));
}

#[test]
fn a_planted_sleep_is_found() {
    let planted = "fn f() { std::thread::sleep(d) }\n#[cfg(test)]\nmod tests { fn g() { tokio::time::sleep(d); } }";
    let source = Source::new("src/raft/a.rs", planted);
    assert_eq!(sleeps(&source, true).len(), 1, "in the tests of a file");
    assert_eq!(sleeps(&source, false).len(), 2, "anywhere in a test file");
}

#[test]
fn planted_long_lines_are_found() {
    let long = "word ".repeat(25);
    let planted = [
        ("src/a.rs", format!("/// {long}")),
        ("src/a.rs", format!("fn f() {{\n    // {long}\n}}")),
        ("proto/a.proto", format!("// {long}")),
        ("docs/a.md", long.clone()),
        ("docs/a.md", format!("```\ncode\n```\n{long}")),
        ("docs/a.md", format!("<!-- begin -->\n<!-- end -->\n{long}")),
        ("tests/a.py", format!("\"\"\"Short.\n\n{long}\n\"\"\"")),
        ("tests/a.py", format!("\"\"\"Short.\"\"\"\n# {long}")),
        ("tests/run", format!("# {long}")),
        ("charts/values.yaml", format!("a:\n  # {long}")),
    ];
    for (path, text) in planted {
        assert_eq!(long_lines(&Source::new(path, text.as_str())).len(), 1, "{path}: {text}");
    }
    let fine = [
        ("src/a.rs", format!("let a = \"{long}\";")),
        ("src/a.rs", format!("/// ```\n/// {long}\n/// ```")),
        ("src/a.rs", format!("/// | {long} |")),
        ("docs/a.md", format!("| {long} |")),
        ("docs/a.md", format!("```\n{long}\n```")),
        ("docs/a.md", format!("<!-- begin -->\n{long}\n<!-- end -->")),
        ("docs/a.md", format!("See [{long}](b.md).")),
        ("docs/a.md", "x".repeat(120)),
        ("tests/a.py", format!("a = \"{long}\"")),
    ];
    for (path, text) in fine {
        assert_eq!(long_lines(&Source::new(path, text.as_str())), [""; 0], "{path}: {text}");
    }
}

/// The layers of [`REDIS`], from the lowest. Its `lib.rs` describes them, and is above all.
const REDIS_LAYERS: &[&str] = &[
    "protocol",
    "values",
    "node",
    "session",
    "planning",
    "scripting",
    "commands",
    "execution",
    "connection",
    "server",
    "documentation",
    "fuzz",
];

/// The upward imports in a file of [`REDIS`].
fn redis_violations(source: &Source) -> Vec<String> {
    let rank = |name: &str| REDIS_LAYERS.iter().position(|layer| *layer == name);
    let inside = source.path.strip_prefix(REDIS).unwrap();
    let module = inside.iter().next().unwrap().to_str().unwrap().trim_end_matches(".rs");
    if module == "lib" {
        return Vec::new();
    }
    let Some(own_rank) = rank(module) else {
        return vec![source.violation(0, &format!("add `{module}` to REDIS_LAYERS"))];
    };
    let is_above = |named: &Named| match named.path.as_slice() {
        // The crate's root imports the modules of lower crates, and exports names of the server.
        [root, name, ..] if root == "crate" => match rank(name) {
            Some(rank) => rank > own_rank,
            None => layer(name).is_none(),
        },
        _ => false,
    };
    let said = |named: Named| {
        source.violation(named.line, &format!("`{}` is above `{module}`", named.path.join("::")))
    };
    paths(source).into_iter().filter(is_above).map(said).collect()
}

#[test]
fn the_redis_api_imports_only_from_lower_layers() {
    let wrong: Vec<_> = files_of(REDIS, is_rust).iter().flat_map(redis_violations).collect();
    assert!(wrong.is_empty(), "{} violations:\n{}", wrong.len(), wrong.join("\n"));
}

#[test]
fn planted_violations_in_the_redis_api_are_found() {
    let planted = [
        ("protocol/a.rs", "use crate::values::date;", 1),
        ("values/a.rs", "use crate::{commands::table, protocol::reply};", 1),
        ("commands/a.rs", "fn f() { super::super::connection::serve() }", 1),
        ("node/mod.rs", "use super::session::client::Client;", 1),
        ("node/mod.rs", "mod tests { use super::super::commands::table; }", 1),
        ("node/a.rs", "use crate::Deps;", 1),
        ("elsewhere.rs", "", 1),
        ("node/mod.rs", "pub(super) mod a; use super::values::pattern; use crate::service;", 0),
        ("values/a.rs", "use super::commands; mod tests { use super::*; }", 0),
        ("lib.rs", "pub use server::serve;", 0),
    ];
    for (path, text, count) in planted {
        let found = redis_violations(&Source::new(format!("{REDIS}/{path}"), text));
        assert_eq!(found.len(), count, "{path}: {text}\nsaid: {found:?}");
    }
}

/// The layers of `service`, from the lowest. The modules of one layer may import each other.
/// Its `mod.rs` describes them.
const SERVICE_LAYERS: &[&[&str]] = &[
    &["cache", "request", "atomic_read", "queries", "outcomes", "response"],
    &["replica"],
    &["routing"],
    &["placement", "pubsub"],
    &["frontend", "operations", "txn", "cross_shard"],
    &["node"],
    &["auth", "monitoring"],
    &["answering", "streams"],
];

/// The same for `raft`.
const RAFT_LAYERS: &[&[&str]] = &[
    &["types", "runtime", "options", "convert"],
    &["quorum", "lease_rules", "window", "error_texts", "milestones"],
    &["clock"],
    &["transactions"],
    &["divergence"],
    &["peers"],
    &["storage"],
    &["reads"],
    &["replication"],
    &["leadership"],
    &["node"],
];

/// A folder of `crates/core/src` whose modules have layers of their own.
struct Layered {
    name: &'static str,
    layers: &'static [&'static [&'static str]],
    /// The paths in its `mod.rs`, which re-exports names.
    root: Vec<Named>,
}

impl Layered {
    /// Asserts that no file imports upward, and that each planted file has so many violations.
    fn check(
        name: &'static str,
        layers: &'static [&'static [&'static str]],
        planted: &[(&str, &str, usize)],
    ) {
        let sources = files_of(&format!("crates/core/src/{name}"), is_rust);
        let is_root =
            |source: &&Source| source.path.ends_with(format!("crates/core/src/{name}/mod.rs"));
        let folder = Self { name, layers, root: paths(sources.iter().find(is_root).unwrap()) };
        let wrong: Vec<_> = sources.iter().flat_map(|source| folder.violations(source)).collect();
        assert!(wrong.is_empty(), "{} violations:\n{}", wrong.len(), wrong.join("\n"));
        for &(path, text, count) in planted {
            let found =
                folder.violations(&Source::new(format!("crates/core/src/{name}/{path}"), text));
            assert_eq!(found.len(), count, "{path}: {text}\nsaid: {found:?}");
        }
    }

    /// The upward imports in one of its files.
    fn violations(&self, source: &Source) -> Vec<String> {
        let rank = |name: &str| self.layers.iter().position(|layer| layer.contains(&name));
        let rank_of_export = |name: &String| {
            let exports = self.root.iter().filter(|named| named.path.last() == Some(name));
            exports.filter_map(|named| rank(&named.path[0])).min()
        };
        let inside =
            source.path.strip_prefix(Path::new("crates/core/src").join(self.name)).unwrap();
        let module = inside.iter().next().unwrap().to_str().unwrap().trim_end_matches(".rs");
        // A test may connect several layers.
        if module == "mod" || inside.ends_with("tests.rs") {
            return Vec::new();
        }
        let Some(own_rank) = rank(module) else {
            return vec![source.violation(0, &format!("give `{module}` a layer in layers.rs"))];
        };
        let as_crate = Source::new(Path::new("src").join(inside), source.text.as_str());
        let mut wrong = Vec::new();
        for (named, relative) in paths(source).iter().zip(paths(&as_crate)) {
            let target = if starts_with(&named.path, &["crate", self.name]) {
                named.path.get(2)
            } else {
                let is_inside = named.path[0] == "super" && relative.path[0] == "crate";
                relative.path.get(1).filter(|_| is_inside)
            };
            let shown = named.path.join("::");
            // `Cache` hands out the router, which is built on a cache itself.
            let target = target.filter(|name| module != "cache" || *name != "Router");
            if target.and_then(|name| rank(name).or_else(|| rank_of_export(name))) > Some(own_rank)
            {
                wrong.push(source.violation(named.line, &format!("`{shown}` is above `{module}`")));
            }
            // Shards call each other's gRPC methods for streams.
            if starts_with(&named.path, &["crate", "proto", "v1"]) && module != "streams" {
                let what = format!("only `streams` may name `{shown}`");
                wrong.push(source.violation(named.line, &what));
            }
        }
        wrong
    }
}

#[test]
fn the_service_imports_only_from_lower_layers() {
    let planted = [
        ("routing/a.rs", "use crate::service::PlacementDriver;", 1),
        ("replica/a.rs", "use super::super::routing::link::Link;", 1),
        ("frontend.rs", "use super::{ClusterView, Router};", 1),
        ("node/a.rs", "use crate::proto::v1 as pb;", 1),
        ("elsewhere.rs", "", 1),
        ("txn/a.rs", "use crate::service::{Cache, Frontend, Router};", 0),
    ];
    Layered::check("service", SERVICE_LAYERS, &planted);
}

#[test]
fn raft_imports_only_from_lower_layers() {
    let planted = [
        ("storage/a.rs", "use crate::raft::Node;", 1),
        ("peers.rs", "use super::reads::acks::Acks;", 1),
        ("node/a.rs", "use crate::raft::{Peers, storage::log};", 0),
    ];
    Layered::check("raft", RAFT_LAYERS, &planted);
}

/// The files of the protocols that show the topology or the status of shards, or administer them.
const SEE_SHARDS: &[&str] = &[
    // The services `Cluster` and `Shards`.
    "src/api/grpc/cluster.rs",
    "src/api/grpc/shards.rs",
    // The status page, and the metrics of shards.
    "src/api/http/page.rs",
    "src/api/http/shards.rs",
    // The topology of Redis Cluster, `MOVED`, and INFO.
    "crates/redis/src/commands/cluster_commands.rs",
    "crates/redis/src/commands/info.rs",
    "crates/redis/src/connection/redirect.rs",
    "crates/redis/src/node/other_shards.rs",
    "crates/redis/src/node/topology.rs",
];

/// Other files of the protocols that name one word of routing, because they only translate it.
const TRANSLATE_SHARDS: &[(&str, &str)] = &[
    // Every rejection has a status code.
    ("src/api/grpc/errors.rs", "Elsewhere"),
    // The messages about keyspaces have a field `shard`, which the audit log also shows.
    ("src/api/grpc/keyspaces.rs", "shard"),
    ("src/api/grpc/methods.rs", "shard"),
    // PUBSUB asks all nodes in the reply of CLUSTER SHARDS.
    ("crates/redis/src/commands/pubsub.rs", "shard"),
];

/// Where another file of a protocol routes, or names a shard. The sharded channels of Redis are
/// only a word of the protocol, and `Relocated::Elsewhere` is an outcome.
fn uses_of_shards(source: &Source) -> Vec<String> {
    let is_at = |file: &str| source.path == Path::new(file);
    if SEE_SHARDS.iter().any(|file| is_at(file)) {
        return Vec::new();
    }
    let tokens = source.tokens();
    let text = |i: usize| tokens.get(i).map_or("", |token| token.text.as_str());
    let routes = |i: &usize| match text(*i) {
        word if TRANSLATE_SHARDS.iter().any(|(file, own)| *own == word && is_at(file)) => false,
        "Router" | "PlacementDriver" | "KeyOwner" | "shard" => true,
        "Elsewhere" => text(i.wrapping_sub(2)) != "Relocated",
        "router" | "placement" | "is_sharded" => text(i + 1) == "(",
        "route" => text(i + 1) == "!",
        _ => false,
    };
    let advice = "a protocol does not route: implement `Routable`, or add a method to `Frontend`";
    (0..tokens.len()).filter(routes).map(|i| source.violation(tokens[i].line, advice)).collect()
}

#[test]
fn protocols_name_shards_only_for_topology_and_status() {
    let sources = rust_files(&["src/api", REDIS]);
    let wrong: Vec<_> = sources.iter().flat_map(uses_of_shards).collect();
    assert!(wrong.is_empty(), "{} violations:\n{}", wrong.len(), wrong.join("\n"));
    for file in SEE_SHARDS.iter().chain(TRANSLATE_SHARDS.iter().map(|(file, _)| file)) {
        let path = Path::new(file);
        assert!(sources.iter().any(|source| source.path == path), "there is no {file}");
    }

    let planted = [
        ("a.rs", "fn f(a: &Router) { cluster.placement() }", 2),
        ("a.rs", "use crate::service::{KeyOwner, PlacementDriver};", 2),
        ("a.rs", "fn f() { route!(here, to => there) }", 1),
        ("a.rs", "fn f() { frontend.is_sharded() && cluster.router().is_some() }", 2),
        ("a.rs", "fn f() { Err(Rejection::Elsewhere { shard }) }", 2),
        ("a.rs", "fn f(shard: u32) { cluster.shard() }", 2),
        ("src/api/grpc/errors.rs", "fn f() { Rejection::Elsewhere { shard } }", 1),
        ("a.rs", "fn f(is_sharded: bool, route: Route) { Relocated::Elsewhere }", 0),
        ("src/api/grpc/shards.rs", "fn f(shard: u32, router: &Router) {}", 0),
    ];
    for (path, text, count) in planted {
        let found = uses_of_shards(&Source::new(path, text));
        assert_eq!(found.len(), count, "{path}: {text}\nsaid: {found:?}");
    }
}

#[test]
fn a_docstring_ends_at_its_closing_quotes() {
    let long = "word ".repeat(WIDTH);
    let text = format!("\"\"\"A summary.\n\n{long}\n\"\"\"\ncode({long})\n");
    assert_eq!(long_lines(&Source::new("tests/a.py", &text)).len(), 1);
}
