//! The nodes that a crowd meets.

use std::{fmt, fs};

use larder::{admission::memory_budget::MemoryBudget, client::ClientKeys, proto::v1 as pb};
use tonic::Code;

use super::clients::{LARGE_KEYS, SMALL_KEYS};
use crate::{
    cgroup::Group,
    full_memory::{PATIENCE, limit, noise, set},
    harness::{Installation, allkeys, eventually, larder, said, timed, with_token},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Setup {
    limit_mib: u64,
    /// Otherwise, it has only the keys that clients read.
    pub is_full: bool,
    has_tls: bool,
    /// The keyspace is spread over two shards.
    pub is_spread: bool,
}

/// Running nodes. They end before their control groups.
pub struct Nodes {
    pub all: Installation,
    pub keys: Option<ClientKeys>,
    _groups: Vec<Group>,
}

impl Setup {
    pub const SMALLEST: Self =
        Self { limit_mib: 256, is_full: true, has_tls: false, is_spread: false };
    pub const SPREAD: Self = Self { is_spread: true, ..Self::SMALLEST };
    pub const TLS: Self = Self { has_tls: true, ..Self::SMALLEST };
    /// The chart's memory limit.
    const CHART: Self = Self { limit_mib: 512, ..Self::SMALLEST };
    pub const EMPTY: Self = Self { is_full: false, ..Self::CHART };
    pub const SMALLEST_EMPTY: Self = Self { is_full: false, ..Self::SMALLEST };
    pub const GIBIBYTE: Self = Self { limit_mib: 1024, ..Self::SMALLEST };
    /// Any two fields occur here in all their combinations.
    pub const ALL: [Self; 8] = [
        Self::SMALLEST,
        Self::SPREAD,
        Self::TLS,
        Self::CHART,
        Self::EMPTY,
        Self::SMALLEST_EMPTY,
        Self { has_tls: true, is_spread: true, ..Self::CHART },
        Self { has_tls: true, is_full: false, ..Self::SPREAD },
    ];

    pub fn limit(self) -> u64 {
        self.limit_mib << 20
    }

    pub async fn start(self) -> Nodes {
        let mut all = Installation::prepare(&vec![1; self.shards()], &[]);
        let groups = limit(self.limit(), all.nodes_mut());
        let keys = self.has_tls.then(|| enable_tls(&mut all));
        all.start_all().await;
        let token = keys.as_ref().map(|keys| keys.token().unwrap().unwrap());
        all.at(0).send(authorized(token.as_deref(), allkeys())).await.unwrap();
        if self.is_spread {
            let name = "default".into();
            let spread = pb::SpreadKeyspaceRequest { name, force: true, split_multi: None };
            all.at(0).send(authorized(token.as_deref(), spread)).await.unwrap();
            all.balanced("default").await;
        }
        self.fill(&all, self.is_full).await;
        Nodes { all, keys, _groups: groups }
    }

    fn shards(self) -> usize {
        1 + usize::from(self.is_spread)
    }

    /// Writes values of 4 kB, if `wholly` until each node evicts. Those that clients read are last.
    pub async fn fill(self, all: &Installation, wholly: bool) {
        let (client, small, large) = (all.at(0), noise(4000), noise(1_000_000));
        // A stalled crowd fills the queue of the test's own address, until the node has closed it.
        let write = async |sets: Vec<_>| {
            let attempt = async || match client.batch(sets.clone(), PATIENCE).await {
                Err(error) if error.code == Code::ResourceExhausted => Err(format!("{error:?}")),
                done => Ok(done.unwrap()),
            };
            eventually("a write to be admitted", 2 * PATIENCE, attempt).await
        };
        let bytes = if wholly { MemoryBudget::of(self.limit()).entries as usize } else { 0 };
        let count = (self.shards() * bytes / small.len()).max(SMALL_KEYS);
        for part in Vec::from_iter((0..count).rev()).chunks(250) {
            write(part.iter().map(|n| set("", format!("small-{n:05}"), small.clone())).collect())
                .await;
        }
        for n in 0..LARGE_KEYS {
            write(vec![set("", format!("{{{n}}}large"), large.clone())]).await;
        }
    }
}

fn authorized<M>(token: Option<&str>, message: M) -> tonic::Request<M> {
    match token {
        Some(token) => with_token(token, timed(message)),
        None => timed(message),
    }
}

impl fmt::Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fill = if self.is_full { "full" } else { "empty" };
        let keyspace = if self.is_spread { "spread" } else { "single" };
        let transport = if self.has_tls { "tls" } else { "plain" };
        write!(f, "{fill}_{}mi_{keyspace}_{transport}", self.limit_mib)
    }
}

/// Only administrators need a token, and the test itself may connect without TLS.
pub fn enable_tls(all: &mut Installation) -> ClientKeys {
    let [keys, roles] = ["keys", "access.toml"].map(|name| all.shards[0].home().join(name));
    let made = larder().arg("init-keys").arg(&keys).output().unwrap();
    assert!(made.status.success(), "{}", said(&made));
    fs::write(&roles, "[roles.anonymous]\nwrite = ['*']\n").unwrap();
    for node in all.nodes_mut() {
        node.args.push(format!("--keys-dir={}", keys.display()));
        node.args.push(format!("--access-file={}", roles.display()));
        node.args.push("--plaintext=clients".into());
    }
    ClientKeys::open(&keys, ClientKeys::DEFAULT_NAME).unwrap()
}
