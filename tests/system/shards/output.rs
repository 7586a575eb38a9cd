//! What `larder` prints when it refuses, and as JSON.

use super::support::{cli, try_cli};
use crate::harness::{Node, said};

/// Runs a command that must fail with this text.
pub async fn cli_refuses(node: &Node, arguments: &[&str], why: &str) -> String {
    let output = try_cli(node, arguments).await;
    let said = said(&output);
    assert!(!output.status.success() && said.contains(why), "larder {arguments:?}: {said}");
    said
}

/// The JSON of a command that must succeed.
pub async fn cli_json(node: &Node, arguments: &[&str]) -> serde_json::Value {
    let output = cli(node, &[arguments, &["--output", "json"]].concat()).await;
    serde_json::from_slice(&output.stdout).unwrap()
}
