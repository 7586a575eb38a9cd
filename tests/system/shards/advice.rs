//! The commands that the manual, the help texts and the errors recommend.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
};

use super::{resp::Redis, support::*};
use crate::harness::{Installation, larder, repository};

fn files_below(path: PathBuf, found: &mut Vec<PathBuf>) {
    if path.is_dir() {
        fs::read_dir(path).unwrap().for_each(|entry| files_below(entry.unwrap().path(), found));
    } else if path.extension().is_some_and(|end| ["rs", "md", "txt"].iter().any(|it| end == *it)) {
        found.push(path);
    }
}

/// The words after each `larder` in the product's texts, with a file that has them.
fn mentions() -> BTreeMap<Vec<String>, PathBuf> {
    let (root, mut files) = (repository(), Vec::new());
    for place in ["src", "crates", "clients/rust/src", "docs", "charts", "README.md"] {
        files_below(root.join(place), &mut files);
    }
    let mut all = BTreeMap::new();
    for file in files {
        let content = fs::read_to_string(&file).unwrap();
        // A line that ends with a backslash goes on, in Rust and in the shell.
        let content: String = content.split("\\\n").map(str::trim_start).collect();
        for rest in content.split("larder ").skip(1) {
            let command = rest.split(['\n', '`', '"', ')', ';', '|', '#', ',']).next().unwrap();
            let command = command.split("  ").next().unwrap().split(" -- ").next().unwrap();
            all.insert(command.split_whitespace().map(str::to_owned).collect(), file.clone());
        }
    }
    all
}

/// The help of a command; `None` if there is no such command.
fn help(command: &[String]) -> Option<String> {
    let output = larder().args(command).arg("--help").output().unwrap();
    output.status.success().then(|| text(&output.stdout))
}

/// The flags in the help of a command, without those of its examples.
fn flags(help: &str) -> BTreeSet<&str> {
    let listed = help.lines().map(str::trim_start).filter(|line| line.starts_with('-'));
    listed.flat_map(|line| line.split([' ', ',', '[', '=']).take(3)).collect()
}

#[test]
fn every_recommended_flag_exists() {
    let (mut helps, mut checked, mut wrong) = (BTreeMap::new(), 0, Vec::new());
    let commands = help(&[]).unwrap();
    for (words, file) in mentions() {
        let (mut depth, mut found) = (0, commands.clone());
        while let Some(word) = words.get(depth)
            && let Some((_, listed)) = found.split_once("Commands:")
            && listed.lines().any(|line| line.starts_with(&format!("  {word} ")))
            && let Some(own) =
                helps.entry(words[..=depth].to_vec()).or_insert_with(|| help(&words[..=depth]))
        {
            (depth, found) = (depth + 1, own.clone());
        }
        for flag in words.iter().filter(|word| depth > 0 && word.starts_with("--")) {
            let flag = flag.split(['=', '.', ':']).next().unwrap();
            checked += 1;
            if !flags(&found).contains(flag) && !flags(&commands).contains(flag) {
                wrong.push(format!("{}: {flag} in larder {}", file.display(), words.join(" ")));
            }
        }
    }
    assert!(checked > 100, "only {checked} flags were found");
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_recommended_keyspace_fits_on_nodes_of_the_chart() {
    let all = Installation::prepare(&[1, 1], &["--memory-limit", "512Mi"]).started().await;
    let (mut created, mut refused) = (0, Vec::new());
    for (words, file) in mentions() {
        let words = words.iter().map(|word| match &**word {
            "{name}" | "NAME" => "9",
            "SIZE" => "16MiB",
            "{bytes}" => "16777216",
            "{policy}" => "noeviction",
            word => word,
        });
        let words: Vec<_> = words.collect();
        let ["keyspace", "create", name, ..] = words[..] else { continue };
        let endpoints = ["--endpoints".to_owned(), all.node(0).endpoint()];
        let output = larder().args(endpoints).args(&words).output().unwrap();
        if output.status.success() {
            cli(all.node(0), &["keyspace", "drop", name]).await;
            created += 1;
        } else {
            refused.push(format!("{}: {words:?}: {}", file.display(), text(&output.stderr)));
        }
    }
    assert!(refused.is_empty() && created >= 5, "{created} created; {refused:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_take_the_names_of_redis_and_say_what_applies() {
    let all = Installation::prepare(&[1, 1], &["--memory-limit", "512Mi"]).started().await;
    for policy in ["volatile-lru", "allkeys-lru"] {
        cli(all.node(0), &["keyspace", "set", "default", "--policy", policy]).await;
        let mut redis = Redis::connect(&all, 0).await;
        redis.is("CONFIG GET maxmemory-policy", &format!("[maxmemory-policy {policy}]")).await;
    }
    let said = text(&cli(all.node(0), &["limits", "set", "--max-memory", "1GiB"]).await.stderr);
    assert!(said.contains("but only 315") && said.contains("MiB apply"), "{said}");
}

#[test]
fn only_the_first_help_explains_the_flags_of_all_commands() {
    assert!(flags(&help(&[]).unwrap()).contains("--endpoints"));
    let short = help(&["completions".into()]).unwrap();
    assert!(short.contains("`larder --help` explains --endpoints"), "{short}");
    assert!(short.lines().count() < 30, "{short}");
}
