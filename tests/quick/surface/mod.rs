//! Programs keep working: what they can use of one release exists in all later ones.
//!
//! `released.txt` lists all that the releases offer: flags, settings, methods, metrics. These tests
//! read the same from where the present code declares it. Lines may be added, but none may be
//! missing. `tests/releases/add` adds those of a new release. `client` does the same for Rust
//! programs: it must compile.

mod chart;
mod client;
mod command_line;
mod grpc;
mod json;
mod metrics;

use std::{collections::BTreeSet, fs, path::Path};

use larder::{api, config::Settings};

/// A kind of thing that programs use, and what breaks if one is missing.
type Part = (&'static str, fn() -> Vec<String>, &'static str);

const PARTS: [Part; 10] = [
    ("command line", command_line::lines, "scripts and unit files that run `larder` fail"),
    ("json", json::lines, "scripts that read the output of `larder --output json` fail"),
    ("config", config, "nodes refuse the configuration file that they had before"),
    ("chart", chart::lines, "`helm upgrade` refuses the values that it had before"),
    ("http", http, "probes, scrapers and browsers get errors"),
    ("metric", metrics::lines, "dashboards and alerts show nothing"),
    ("redis", redis, "Redis clients get errors"),
    ("grpc", grpc::lines, "clients in other languages get errors or misread answers"),
    ("peer", grpc::peer_lines, "nodes of two releases do not understand each other"),
    ("exit code", command_line::exit_codes, "scripts misunderstand how a command ended"),
];

fn config() -> Vec<String> {
    Settings::keys().iter().map(|key| (*key).to_owned()).collect()
}

fn http() -> Vec<String> {
    api::http::paths().map(str::to_owned).collect()
}

fn redis() -> Vec<String> {
    let table = api::redis::documentation();
    let (commands, _) = table.split_once("\n\n").unwrap();
    commands.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

/// All that this release offers.
fn offered() -> BTreeSet<String> {
    let lines = PARTS.iter().flat_map(|(part, lines, _)| {
        let lines = lines();
        assert!(lines.len() > 3, "{part}: {lines:?}");
        lines.into_iter().map(move |line| format!("{part}: {line}"))
    });
    lines.collect()
}

/// The lines of a list that this release does not offer.
fn missing<'a>(list: &'a str, offered: &BTreeSet<String>) -> Vec<&'a str> {
    let lines = list.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.filter(|line| !offered.contains(*line)).collect()
}

#[test]
fn all_that_a_release_offered_is_still_there() {
    let missing = missing(include_str!("released.txt"), &offered());
    let breaks = PARTS.iter().filter_map(|(part, _, breaks)| {
        let is_of = |line: &&&str| line.split(": ").next() == Some(*part);
        missing.iter().find(is_of).map(|_| format!("{part}: {breaks}"))
    });
    assert!(
        missing.is_empty(),
        "an earlier release has this, and this code has not:\n\n{}\n\nWithout it:\n\n{}\n\nLet the \
         old name, value or number work beside the new one. Nothing leaves tests/quick/surface/\
         released.txt, unless no program could use it.",
        missing.join("\n"),
        breaks.collect::<Vec<_>>().join("\n")
    );
}

#[test]
fn a_missing_line_is_found() {
    let offered = BTreeSet::from(["http: /".to_owned(), "http: /new".to_owned()]);
    assert_eq!(missing("# A comment.\n\nhttp: /\nhttp: /old\n", &offered), ["http: /old"]);
}

/// `tests/releases/add` copies this list into `released.txt`.
#[test]
#[ignore = "writes a list for later releases"]
fn the_list_is_written() {
    let released = include_str!("released.txt");
    let comment = released.lines().take_while(|line| line.starts_with('#'));
    let known = released.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let all: BTreeSet<_> = known.map(str::to_owned).chain(offered()).collect();
    let mut text = comment.map(|line| format!("{line}\n")).collect::<String>();
    let mut part = "";
    for line in &all {
        let of = line.split(": ").next().unwrap();
        if of != part {
            text.push('\n');
            part = of;
        }
        text.push_str(&format!("{line}\n"));
    }
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join("released.txt");
    fs::write(&path, text).unwrap();
    println!("written to {}", path.display());
}
