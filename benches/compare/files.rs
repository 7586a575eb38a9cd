//! Writes the files of a report, and its blocks in the documentation.

use std::{fs, path::Path};

use anyhow::{Context as _, Result, bail};

/// The marker after each generated block.
const END: &str = "<!-- end of what it writes -->\n";

pub(crate) fn write(path: &Path, content: &str) -> Result<()> {
    fs::write(path, content).with_context(|| format!("cannot write {}", path.display()))
}

/// Replaces the generated block with this name in a document.
pub(crate) fn insert(path: &Path, name: &str, text: &str) -> Result<()> {
    let (before, after) = around(path, name)?;
    write(path, &format!("{before}\n{}\n\n{after}", text.trim()))
}

/// The text before and after a generated block, with its markers.
pub(crate) fn around(path: &Path, name: &str) -> Result<(String, String)> {
    let begin = format!("<!-- written by benches/publish: {name} -->\n");
    let old =
        fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    let Some((before, (_, after))) =
        old.split_once(&begin).and_then(|(before, rest)| Some((before, rest.split_once(END)?)))
    else {
        bail!(
            "{} has no place for the tables; put these lines there:\n{begin}{END}",
            path.display()
        );
    };
    Ok((format!("{before}{begin}"), format!("{END}{after}")))
}
