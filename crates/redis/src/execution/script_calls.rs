//! Finds the script that EVAL or EVALSHA names.

use bytes::Bytes;

use crate::{
    commands::{scripts::check_reader, table},
    node::script_cache::{Header, Script, Scripts, split_keys},
    planning::command::{Run, Source},
    protocol::{arguments::Arguments, reply::Reply},
    scripting::stored,
    session::client::Client,
};

/// How a command names its script, if it runs one.
pub(crate) fn source(arguments: &Arguments) -> Option<Source> {
    match table::find(&arguments[0])?.run {
        Run::Script(source) => Some(source),
        _ => None,
    }
}

/// The SHA-1 in EVALSHA.
pub(crate) fn by_sha1(arguments: &Arguments) -> Option<String> {
    let is_by_sha1 = source(arguments) == Some(Source::Sha1);
    is_by_sha1.then(|| String::from_utf8_lossy(&arguments[1]).to_ascii_lowercase())
}

fn unknown() -> Reply {
    Reply::error("NOSCRIPT No matching script. Please use EVAL.")
}

/// The script of a command, if this node knows it. `role` is that of the client.
pub(crate) fn cached_script(
    scripts: &Scripts,
    arguments: &Arguments,
    role: impl FnOnce() -> String,
) -> Result<Script, Reply> {
    split_keys(arguments)?;
    let text = match by_sha1(arguments) {
        Some(sha1) => scripts.text(&sha1).ok_or_else(unknown)?,
        None => {
            let sha1 = scripts.sha1(&arguments[1]);
            match scripts.text(&sha1) {
                Some(text) => text,
                None => {
                    let text = scripts.accept(&arguments[1])?;
                    scripts.remember(sha1, text.clone(), role());
                    text
                }
            }
        }
    };
    with_text(&text, arguments)
}

/// The script of a command with this text.
pub(super) fn with_text(text: &Bytes, arguments: &Arguments) -> Result<Script, Reply> {
    let (keys, values) = split_keys(arguments)?;
    let header = Header::parse(text)?;
    let only_reads = header.only_reads || !table::may_write(arguments);
    let (keys, arguments) = (keys.to_vec(), values.to_vec());
    Ok(Script { text: text.slice(header.bytes..), keys, arguments, only_reads })
}

/// The script of EVAL or EVALSHA. Asks the cluster if this node does not know it.
pub(crate) async fn find(client: &Client, arguments: &Arguments) -> Result<Script, Reply> {
    check_reader(client)?;
    if let Some(sha1) = by_sha1(arguments)
        && let Some(text) = text_of(client, &sha1).await?
    {
        return with_text(&text, arguments);
    }
    cached_script(&client.node.scripts, arguments, || client.role_name())
}

/// The text with this SHA-1, from this node or else from the cluster.
pub(super) async fn text_of(client: &Client, sha1: &str) -> Result<Option<Bytes>, Reply> {
    let scripts = &client.node.scripts;
    if let Some(text) = scripts.text(sha1) {
        return Ok(Some(text));
    }
    let Some(stored) = stored::find(client, sha1).await? else { return Ok(None) };
    let text = scripts.accept(&stored)?;
    scripts.remember(sha1.to_owned(), text.clone(), client.role_name());
    Ok(Some(text))
}
