//! Translates FCALL into a call of its library's script.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    remote::message::{RemoteCommand, RemoteStep},
    script_calls::source,
};
use crate::{
    commands::{scripts, table},
    node::{catalog::Catalog, costs::CostClass, library::Library, script_cache::split_keys},
    planning::command::Source,
    protocol::{arguments::Arguments, reply::Reply},
    scripting::stored_libraries::LibraryVersion,
    service::Consistency,
    session::client::Client,
};

const NOT_FOUND: &str = "ERR Function not found";

/// The call of a function in the libraries that this node has read last. The leader checks their
/// versions, which saves the round trip of a read.
pub(crate) struct CachedCall {
    words: Vec<Bytes>,
    libraries: Vec<LibraryVersion>,
}

impl CachedCall {
    /// `None` unless the function may write, and will probably run in a batch.
    pub(crate) fn of(client: &Client, arguments: &Arguments) -> Option<Self> {
        let frontend = &client.node.frontend;
        let is_possible = is_call(arguments)
            && client.libraries.is_none()
            && frontend.has_all_keyspaces()
            && scripts::check_reader(client).is_ok();
        let catalog = is_possible.then(|| Catalog::cached_for_calls(client))??;
        let words = translate(client, &catalog, arguments).ok()?;
        let is_long = client.node.costs.is_expensive(CostClass::of(client.role(), &words));
        let values = catalog.values.iter();
        let libraries = values
            .map(|one| LibraryVersion { key: one.key.clone(), version: one.version })
            .collect();
        (table::may_write(&words) && !is_long).then_some(Self { words, libraries })
    }

    /// Its reply. `None` if it has had no effect, and must run [as a script](as_script).
    pub(crate) async fn run(self, client: &mut Client) -> Option<Reply> {
        let command = RemoteCommand::One(RemoteStep::Words(self.words));
        let done = client.try_batched_with(command, &self.libraries).await;
        done.map_or_else(|error| Some(error.into()), |reply| reply.map(Reply::Encoded))
    }
}

/// Translates FCALL into the arguments of an EVALSHA of its library; `None` for other commands.
pub(crate) async fn as_script(
    client: &mut Client,
    arguments: &Arguments,
) -> Result<Option<Vec<Bytes>>, Reply> {
    if !is_call(arguments) {
        return Ok(None);
    }
    let catalog = load_catalog(client, &arguments[1..2], table::may_write(arguments)).await?;
    match translate(client, &catalog, arguments) {
        // A role that may write everything is told why it cannot call another role's function.
        Err(error) if catalog.owner.is_none() && error == Reply::error(NOT_FOUND) => {
            let all = Catalog::for_administration(client, client.consistency()).await?;
            let owner = all.function(&arguments[1]).and_then(|(library, _)| library.owner.as_ref());
            Err(owner.map_or(error, |owner| {
                Reply::Error(format!(
                    "NOPERM the function belongs to the role {owner}, and would run with more \
                     permissions than that role has; call it as that role, or review the library \
                     and load it with this one"
                ))
            }))
        }
        translated => translated.map(Some),
    }
}

/// Returns the libraries that the client sees. Commands that arrived together share one read. A
/// call that `writes` never runs a stale library, and a local read that lacks one of the
/// `functions` is repeated as a linearizable one, if a leader is there.
async fn load_catalog(
    client: &mut Client,
    functions: &[Bytes],
    writes: bool,
) -> Result<Arc<Catalog>, Reply> {
    let mut catalog = match client.libraries.clone() {
        Some(catalog) if !catalog.may_be_stale || !writes && client.has_local_reads() => catalog,
        _ if writes => read_catalog(client, Consistency::Linearizable).await?,
        _ => read_catalog(client, client.consistency()).await?,
    };
    let lacks_one = || functions.iter().any(|name| catalog.function(name).is_none());
    if catalog.may_be_stale && lacks_one() && client.confirms_misses() {
        catalog = read_catalog(client, Consistency::Linearizable).await?;
    }
    Ok(catalog)
}

async fn read_catalog(
    client: &mut Client,
    consistency: Consistency,
) -> Result<Arc<Catalog>, Reply> {
    client.libraries = None;
    scripts::check_reader(client)?;
    let catalog = Arc::new(Catalog::for_calls(client, consistency).await?);
    Ok(Arc::clone(client.libraries.insert(catalog)))
}

/// Reads the libraries if the transaction calls any function.
pub(super) async fn prepare(client: &mut Client) -> Result<(), Reply> {
    let queued = client.transactions.queue.iter().flat_map(|queue| &queue.commands);
    let functions: Vec<_> = queued.filter(|one| is_call(one)).map(|one| one[1].clone()).collect();
    if !functions.is_empty() {
        load_catalog(client, &functions, client.transactions.writes()).await?;
    }
    Ok(())
}

/// As [`as_script`] for a transaction, after [`prepare`]. Also returns the function's library.
pub(super) fn as_known_script<'a>(
    client: &'a Client,
    arguments: &Arguments,
) -> Result<Option<(&'a Library, Vec<Bytes>)>, Reply> {
    if !is_call(arguments) {
        return Ok(None);
    }
    let catalog = client.libraries.as_ref().ok_or_else(|| Reply::error(NOT_FOUND))?;
    let (library, _) = catalog.function(&arguments[1]).ok_or_else(|| Reply::error(NOT_FOUND))?;
    Ok(Some((library, translate(client, catalog, arguments)?)))
}

/// Whether the command is FCALL or FCALL_RO.
fn is_call(arguments: &Arguments) -> bool {
    source(arguments) == Some(Source::Function)
}

/// Rewrites FCALL as EVALSHA, and puts the library's script into the node's cache.
fn translate(
    client: &Client,
    catalog: &Catalog,
    arguments: &Arguments,
) -> Result<Vec<Bytes>, Reply> {
    let (library, function) =
        catalog.function(&arguments[1]).ok_or_else(|| Reply::error(NOT_FOUND))?;
    if !function.only_reads && !table::may_write(arguments) {
        return Err(Reply::error(
            "ERR Can not execute a script with write flag using *_ro command.",
        ));
    }
    // The name that is added below must not count as a key.
    split_keys(arguments)?;
    let known = &client.node.scripts;
    if known.text(library.sha1()).is_none() {
        known.remember(library.sha1().to_owned(), library.script(), client.role_name());
    }
    let mut words = arguments.to_vec();
    let sha1 = library.sha1().to_owned().into();
    scripts::replace(&mut words, Source::Sha1, sha1, !function.only_reads);
    // The library takes the last argument for the name of its function.
    words.push(function.name.clone().into());
    Ok(words)
}
