//! The system's resolver: the hosts file, then DNS.

mod resolv_conf;

use std::{
    fs, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    ops::Range,
    path::PathBuf,
    time::Duration,
};

use async_trait::async_trait;
use simple_dns::Name;
use tokio::time::timeout;

use self::resolv_conf::ResolvConf;
use super::{
    Resolver,
    dns::{self, Failure},
};
use crate::random;

/// How long to wait for a name server to say whether a name exists, before asking for the address
/// anyway.
const EXISTS_TIMEOUT: Duration = Duration::from_millis(300);
/// How long to wait for one server at most while there are other full names to try. A server that
/// is silent for one name may know the next one.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// Type numbers that no DNS record uses. IANA assigns them last.
const UNASSIGNED_TYPES: Range<u16> = 40_000..65_000;
/// The timeout of a whole lookup, whatever the timeout in resolv.conf. It is shorter than that of
/// the handshake between nodes (Hello), so the caller learns why the lookup failed.
const RESOLVE_TIMEOUT: Duration = Duration::from_millis(1500);

/// Resolves names like the C library: `/etc/hosts`, then the name servers and search list of
/// `/etc/resolv.conf`.
///
/// Every call reads both files again and caches no answer, in particular no failure. Without
/// configured name servers it asks port 53 of this machine, as resolv.conf(5) specifies.
#[derive(Debug, Clone)]
pub struct SystemResolver {
    hosts: PathBuf,
    resolv_conf: PathBuf,
    dns_port: u16,
}

impl Default for SystemResolver {
    fn default() -> Self {
        Self { hosts: "/etc/hosts".into(), resolv_conf: "/etc/resolv.conf".into(), dns_port: 53 }
    }
}

#[async_trait]
impl Resolver for SystemResolver {
    async fn resolve(&self, host: &str, port: u16) -> Result<Vec<SocketAddr>, String> {
        if let Ok(ip) = host.parse::<IpAddr>() {
            return Ok(vec![(ip, port).into()]);
        }
        Name::new(host).map_err(|error| format!("it is not a DNS name: {error}"))?;
        let (files, name) = (self.clone(), host.to_owned());
        let (mut addresses, settings) =
            tokio::task::spawn_blocking(move || (files.in_hosts(&name), files.settings()))
                .await
                .map_err(|error| format!("this host's DNS settings could not be read: {error}"))?;
        if addresses.is_empty() {
            addresses = settings?.look_up(host).await?;
        }
        Ok(addresses.into_iter().map(|ip| (ip, port).into()).collect())
    }
}

impl SystemResolver {
    /// The addresses of a name in the hosts file, IPv4 first. Blocks.
    fn in_hosts(&self, name: &str) -> Vec<IpAddr> {
        let name = name.trim_end_matches('.');
        // Without a readable hosts file, use DNS alone.
        let text = fs::read(&self.hosts).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let mut found: Vec<IpAddr> = text
            .trim_start_matches('\u{feff}')
            .lines()
            .filter_map(|line| {
                let mut words = line.split('#').next()?.split_whitespace();
                let ip = words.next()?.parse().ok()?;
                words.any(|word| word.eq_ignore_ascii_case(name)).then_some(ip)
            })
            .collect();
        found.sort_by_key(IpAddr::is_ipv6);
        if found.is_empty() && name.eq_ignore_ascii_case("localhost") {
            found = vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        }
        found
    }

    /// Reads resolv.conf. Blocks.
    fn settings(&self) -> Result<Settings, String> {
        let text = match fs::read(&self.resolv_conf) {
            Ok(text) => text,
            Err(error) if counts_as_empty_file(error.kind()) => Vec::new(),
            Err(error) => {
                return Err(format!("{} cannot be read: {error}", self.resolv_conf.display()));
            }
        };
        let mut conf = ResolvConf::parse(&text, self.dns_port);
        if conf.rotate {
            let first = random::below(conf.servers.addresses.len().max(1));
            conf.servers.addresses.rotate_left(first);
        }
        // The default is the domain of the machine's own name.
        let search = conf.search.take().unwrap_or_else(|| own_domain().into_iter().collect());
        Ok(Settings { conf, search })
    }
}

/// Whether the C library treats a resolv.conf that fails with this error as empty.
fn counts_as_empty_file(error: io::ErrorKind) -> bool {
    use io::ErrorKind::{IsADirectory, NotADirectory, NotFound, PermissionDenied};
    matches!(error, NotFound | PermissionDenied | IsADirectory | NotADirectory)
}

/// The domain in the machine's own name.
fn own_domain() -> Option<String> {
    let name = rustix::system::uname();
    let (_, domain) = name.nodename().to_str().ok()?.split_once('.')?;
    (!domain.is_empty()).then(|| domain.to_owned())
}

/// How to look up names.
struct Settings {
    conf: ResolvConf,
    /// Domains to append to short names.
    search: Vec<String>,
}

impl Settings {
    async fn look_up(&self, host: &str) -> Result<Vec<IpAddr>, String> {
        let found = timeout(RESOLVE_TIMEOUT, self.look_up_each(host)).await;
        found.unwrap_or(Err(Failure::Timeout)).map_err(|failure| {
            let asked = self.conf.servers.addresses.iter();
            let servers: Vec<String> = asked.map(|at| at.ip().to_string()).collect();
            format!("{failure} (asked {})", servers.join(", "))
        })
    }

    /// Looks up each full name that `host` may stand for, until one has an address.
    async fn look_up_each(&self, host: &str) -> Result<Vec<IpAddr>, Failure> {
        let mut failure = Failure::NoSuchName;
        let names = self.full_names(host);
        for (nth, name) in (1..).zip(&names) {
            // With a search domain appended, the name may be too long. Skip it.
            let Ok(parsed) = Name::new(name) else { continue };
            let mut servers = self.conf.servers.clone();
            if nth < names.len() {
                servers.timeout = servers.timeout.min(ANSWER_TIMEOUT);
            }
            let found = match self.may_exist(host, &parsed).await {
                Ok(()) => dns::addresses(&servers, &parsed).await,
                Err(no_such_name) => Err(no_such_name),
            };
            match found {
                Ok(found) => return Ok(found),
                Err(Failure::NoSuchName) => {}
                // The server may fail for one domain and know the next one.
                Err(other) => failure = other,
            }
        }
        Err(failure)
    }

    /// The fully qualified names to try for `host`, in order, by the search list and `ndots`.
    fn full_names(&self, host: &str) -> Vec<String> {
        if host.ends_with('.') {
            return vec![host.to_owned()];
        }
        let mut names: Vec<String> = self
            .search
            .iter()
            .map(|domain| format!("{host}.{}", domain.trim_matches('.')))
            .collect();
        let dots = host.matches('.').count();
        let is_full = dots >= self.conf.ndots;
        if dots > 0 || !self.conf.no_tld_query {
            names.insert(if is_full { 0 } else { names.len() }, host.to_owned());
        }
        names
    }

    /// Fails if a name server says that a full name does not exist. The caller must then not ask
    /// for its address.
    ///
    /// Pods look each other up before DNS knows them. If a name has no address, CoreDNS caches that
    /// answer for 30 s, so a new pod would stay hidden after its start. But the cache entry covers
    /// only one name and type. So this first asks for a random unassigned type. The answer is
    /// always fresh, and does not hide the address from other clients.
    async fn may_exist(&self, host: &str, name: &Name<'_>) -> Result<(), Failure> {
        // A short name stands for several full names, and some of them never exist.
        if !host.ends_with('.') {
            return Ok(());
        }
        let nth = random::below(UNASSIGNED_TYPES.len());
        let kind = UNASSIGNED_TYPES.start + nth as u16;
        match timeout(EXISTS_TIMEOUT, dns::check_exists(&self.conf.servers, name, kind)).await {
            Ok(Err(Failure::NoSuchName)) => Err(Failure::NoSuchName),
            // The name exists, or this server does not answer such questions.
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests;
