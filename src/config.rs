//! The settings of a node, validated into one [`ServeConfig`].
//!
//! [`Settings`] declares them, and combines all sources. Only the result is validated.
//!
//! The machine provides two defaults ([`Machine`]): the name, from a pod's hostname, and the memory
//! limit.
//!
//! Invariants:
//! * A `ServeConfig` is consistent: this node is a peer, and the election timeouts suit the
//!   heartbeat.
//! * Every error names the key, the value, and what is allowed.
//! * An unknown key in a file is an error, so a typo cannot go unnoticed.
//!
//! Not here: parsing the command line (`cmd`), and applying settings (`server`). The scale file is
//! read on demand ([`ServeConfig::seeds`]).

use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::PathBuf,
    str::FromStr,
};

use crate::{
    cluster::{
        OnMajorityLost,
        discovery::{Discovery, PeerMap, PeerTemplate},
        member_name::{ordinal_of, parse_member_name, parse_seeds},
        scale_file::ScaleFile,
    },
    credentials::ClientKeys,
    error::{Error, Result},
    kubernetes::ObjectName,
    net::HostPort,
    observe::tracing::{LogFormat, parse_level},
    service::{Consistency, DeclaredKeyspace, DeclaredSpread},
};

mod keyspaces;
mod machine;
mod settings;
mod shards;
mod suggest;

pub use larder_cli::units::{ByteSize, TimeSpan};
pub use machine::{Machine, cgroup, hostname};
pub use settings::{Given, MIN_HISTORY_BYTES, Settings};

/// The lowest memory limit. With less, a node under load is killed before it holds any useful data:
/// see `admission::layout`.
const MIN_MEMORY_LIMIT_BYTES: u64 = 128 << 20;

/// Who may connect without TLS although the node has credentials.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Plaintext {
    /// Nobody.
    #[default]
    None,
    /// Clients, which still need a token.
    Clients,
    /// Clients and other nodes, both without a token. Only for the time in which credentials are
    /// added to a running cluster.
    All,
}

impl FromStr for Plaintext {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        match text {
            "none" => Ok(Self::None),
            "clients" => Ok(Self::Clients),
            "all" => Ok(Self::All),
            other => {
                Err(Error::Invalid(format!("plaintext = \"{other}\": give none, clients or all")))
            }
        }
    }
}

/// The validated settings of `larder serve`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServeConfig {
    /// All settings as given. Those that are parsed or completed also have a field here.
    pub settings: Settings,
    /// This node's name. `discovery` has its address.
    pub name: String,
    /// The peer addresses of all nodes, including this one.
    pub discovery: Discovery,
    /// Where to find the seeds, which bootstrap the cluster; see [`Self::seeds`].
    pub seeds: Seeds,
    /// The StatefulSet that this pod belongs to. `None` disables all use of the Kubernetes API.
    pub statefulset: Option<ObjectName>,
    /// Client addresses of all shards, by their numbers. Empty for one shard.
    pub shards: BTreeMap<u32, Vec<String>>,
    /// The keyspaces that the leader of shard 0 creates.
    pub keyspaces: Vec<DeclaredKeyspace>,
    /// The keyspaces that the leader of shard 0 spreads.
    pub spread_keyspaces: Vec<DeclaredSpread>,
    /// The data directory.
    pub data_dir: PathBuf,
    /// What the last remaining member does. [`OnMajorityLost::Recover`] requires `ephemeral`.
    pub on_majority_lost: OnMajorityLost,
    /// The address on which to listen for clients.
    pub client_addr: SocketAddr,
    /// The address on which to listen for peers.
    pub peer_addr: SocketAddr,
    /// The address on which to serve probes, metrics and the status page.
    pub http_addr: SocketAddr,
    /// The address on which to listen for Redis clients; `None` for none.
    pub redis_addr: Option<SocketAddr>,
    /// Whether the node runs without Redis clients if `redis_addr` is taken. True for the default
    /// address: a port that nobody asked for must not stop a node.
    pub redis_is_optional: bool,
    /// The address on which to listen for clients of Redis Cluster; `None` for none.
    pub redis_cluster_addr: Option<SocketAddr>,
    /// How fresh the reads of Redis clients are.
    pub redis_consistency: Consistency,
    /// The Kubernetes Secret that is copied to `keys_dir`, and made if it does not exist.
    pub keys_secret: Option<ObjectName>,
    /// The name in certificates that this node makes.
    pub tls_name: String,
    /// Who may connect without TLS although the node has credentials.
    pub plaintext: Plaintext,
    /// The format of log lines.
    pub log_format: LogFormat,
    /// The node's memory limit in bytes.
    pub memory_limit_bytes: Option<u64>,
}

/// Where to find the names of the seeds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Seeds {
    /// In this list.
    Listed(Vec<String>),
    /// In this scale file.
    ScaleFile(PathBuf),
}

impl ServeConfig {
    /// The `host:port` at which clients reach this node: the configured one, or the node's own peer
    /// host with the client port.
    pub fn advertised_client(&self) -> String {
        self.settings
            .advertise_client
            .clone()
            .unwrap_or_else(|| self.advertised(self.client_addr.port()).to_string())
    }

    /// The address at which clients reach one of this node's ports: the host of the configured
    /// address for clients, or the node's own peer host.
    pub fn advertised(&self, port: u16) -> HostPort {
        let configured = self.settings.advertise_client.as_ref();
        let configured = configured.and_then(|address| address.parse().ok());
        let place = configured.or_else(|| self.discovery.place(&self.name));
        let host = place.map(|place: HostPort| place.host).unwrap_or_default();
        // The final dot of a full DNS name is for resolvers. Clients in other languages reject it.
        HostPort { host: host.strip_suffix('.').map(str::to_owned).unwrap_or(host), port }
    }

    /// The domain of this node's host, which all nodes of a StatefulSet share. `None` if the host
    /// is an IP address, or has no domain of its own.
    pub fn domain(&self) -> Option<String> {
        let host = self.advertised(self.client_addr.port()).host;
        let (_, domain) = host.split_once('.').filter(|_| host.parse::<IpAddr>().is_err())?;
        domain.contains('.').then(|| domain.to_owned())
    }

    /// The names of the seeds, the nodes that bootstrap the cluster. May read the scale file, which
    /// blocks.
    ///
    /// Only a node with an unbound data directory needs them. Any other must start without.
    ///
    /// # Errors
    /// `Invalid` if the scale file cannot be read or lacks the seeds, or if a seed is not a peer.
    pub fn seeds(&self) -> Result<Vec<String>> {
        let seeds = match &self.seeds {
            Seeds::Listed(seeds) => seeds.clone(),
            Seeds::ScaleFile(path) => ScaleFile::read(path)?.seeds()?,
        };
        self.check_seeds(&seeds)?;
        Ok(seeds)
    }

    /// The desired number of nodes according to the scale file, if it says so. Reads the file,
    /// which blocks.
    pub fn wanted_replicas(&self) -> Option<u32> {
        let path = self.settings.scale_file.as_ref()?;
        // Called often, and the key is optional: with one node per machine there is no such number.
        let replicas = ScaleFile::read(path).and_then(|file| file.replicas());
        replicas
            .inspect_err(|error| tracing::debug!(%error, "cannot read the desired number of nodes"))
            .ok()
    }

    /// How many shards should have data. May read the scale file, which blocks; `None` if that
    /// fails.
    pub fn active_shards(&self) -> Option<u32> {
        let listed = shards::count(&self.shards);
        let wanted = match (self.settings.active_shards, &self.settings.scale_file) {
            (None, Some(path)) => ScaleFile::read(path).ok()?.active_shards(),
            (set, _) => set,
        };
        // The file names new shards before this node restarts with their addresses.
        Some(wanted.map_or(listed, |wanted| wanted.min(listed)))
    }

    fn check_seeds(&self, seeds: &[String]) -> Result<()> {
        match &self.discovery {
            Discovery::Static(map) => map.check_seeds(seeds).map_err(invalid("seeds")),
            Discovery::Template(_) => Ok(()),
        }
    }

    /// Validates the settings and fills gaps with the machine's values.
    ///
    /// # Errors
    /// `Invalid` with the key, the value, and what is allowed.
    pub fn new(settings: Settings, machine: &Machine) -> Result<Self> {
        let (name, discovery) = place(&settings, machine)?;
        let seeds = match (&settings.seeds, &settings.scale_file, &discovery) {
            (Some(list), _, _) => Seeds::Listed(parse_seeds(list).map_err(invalid("seeds"))?),
            (None, Some(file), _) => Seeds::ScaleFile(file.clone()),
            (None, None, Discovery::Static(map)) => Seeds::Listed(map.default_seeds()),
            (None, None, Discovery::Template(_)) => {
                return Err(Error::Invalid(
                    "seeds is missing: with a template, give the nodes that bootstrap the \
                     cluster, such as 0,1,2, by --seeds, \
                     LARDER_SEEDS or the file, or in a --scale-file"
                        .into(),
                ));
            }
        };
        if let Some(address) = &settings.advertise_client {
            address.parse::<HostPort>().map_err(|why| {
                Error::Invalid(format!("advertise_client = \"{address}\" is not host:port: {why}"))
            })?;
        }
        parse_level(&settings.log_level).map_err(invalid("log_level"))?;
        let object = |key, name: &Option<String>| {
            name.as_ref().map(|name| name.parse().map_err(invalid(key))).transpose()
        };
        // A pod without an IPv6 address does not listen on `[::]`, because that fails if the kernel
        // has no IPv6.
        let any: IpAddr = match &settings.pod_ips {
            Some(ips) if ips.contains(':') => Ipv6Addr::UNSPECIFIED.into(),
            _ => Ipv4Addr::UNSPECIFIED.into(),
        };
        let listen = |key, address: &Option<String>, port| match address {
            Some(address) => socket(key, address, port),
            None => Ok(SocketAddr::new(any, port)),
        };
        let client_addr = listen("client_addr", &settings.client_addr, 7400)?;
        let config = Self {
            name,
            discovery,
            seeds,
            statefulset: object("statefulset", &settings.statefulset)?,
            shards: shards::addresses(&settings)?,
            keyspaces: keyspaces::declared(&settings)?,
            spread_keyspaces: keyspaces::spread(&settings)?,
            data_dir: required(
                "data_dir",
                settings.data_dir.clone(),
                "a directory for this node alone",
            )?,
            on_majority_lost: settings
                .on_majority_lost
                .parse()
                .map_err(invalid("on_majority_lost"))?,
            client_addr,
            peer_addr: listen("peer_addr", &settings.peer_addr, 7401)?,
            http_addr: listen("http_addr", &settings.http_addr, 7402)?,
            redis_addr: match settings.redis_addr.as_deref() {
                Some("none") => None,
                // Redis clients reach the node where other clients do.
                None => Some(SocketAddr::new(client_addr.ip(), 6379)),
                Some(address) => Some(socket("redis_addr", address, 6379)?),
            },
            redis_is_optional: settings.redis_addr.is_none(),
            redis_cluster_addr: match settings.redis_cluster_addr.as_deref() {
                None | Some("none") => None,
                Some(text) => Some(match text.parse() {
                    Ok(port) => SocketAddr::new(client_addr.ip(), port),
                    Err(_) => socket("redis_cluster_addr", text, 6380)?,
                }),
            },
            redis_consistency: settings
                .redis_consistency
                .parse()
                .map_err(invalid("redis_consistency"))?,
            keys_secret: object("keys_secret", &settings.keys_secret)?,
            tls_name: settings.tls_name.clone().unwrap_or(ClientKeys::DEFAULT_NAME.into()),
            plaintext: settings.plaintext.parse()?,
            log_format: settings.log_format.parse().map_err(invalid("log_format"))?,
            memory_limit_bytes: machine.memory_limit(settings.memory_limit.map(|size| size.0)),
            settings,
        };
        config.check()?;
        Ok(config)
    }

    /// Checks the settings against each other.
    fn check(&self) -> Result<()> {
        self.settings.check()?;
        if self.on_majority_lost == OnMajorityLost::Recover && !self.settings.ephemeral {
            return Err(Error::Invalid(
                "on_majority_lost = recover: this requires ephemeral; a node that keeps its data \
                 waits for `larder recover`"
                    .into(),
            ));
        }
        if let Seeds::Listed(seeds) = &self.seeds {
            self.check_seeds(seeds)?;
        }
        let memory_limit = self.memory_limit_bytes.map(ByteSize);
        settings::at_least("memory_limit", memory_limit, ByteSize(MIN_MEMORY_LIMIT_BYTES))?;
        self.check_ports()?;
        self.check_keys()
    }

    /// Checks the settings for credentials. Without credentials, the ports for clients and peers
    /// must listen on a loopback address, unless `insecure` is set.
    fn check_keys(&self) -> Result<()> {
        let Settings { access_file, keys_dir, keys_secret, insecure, .. } = &self.settings;
        if access_file.is_some() && keys_dir.is_none() {
            return Err(Error::Invalid(
                "access_file is given without keys_dir: without credentials, anyone may do \
                 everything; create them with `larder init-keys DIR`"
                    .into(),
            ));
        }
        if keys_secret.is_some() && keys_dir.is_none() {
            return Err(Error::Invalid(
                "keys_secret is given without keys_dir: give the directory for its copy".into(),
            ));
        }
        if keys_dir.is_some() || *insecure {
            return Ok(());
        }
        let redis = self.redis_addr.map(|address| ("redis_addr", address));
        let cluster = self.redis_cluster_addr.map(|address| ("redis_cluster_addr", address));
        let others = [("client_addr", self.client_addr), ("peer_addr", self.peer_addr)];
        for (name, address) in others.into_iter().chain(redis).chain(cluster) {
            if !address.ip().to_canonical().is_loopback() {
                return Err(Error::Invalid(format!(
                    "{name} = {address} can be reached by others, and keys_dir is missing: create \
                     credentials with `larder init-keys DIR`, copy DIR to every node and pass it \
                     with --keys-dir, or use --insecure to let anyone do everything"
                )));
            }
        }
        Ok(())
    }

    /// Checks that no two ports have the same address.
    fn check_ports(&self) -> Result<()> {
        let mut ports = vec![
            ("client_addr", self.client_addr),
            ("peer_addr", self.peer_addr),
            ("http_addr", self.http_addr),
        ];
        let chosen = self.redis_addr.filter(|_| !self.redis_is_optional);
        ports.extend(chosen.map(|address| ("redis_addr", address)));
        ports.extend(self.redis_cluster_addr.map(|address| ("redis_cluster_addr", address)));
        for (i, (name, address)) in ports.iter().enumerate() {
            // Port 0 requests any free port.
            if let Some((other, _)) = ports[..i].iter().find(|(_, a)| a == address && a.port() != 0)
            {
                return Err(Error::Invalid(format!(
                    "{name} = {address}: {other} has the same address; give each its own port"
                )));
            }
        }
        Ok(())
    }
}

/// Determines this node's name and how to find its peers.
fn place(settings: &Settings, machine: &Machine) -> Result<(String, Discovery)> {
    let Settings { name, peers, peer_template, .. } = settings;
    match (peers, peer_template) {
        (Some(_), Some(_)) => Err(Error::Invalid(
            "peers and peer_template are both given: give only one; check also LARDER_PEERS, \
             LARDER_PEER_TEMPLATE \
             and the file"
                .into(),
        )),
        (peers, None) => {
            let name = required("name", name.clone(), "this node's name, such as 0")?;
            let peers = required(
                "peers",
                peers.as_ref(),
                "name=host:port of every peer, including this \
                node, or a peer_template",
            )?;
            let map = PeerMap::parse(&name, peers).map_err(invalid("peers"))?;
            Ok((name, Discovery::Static(map)))
        }
        (None, Some(template)) => {
            let name = name
                .as_ref()
                .map_or_else(|| ordinal_of(&machine.hostname), |name| parse_member_name(name));
            let name = name.map_err(invalid("name"))?;
            let found = Discovery::Template(
                PeerTemplate::parse(template).map_err(invalid("peer_template"))?,
            );
            if found.place(&name).is_none() {
                return Err(Error::Invalid(format!(
                    "peer_template = \"{template}\" with the name {name} is too long for a DNS name"
                )));
            }
            Ok((name, found))
        }
    }
}

/// Puts the key in front of an error about its value.
fn invalid<E: fmt::Display>(key: &str) -> impl FnOnce(E) -> Error {
    move |error| Error::Invalid(format!("{key}: {error}"))
}

fn required<T>(key: &str, value: Option<T>, what: &str) -> Result<T> {
    let (flag, variable) = (key.replace('_', "-"), key.to_uppercase());
    value.ok_or_else(|| {
        Error::Invalid(format!(
            "{key} is missing: give {what}, by --{flag}, LARDER_{variable} or the file"
        ))
    })
}

fn socket(key: &str, value: &str, default_port: u16) -> Result<SocketAddr> {
    value.parse().map_err(|_| {
        Error::Invalid(format!(
            "{key} = \"{value}\": give an IP address and a port, such as 0.0.0.0:{default_port} \
             or [::]:{default_port}"
        ))
    })
}

#[cfg(test)]
mod tests;
