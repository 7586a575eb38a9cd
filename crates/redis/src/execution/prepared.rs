//! What a transaction needs of the cluster besides its keyspace: scripts and function libraries.
//!
//! EXEC gets all of it before any command runs. If that fails, the transaction aborts.

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;

use super::{
    function_calls,
    script_calls::{by_sha1, cached_script, source, text_of, with_text},
};
use crate::{
    commands::scripts,
    node::script_cache::Script,
    protocol::{arguments::Arguments, reply::Reply},
    scripting::members,
    session::client::Client,
};

#[derive(Default)]
pub(crate) struct Prepared {
    /// The replies of the commands that [run before](scripts::runs_before_exec) the transaction.
    pub(super) early_replies: VecDeque<Reply>,
    /// The scripts by their SHA-1. The node's cache may drop them at any time.
    texts: HashMap<String, Option<Bytes>>,
}

impl Prepared {
    /// Prepares the commands since MULTI.
    pub(crate) async fn of(client: &mut Client) -> Result<Self, Reply> {
        let queued = client.transactions.queue.iter().flat_map(|queue| &queue.commands);
        let needs = |one: &&Vec<Bytes>| scripts::runs_before_exec(one) || source(one).is_some();
        let commands: Vec<_> = queued.filter(needs).cloned().collect();
        let mut prepared = Self::default();
        if !commands.is_empty() {
            Box::pin(prepared.add(client, &commands)).await?;
        }
        Ok(prepared)
    }

    async fn add(&mut self, client: &mut Client, commands: &[Vec<Bytes>]) -> Result<(), Reply> {
        for arguments in commands {
            if scripts::runs_before_exec(arguments) {
                self.early_replies.push_back(match scripts::script(client, arguments).await {
                    // Only the command's own errors have this code.
                    Err(Reply::Error(text)) if text.starts_with("ERR ") => Reply::Error(text),
                    reply => reply?,
                });
                continue;
            }
            scripts::check_reader(client)?;
            if let Some(sha1) = by_sha1(arguments).filter(|sha1| !self.texts.contains_key(sha1)) {
                let text = text_of(client, &sha1).await?;
                self.texts.insert(sha1, text);
            }
        }
        let missing = self.texts.iter().filter(|(_, text)| text.is_none());
        let missing: Vec<_> = missing.map(|(sha1, _)| sha1.clone()).collect();
        let found = members::find(client, &missing).await;
        self.texts.extend(found.into_iter().map(|(sha1, text)| (sha1, Some(text))));
        function_calls::prepare(client).await
    }

    /// The script of a queued command, or that command's own error.
    pub(super) fn script(
        &mut self,
        client: &Client,
        arguments: &Arguments,
    ) -> Result<Script, Reply> {
        if let Some((library, words)) = function_calls::as_known_script(client, arguments)? {
            let text = self.texts.entry(library.sha1().to_owned()).or_default();
            return with_text(text.get_or_insert_with(|| library.script()), &words);
        }
        match by_sha1(arguments).and_then(|sha1| self.texts.get(&sha1)?.as_ref()) {
            Some(text) => with_text(text, arguments),
            // An earlier command of the transaction may have brought it.
            None => cached_script(&client.node.scripts, arguments, || client.role_name()),
        }
    }
}
