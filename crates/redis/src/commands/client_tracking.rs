//! CLIENT TRACKING, CACHING, GETREDIR and TRACKINGINFO: the settings of client-side caching.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};

use crate::{
    node::{
        clients::ClientHandle,
        messages::{
            caching::{CachedReads, Caching},
            invalidations::id_reply,
            tracking::TrackingOptions,
        },
    },
    protocol::{
        arguments::{Arguments, check_arity, integer},
        errors::SYNTAX,
        reply::Reply,
    },
    session::client::Client,
    state::MAX_KEY_BYTES,
};

/// The most prefixes of a client. Each change of a key is compared with all of them.
const MAX_PREFIXES: usize = 256;

/// CLIENT TRACKING.
pub(crate) fn tracking<'a>(
    client: &'a mut Client,
    arguments: &'a Arguments,
) -> BoxFuture<'a, Result<Reply, Reply>> {
    async move {
        check_arity("client|tracking", -3, arguments)?;
        let (options, reads) = parse(client, &arguments[3..])?;
        match &arguments[2].to_ascii_lowercase()[..] {
            b"on" => {}
            b"off" => {
                client.caching = None;
                return Ok(Reply::OK);
            }
            _ => return Err(Reply::error(SYNTAX)),
        }
        let options = merge_options(client.caching.as_deref(), options, reads)?;
        // Invalidations come from the node's watch. Once it runs, no change is missed.
        let notified = client.node.notifications.begin(client.ctx().timeout).await;
        let notified = notified.map_err(|error| client.fail_setup(error))?;
        let tracking = Arc::clone(&client.node.tracking);
        tracking.set(&client.peer, options.clone());
        match &mut client.caching {
            Some(caching) => {
                (caching.options, caching.reads, caching.is_chosen) = (options, reads, false);
            }
            None => {
                let caching = Caching::new(tracking, client.peer.id, options, reads, notified);
                client.caching = Some(Box::new(caching));
            }
        }
        Ok(Reply::OK)
    }
    .boxed()
}

fn parse(client: &Client, mut rest: &Arguments) -> Result<(TrackingOptions, CachedReads), Reply> {
    let mut options = TrackingOptions::default();
    let (mut prefixes, mut is_broadcast) = (Vec::new(), false);
    let (mut opts_in, mut opts_out) = (false, false);
    while let [option, values @ ..] = rest {
        rest = match (&option.to_ascii_lowercase()[..], values) {
            (b"redirect", [id, after @ ..]) => {
                if options.target.is_some() {
                    let why = "ERR A client can only redirect to a single other client";
                    return Err(Reply::error(why));
                }
                options.target = Some(find_target(client, integer(id)?)?);
                after
            }
            (b"prefix", [prefix, after @ ..]) => {
                prefixes.push(Bytes::copy_from_slice(prefix));
                after
            }
            (word, _) => {
                match word {
                    b"bcast" => is_broadcast = true,
                    b"optin" => opts_in = true,
                    b"optout" => opts_out = true,
                    b"noloop" => options.skips_own = true,
                    _ => return Err(Reply::error(SYNTAX)),
                }
                values
            }
        };
    }
    let error = |why| Err(Reply::error(why));
    match (is_broadcast, opts_in, opts_out) {
        (false, ..) if !prefixes.is_empty() => {
            error("ERR PREFIX option requires BCAST mode to be enabled")
        }
        (true, true, _) | (true, _, true) => {
            error("ERR OPTIN and OPTOUT are not compatible with BCAST")
        }
        (_, true, true) => error("ERR You can't specify both OPTIN mode and OPTOUT mode"),
        _ => {
            check_prefixes(&prefixes)?;
            options.prefixes = is_broadcast.then(|| prefixes.into_iter().collect());
            let reads = match (opts_in, opts_out) {
                (true, _) => CachedReads::OptIn,
                (_, true) => CachedReads::OptOut,
                _ => CachedReads::All,
            };
            Ok((options, reads))
        }
    }
}

/// The client that is to get the messages. It must have the same role, because the messages name
/// keys.
fn find_target(client: &Client, id: i64) -> Result<Arc<ClientHandle>, Reply> {
    let access = &client.node.access;
    let target = u64::try_from(id).ok().and_then(|id| client.node.clients.find(id));
    target
        .filter(|target| access.name(target.role()) == access.name(client.role()))
        .ok_or_else(|| Reply::error("ERR The client ID you want redirect to does not exist"))
}

fn check_prefixes(prefixes: &[Bytes]) -> Result<(), Reply> {
    if let Some(prefix) = prefixes.iter().find(|prefix| prefix.len() > MAX_KEY_BYTES) {
        return Err(Reply::Error(format!(
            "ERR the prefix has {} bytes and the limit is {MAX_KEY_BYTES}, the longest key; choose \
             a shorter one",
            prefix.len()
        )));
    }
    if prefixes.len() > MAX_PREFIXES {
        return Err(too_many_prefixes(prefixes.len()));
    }
    for (at, one) in prefixes.iter().enumerate() {
        if let Some(other) = prefixes[at + 1..].iter().find(|other| overlap(one, other)) {
            return Err(overlapping(one, "another provided", other));
        }
    }
    Ok(())
}

fn too_many_prefixes(count: usize) -> Reply {
    Reply::Error(format!(
        "ERR the client would have {count} prefixes and the limit is {MAX_PREFIXES}; use fewer and \
         shorter ones"
    ))
}

fn overlap(one: &[u8], other: &[u8]) -> bool {
    one.starts_with(other) || other.starts_with(one)
}

fn overlapping(prefix: &[u8], which: &str, other: &[u8]) -> Reply {
    let [prefix, other] = [prefix, other].map(String::from_utf8_lossy);
    Reply::Error(format!(
        "ERR Prefix '{prefix}' overlaps with {which} prefix '{other}'. Prefixes for a single \
         client must not overlap."
    ))
}

/// Checks new options against the client's current ones, `now`. Returns the new options with the
/// current prefixes added.
fn merge_options(
    now: Option<&Caching>,
    mut options: TrackingOptions,
    reads: CachedReads,
) -> Result<TrackingOptions, Reply> {
    let known = now.and_then(|now| now.options.prefixes.as_ref());
    if now.is_some() && known.is_some() != options.prefixes.is_some() {
        return Err(Reply::error(
            "ERR You can't switch BCAST mode on/off before disabling tracking for this client, and \
             then re-enabling it with a different mode.",
        ));
    }
    let opted = [CachedReads::OptIn, CachedReads::OptOut];
    if let Some(now) = now
        && now.reads != reads
        && opted.contains(&now.reads)
        && opted.contains(&reads)
    {
        return Err(Reply::error(
            "ERR You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and \
             then re-enabling it with a different mode.",
        ));
    }
    if let Some(prefixes) = &mut options.prefixes {
        let known: BTreeSet<Bytes> = known.cloned().unwrap_or_default();
        for prefix in &*prefixes {
            if let Some(other) = known.iter().find(|other| overlap(prefix, other)) {
                return Err(overlapping(prefix, "an existing", other));
            }
        }
        // Without a prefix, the client wants to know of all keys.
        if prefixes.is_empty() {
            prefixes.insert(Bytes::new());
        }
        prefixes.extend(known);
        if prefixes.len() > MAX_PREFIXES {
            return Err(too_many_prefixes(prefixes.len()));
        }
    }
    Ok(options)
}

/// CLIENT CACHING.
pub(crate) fn choose(client: &mut Client, choice: &[u8]) -> Result<Reply, Reply> {
    let Some(caching) = &mut client.caching else {
        return Err(Reply::error(
            "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN \
             or OPTOUT mode enabled",
        ));
    };
    let (needed, why) = match &choice.to_ascii_lowercase()[..] {
        b"yes" => (
            CachedReads::OptIn,
            "ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.",
        ),
        b"no" => (
            CachedReads::OptOut,
            "ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.",
        ),
        _ => return Err(Reply::error(SYNTAX)),
    };
    if caching.reads != needed {
        return Err(Reply::error(why));
    }
    caching.is_chosen = true;
    Ok(Reply::OK)
}

/// CLIENT GETREDIR.
pub(crate) fn target(client: &Client) -> Reply {
    match &client.caching {
        Some(caching) => id_reply(caching.profile().target),
        None => Reply::Integer(-1),
    }
}

/// CLIENT TRACKINGINFO.
pub(crate) fn describe(client: &Client) -> Reply {
    let (mut flags, mut prefixes) = (vec!["off"], Vec::new());
    if let Some(caching) = &client.caching {
        flags = vec!["on"];
        flags.extend(caching.options.prefixes.is_some().then_some("bcast"));
        let (reads, chosen) = match caching.reads {
            CachedReads::All => (None, ""),
            CachedReads::OptIn => (Some("optin"), "caching-yes"),
            CachedReads::OptOut => (Some("optout"), "caching-no"),
        };
        flags.extend(reads);
        flags.extend(caching.is_chosen.then_some(chosen));
        flags.extend(caching.options.skips_own.then_some("noloop"));
        flags.extend(caching.profile().has_lost_target.then_some("broken_redirect"));
        prefixes.extend(caching.options.prefixes.iter().flatten().cloned().map(Reply::Bulk));
    }
    let pairs = [
        ("flags", Reply::Set(flags.into_iter().map(Reply::bulk).collect())),
        ("redirect", target(client)),
        ("prefixes", Reply::Array(prefixes)),
    ];
    Reply::Map(pairs.map(|(name, value)| (Reply::bulk(name), value)).into())
}
