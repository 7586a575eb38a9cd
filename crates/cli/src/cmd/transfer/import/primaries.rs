//! The servers that have the source's keys: one, or all primaries of a Redis Cluster.
//!
//! # Invariants
//! - Each key is read from the primary of its hash slot.
//! - A scan of each primary misses keys that migrate meanwhile. So all primaries must show the same
//!   stable slots, before a comparison and after it.

use std::{cell::RefCell, time::Duration};

use bytes::Bytes;
use tokio::time::Instant;

use super::{
    slot_map::{Primary, SlotMap},
    source::{Link, Reply, Source, Trouble},
};
use crate::{net::HostPort, state::slot};

/// How often to use a connection that has nothing to do.
pub(super) const KEEP_ALIVE: Duration = Duration::from_secs(20);

/// Finds the primaries from one address.
pub(super) struct Discovery {
    pub(super) seed: Source,
    /// Whether the keys of all primaries are wanted, not only those of `seed`.
    is_whole_cluster: bool,
    /// The primaries that were found last. If `seed` is unreachable, one of them is asked instead.
    known: RefCell<Vec<Source>>,
}

/// A connection to each primary.
pub(super) struct Primaries {
    /// In the order of `slots`. Never empty.
    pub(super) links: Vec<Link>,
    /// `None` unless a whole cluster is imported.
    slots: Option<SlotMap>,
    /// When `keep_alive` last used the connections.
    pinged: Instant,
}

impl Discovery {
    pub(super) fn new(seed: Source, is_whole_cluster: bool) -> Self {
        Self { seed, is_whole_cluster, known: RefCell::default() }
    }

    /// Connects to all primaries.
    ///
    /// # Errors
    /// Also if a hash slot has no primary, or is being migrated.
    pub(super) async fn connect(&self) -> Result<Primaries, Trouble> {
        let mut link = self.any_node().await?;
        let slots = if self.is_whole_cluster { link.slot_map().await? } else { None };
        let mut links = Vec::new();
        match slots.as_ref().filter(|slots| slots.primaries.len() > 1) {
            // With one primary, keep this connection: its announced address may be unreachable.
            None => links.push(link),
            Some(slots) => {
                for primary in &slots.primaries {
                    links.push(self.connect_to(primary, &link.source).await?);
                }
                self.known.replace(links.iter().map(|link| link.source.clone()).collect());
            }
        }
        let mut primaries = Primaries { links, slots, pinged: Instant::now() };
        primaries.check().await?;
        Ok(primaries)
    }

    /// Connects to the seed, or else to the first known primary that is reachable.
    async fn any_node(&self) -> Result<Link, Trouble> {
        let mut link = self.seed.connect().await;
        let known = self.known.borrow().clone();
        for source in known {
            if matches!(link, Err(Trouble::Source(_))) {
                link = source.connect().await.or(link);
            }
        }
        link
    }

    /// Connects to a primary that the node `asked` has named.
    async fn connect_to(&self, primary: &Primary, asked: &Source) -> Result<Link, Trouble> {
        let seed = &self.seed.address;
        let hostname = primary.hostname.as_ref().filter(|_| seed.tls);
        let host = hostname.unwrap_or(&primary.server.host);
        // A node that does not know its own address announces an empty host.
        let host = if host.is_empty() { &asked.address.server.host } else { host };
        let certified = seed.certified_name(host);
        let server = HostPort { host: host.clone(), port: primary.server.port };
        self.seed.at(server, certified)?.connect().await.map_err(|trouble| match trouble {
            Trouble::Source(why) => Trouble::Source(format!(
                "{why}. The Redis Cluster names this primary; if its nodes have other addresses \
                 from here, import each primary without --cluster"
            )),
            other @ Trouble::Final(_) => other,
        })
    }
}

impl Primaries {
    /// The index of the link for a key.
    fn index_of(&self, key: &[u8]) -> usize {
        let slots = self.slots.as_ref().filter(|_| self.links.len() > 1);
        slots.and_then(|slots| slots.owner(slot(key))).unwrap_or(0)
    }

    /// The keys for each link.
    pub(super) fn split(&self, keys: Vec<Bytes>) -> Vec<Vec<Bytes>> {
        let mut groups = vec![Vec::new(); self.links.len()];
        keys.into_iter().for_each(|key| groups[self.index_of(&key)].push(key));
        groups
    }

    /// Those of these keys that the source does not have.
    pub(super) async fn missing(&mut self, keys: Vec<Bytes>) -> Result<Vec<Bytes>, Trouble> {
        let (mut missing, is_whole) = (Vec::new(), self.slots.is_some());
        for (keys, link) in self.split(keys).into_iter().zip(&mut self.links) {
            keys.iter().for_each(|key| link.send(&[b"EXISTS", key]));
            for key in keys {
                match link.reply().await? {
                    Reply::Text(count) if count == "0" => missing.push(key),
                    // The key belongs to a node that is not imported.
                    Reply::Error(text) if !is_whole && is_redirect(&text) => {}
                    Reply::Error(text) => return Err(link.refused("EXISTS", &text)),
                    _ => {}
                }
            }
        }
        Ok(missing)
    }

    /// The number of all keys; `None` if a primary does not tell.
    pub(super) async fn count_keys(&mut self) -> Result<Option<u64>, Trouble> {
        let mut counts = Vec::new();
        for link in &mut self.links {
            link.send(&[b"DBSIZE"]);
            counts.push(link.reply().await?.number().and_then(|keys| u64::try_from(keys).ok()));
        }
        Ok(counts.into_iter().sum())
    }

    /// Waits until each server that is a replica has the writes of its primary.
    pub(super) async fn catch_up(&mut self) -> Result<(), Trouble> {
        for link in &mut self.links {
            link.catch_up().await?;
        }
        Ok(())
    }

    /// Checks the condition of each server. Returns why one had stale data since the last call.
    pub(super) async fn take_stale(&mut self) -> Result<Option<String>, Trouble> {
        let mut stale = None;
        for link in &mut self.links {
            link.check_condition().await?;
            stale = link.condition.stale.take().or(stale);
        }
        Ok(stale)
    }

    /// Uses each connection from time to time, because a server may close an idle one.
    pub(super) async fn keep_alive(&mut self) -> Result<(), Trouble> {
        if self.pinged.elapsed() < KEEP_ALIVE {
            return Ok(());
        }
        self.pinged = Instant::now();
        for link in &mut self.links {
            link.ask(&[b"PING"]).await?;
        }
        self.check().await
    }

    /// Checks that each primary still has its slots, and migrates none.
    pub(super) async fn check(&mut self) -> Result<(), Trouble> {
        let Some(slots) = &self.slots else { return Ok(()) };
        let is_only_one = self.links.len() == 1;
        for (index, link) in self.links.iter_mut().enumerate() {
            let is_same = |now: SlotMap| {
                now.has_same_slots(slots) && (is_only_one || now.primaries[index].is_myself)
            };
            if !link.slot_map().await?.is_some_and(is_same) {
                return Err(link.cluster_trouble(
                    "has moved hash slots, or has had a failover; wait until redis-cli --cluster \
                     check finds that all nodes agree",
                ));
            }
        }
        Ok(())
    }
}

fn is_redirect(error: &str) -> bool {
    error.starts_with("MOVED") || error.starts_with("ASK")
}

impl Link {
    /// Whether this is a node of a cluster in which others have slots.
    pub(super) async fn has_other_primaries(&mut self) -> Result<bool, Trouble> {
        self.send(&[b"CLUSTER", b"NODES"]);
        // Without a cluster, this is an error.
        let Reply::Text(nodes) = self.reply().await? else { return Ok(false) };
        Ok(SlotMap::parse(&String::from_utf8_lossy(&nodes))
            .primaries
            .iter()
            .any(|it| !it.is_myself))
    }

    /// The slots as this node knows them; `None` unless it is a node of a cluster.
    async fn slot_map(&mut self) -> Result<Option<SlotMap>, Trouble> {
        self.send(&[b"CLUSTER", b"NODES"]);
        let slots = match self.reply().await? {
            Reply::Text(nodes) => SlotMap::parse(&String::from_utf8_lossy(&nodes)),
            Reply::Error(text)
                if text.starts_with("NOPERM") && self.hello_has("cluster").await? =>
            {
                return Err(self.refused("CLUSTER NODES", &text));
            }
            _ => return Ok(None),
        };
        slots.problem().map_or(Ok(Some(slots)), |problem| Err(self.cluster_trouble(&problem)))
    }

    /// Whether HELLO, which needs no permission, has this word: a mode or a role.
    pub(super) async fn hello_has(&mut self, word: &str) -> Result<bool, Trouble> {
        self.send(&[b"HELLO", b"2"]);
        let (mut parts, mut has_word) = (1, false);
        while parts > 0 {
            parts -= 1;
            match self.reply().await? {
                Reply::Array(count) => parts += count,
                Reply::Text(text) => has_word |= text == word,
                _ => {}
            }
        }
        Ok(has_word)
    }

    fn cluster_trouble(&self, what: &str) -> Trouble {
        Trouble::Source(format!("the Redis Cluster of {} {what}", self.source.address.server))
    }
}
