//! The scripts that other members have cached.
//!
//! EVAL keeps its script only on the nodes that run it. A client answers `NOSCRIPT` by sending the
//! text, but in a transaction that is too late: the other commands have taken effect. So EXEC asks
//! the other members for the scripts that it lacks, and SCRIPT FLUSH tells them to forget theirs.
//! In a full database, SCRIPT LOAD sends them its script.

use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream::FuturesUnordered};

use crate::{
    node::{
        Node,
        script_cache::{MAX_SCRIPTS, sha1},
    },
    session::client::Client,
};

/// The first word of a question for scripts. Their SHA-1s follow, and the answer has a text for
/// each, which is empty if the member lacks it.
pub(crate) const SCRIPTS: &[u8] = b"scripts";
/// The first word of a request to cache a script. The name of a role and the text follow.
pub(crate) const CACHE_SCRIPT: &[u8] = b"cache-script";
/// The only word of a request to forget all scripts.
pub(crate) const FORGET_SCRIPTS: &[u8] = b"forget-scripts";
/// How long to wait for other members, which answer from memory.
const TIMEOUT: Duration = Duration::from_millis(300);

/// Sends words to all other nodes. Their answers come in any order.
fn ask_all(node: &Node, words: &[Bytes]) -> FuturesUnordered<impl Future<Output = Vec<Bytes>>> {
    let ask = async |member| {
        node.cluster.ask_redis(&member, words.to_vec(), TIMEOUT).await.unwrap_or_default()
    };
    node.cluster.other_nodes().into_iter().map(ask).collect()
}

/// Finds the scripts with these SHA-1s, which must differ, and keeps them in this node's cache.
pub(crate) async fn find(client: &Client, wanted: &[String]) -> Vec<(String, Bytes)> {
    let wanted = &wanted[..wanted.len().min(MAX_SCRIPTS)];
    let sha1s = wanted.iter().cloned().map(Bytes::from);
    let words: Vec<_> = [Bytes::from_static(SCRIPTS)].into_iter().chain(sha1s).collect();
    let (scripts, mut answers) = (&client.node.scripts, ask_all(&client.node, &words));
    let mut found: Vec<(String, Bytes)> = Vec::new();
    while found.len() < wanted.len()
        && let Some(texts) = answers.next().await
    {
        for (sha1, text) in wanted.iter().zip(texts).filter(|(_, text)| !text.is_empty()) {
            if found.iter().all(|(known, _)| known != sha1)
                && let Ok(text) = scripts.accept(&text)
            {
                scripts.remember(sha1.clone(), text.clone(), client.role_name());
                found.push((sha1.clone(), text));
            }
        }
    }
    found
}

/// Answers a question for scripts, without its first word.
pub(crate) fn texts_for_member(node: &Node, sha1s: &[Bytes]) -> Vec<Bytes> {
    let text = |sha1: &Bytes| node.scripts.text(std::str::from_utf8(sha1).ok()?);
    sha1s.iter().map(|sha1| text(sha1).unwrap_or_default()).collect()
}

/// Adds a script to the caches of all other nodes that answer in time.
pub(crate) async fn cache_everywhere(client: &Client, text: &Bytes) {
    let words = [Bytes::from_static(CACHE_SCRIPT), client.role_name().into(), text.clone()];
    ask_all(&client.node, &words).count().await;
}

/// Answers a request to cache a script, without its first word.
pub(crate) fn cache_for_member(node: &Node, words: &[Bytes]) -> Option<Vec<Bytes>> {
    let [role, text] = words else { return None };
    let (accepted, role) = (node.scripts.accept(text).ok()?, String::from_utf8_lossy(role));
    node.scripts.remember(sha1(text), accepted, role.into());
    Some(Vec::new())
}

/// Empties the caches of all nodes that answer in time.
pub(crate) async fn forget_everywhere(node: &Node) {
    node.scripts.forget();
    ask_all(node, &[Bytes::from_static(FORGET_SCRIPTS)]).count().await;
}
