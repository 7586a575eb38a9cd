//! The judge of equal contents. The rolling hash covers only the changes, and a snapshot copies it.
//! So `larder check --deep` compares digests of all data.

use super::command_line;
use crate::{
    harness::{Installation, said},
    shards::support::text,
};

/// The faults must have ended.
pub async fn assert_equal(all: &Installation) {
    let output = command_line::run(all, &["check", "--deep", "--timeout=30s"]).await;
    assert!(output.status.success(), "Contents: {}{}", text(&output.stdout), said(&output));
}
