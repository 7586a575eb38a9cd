//! The scale file: how many replicas are wanted, and which nodes are the seeds.
//!
//! The file holds the settings that change when a cluster is scaled. They are separate from the
//! configuration, whose changes restart pods. In Kubernetes a ConfigMap provides the file. `seeds`
//! matters to a node with a new data directory. `replicas` matters where the Kubernetes API is not
//! available, to tell a removal from a restart. `active_shards` matters on shard 0. The file is
//! read again on each use.

use std::{
    fs::File,
    io::Read,
    num::NonZeroU32,
    path::{Path, PathBuf},
};

use serde::Deserialize;

use super::member_name::parse_seeds;
use crate::{
    error::{Error, Result},
    text,
};

/// Far more than its keys need.
const MAX_BYTES: u64 = 64 * 1024;

/// The content of a scale file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScaleFile {
    path: PathBuf,
    keys: Keys,
}

/// Unknown keys are allowed: during an upgrade, older nodes read the file of a newer release.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
struct Keys {
    seeds: Option<String>,
    replicas: Option<u32>,
    active_shards: Option<NonZeroU32>,
}

impl ScaleFile {
    /// Reads the file. Blocks briefly.
    ///
    /// # Errors
    /// `Invalid` if the file cannot be read, exceeds 64 KiB, is not TOML, or has a value of the
    /// wrong type.
    pub fn read(path: &Path) -> Result<Self> {
        let invalid =
            |what: String| Error::Invalid(format!("the scale file {} {what}", path.display()));
        let mut content = Vec::new();
        let unreadable = |e| invalid(format!("cannot be read: {e}"));
        File::open(path)
            .and_then(|file| file.take(MAX_BYTES + 1).read_to_end(&mut content))
            .map_err(unreadable)?;
        if content.len() as u64 > MAX_BYTES {
            return Err(invalid(format!("is larger than {MAX_BYTES} bytes")));
        }
        let text = text::decode(content).map_err(unreadable)?;
        let keys = toml::from_str(&text)
            .map_err(|e| invalid(format!("is not valid: {}", e.to_string().trim_end())))?;
        Ok(Self { path: path.to_owned(), keys })
    }

    /// The names of all seeds.
    ///
    /// # Errors
    /// `Invalid` if the key is missing or does not list 1 or 3 names.
    pub fn seeds(&self) -> Result<Vec<String>> {
        let list = self.keys.seeds.as_ref().ok_or_else(|| self.lacks("seeds = \"0,1,2\""))?;
        parse_seeds(list).map_err(|e| {
            Error::Invalid(format!("seeds in the scale file {}: {e}", self.path.display()))
        })
    }

    /// The number of replicas that are wanted.
    ///
    /// # Errors
    /// `Invalid` if the key is missing.
    pub fn replicas(&self) -> Result<u32> {
        self.keys.replicas.ok_or_else(|| self.lacks("replicas = 3"))
    }

    /// How many shards should have data, if the file says so.
    pub fn active_shards(&self) -> Option<u32> {
        self.keys.active_shards.map(NonZeroU32::get)
    }

    fn lacks(&self, example: &str) -> Error {
        Error::Invalid(format!(
            "the scale file {} lacks a line such as: {example}",
            self.path.display()
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn read(text: &str) -> Result<ScaleFile> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("scale.toml");
        fs::write(&path, text).unwrap();
        ScaleFile::read(&path)
    }

    fn sentence<T: std::fmt::Debug>(result: Result<T>) -> String {
        match result {
            Err(Error::Invalid(sentence)) => sentence,
            other => panic!("not refused: {other:?}"),
        }
    }

    #[test]
    fn both_keys_are_read_and_unknown_keys_are_ignored() {
        let file = read("seeds = \"0,1,2\"\nreplicas = 5\nzones = 3\n").unwrap();
        assert_eq!(
            (file.seeds().unwrap().join(","), file.replicas().unwrap()),
            ("0,1,2".into(), 5)
        );
    }

    #[test]
    fn a_missing_key_is_an_error_only_when_it_is_needed() {
        let file = read("replicas = 0").unwrap();
        assert_eq!(file.replicas(), Ok(0));
        assert!(
            sentence(file.seeds()).ends_with("scale.toml lacks a line such as: seeds = \"0,1,2\"")
        );
        let file = read("seeds = \"0\"").unwrap();
        assert!(
            sentence(file.replicas()).ends_with("scale.toml lacks a line such as: replicas = 3")
        );
    }

    #[test]
    fn errors_name_the_invalid_file() {
        for (text, want) in [
            ("seeds = ", "is not valid"),
            ("seeds = 0", "is not valid"),
            ("replicas = -1", "is not valid"),
            ("replicas = \"3\"", "is not valid"),
            (&"#".repeat(70_000), "is larger than 65536 bytes"),
        ] {
            let error = sentence(read(text));
            assert!(error.contains("scale.toml") && error.contains(want), "{error}");
        }
        assert!(
            sentence(read("seeds = \"0,1\"").unwrap().seeds())
                .contains("there are 2 seeds; name 1 or 3")
        );
        let nowhere = sentence(ScaleFile::read(Path::new("/nowhere/scale.toml")));
        assert!(
            nowhere.starts_with("the scale file /nowhere/scale.toml cannot be read: No such file"),
            "{nowhere}"
        );
    }
}
