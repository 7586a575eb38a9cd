//! The generated protobuf code matches the files in `proto`.

use std::{collections::BTreeSet, fs, path::Path};

use ring::digest::{SHA256, digest};

/// Adds all files below a directory to `found`.
fn files(directory: &Path, found: &mut BTreeSet<String>) {
    for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
        let path = entry.path();
        if path.is_dir() {
            files(&path, found);
        } else {
            found.insert(path.to_str().unwrap().to_owned());
        }
    }
}

/// The generated code is committed, so that a build needs no generator.
#[test]
fn generated_code_is_up_to_date() {
    const WHAT_TO_DO: &str = "run proto/generate/run and commit what it writes";
    let sums = fs::read_to_string("proto/generated/SHA256SUMS").unwrap();
    let mut listed = BTreeSet::new();
    for line in sums.lines() {
        let (sum, path) = line.split_once("  ").unwrap();
        let bytes = fs::read(path).unwrap_or_else(|e| panic!("{path}: {e}: {WHAT_TO_DO}"));
        let found = format!("{:?}", digest(&SHA256, &bytes));
        assert_eq!(found, format!("SHA256:{sum}"), "{path}: {WHAT_TO_DO}");
        listed.insert(path.to_owned());
    }
    let mut protos = BTreeSet::new();
    files(Path::new("proto/larder"), &mut protos);
    assert!(!protos.is_empty() && protos.is_subset(&listed), "{protos:?}: {WHAT_TO_DO}");
}
