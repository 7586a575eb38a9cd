//! Runs `larder` as an administrator does.

use std::process::Output;

use tokio::task::spawn_blocking;

use super::roles;
use crate::harness::{Installation, larder};

/// Runs a command with the endpoint of a node of shard 0.
pub async fn run(all: &Installation, arguments: &[&str]) -> Output {
    let mut command = larder();
    command.envs(roles::admin_token(all).map(|token| ("LARDER_TOKEN", token)));
    command.args(["--endpoints", &all.node(0).endpoint()]).args(arguments);
    spawn_blocking(move || command.output().unwrap()).await.unwrap()
}
