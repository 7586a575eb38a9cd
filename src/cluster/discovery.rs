//! The addresses of the nodes, from a list or a template.
//!
//! Addresses keep their host names, which are resolved on every dial because the IP behind a name
//! changes.

use std::collections::BTreeMap;

use super::member_name::{PeerConfigError, default_seeds, parse_member_name};
use crate::{net::HostPort, raft::Directory};

/// The limit for a static list of peers. Larger clusters can use a template, which has no limit.
const MAX_PEERS: usize = 256;
/// How many characters of an invalid text an error repeats.
const SHOWN: usize = 300;
/// The placeholder for a name in a template.
const PLACEHOLDER: &str = "{name}";

fn shown(text: &str) -> String {
    text.chars().take(SHOWN).collect()
}

/// The address of every peer, this node included. For machines with unrelated host names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerMap {
    peers: BTreeMap<String, HostPort>,
}

impl PeerMap {
    /// Parses `name=host:port,name=host:port,...` for the node called `own`. Spaces around items
    /// are ignored.
    ///
    /// # Errors
    /// If an item is malformed, a name or an address appears twice, the list has more than 256
    /// peers, or `own` is missing.
    pub fn parse(own: &str, list: &str) -> Result<Self, PeerConfigError> {
        let own = parse_member_name(own)?;
        let mut peers = BTreeMap::new();
        for item in list.split(',').map(str::trim) {
            let Some((name, address)) = item.split_once('=') else {
                return Err(PeerConfigError::NoPair(shown(item)));
            };
            let (name, address) = (parse_member_name(name.trim())?, address.trim());
            let address: HostPort = address.parse().map_err(|why| PeerConfigError::Address {
                name: name.clone(),
                address: shown(address),
                why,
            })?;
            if let Some((other, _)) =
                peers.iter().find(|(other, at)| **at == address && **other != name)
            {
                return Err(PeerConfigError::SharedAddress {
                    name,
                    other: String::clone(other),
                    address: address.to_string(),
                });
            }
            if peers.insert(name.clone(), address).is_some() {
                return Err(PeerConfigError::Duplicate(name));
            }
        }
        if peers.len() > MAX_PEERS {
            return Err(PeerConfigError::TooMany { count: peers.len(), most: MAX_PEERS });
        }
        let map = Self { peers };
        match map.peers.contains_key(&own) {
            true => Ok(map),
            false => Err(PeerConfigError::OwnMissing { own, listed: map.listed() }),
        }
    }

    /// The seeds if none are configured: see [`default_seeds`].
    pub fn default_seeds(&self) -> Vec<String> {
        default_seeds(self.peers.keys().map(String::as_str))
    }

    /// Checks that every seed is a peer.
    ///
    /// # Errors
    /// If a seed is not in the list.
    pub fn check_seeds(&self, seeds: &[String]) -> Result<(), PeerConfigError> {
        match seeds.iter().find(|seed| !self.peers.contains_key(*seed)) {
            None => Ok(()),
            Some(seed) => {
                Err(PeerConfigError::SeedUnknown { seed: seed.clone(), listed: self.listed() })
            }
        }
    }

    fn listed(&self) -> String {
        self.peers.keys().map(String::as_str).collect::<Vec<_>>().join(", ")
    }
}

/// The `host:port` of any peer, with `{name}` for its name. For pods, whose host names follow a
/// pattern. A name that ends in a dot is its own host, so a read replica can be anywhere.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerTemplate(String);

impl PeerTemplate {
    /// Parses a template, such as `larder-{name}.larder-headless:7401`.
    ///
    /// # Errors
    /// If the host lacks `{name}`, or the template is not a `host:port` once a name is filled in.
    pub fn parse(text: &str) -> Result<Self, PeerConfigError> {
        let (host, port) = text.rsplit_once(':').unwrap_or((text, ""));
        if !host.contains(PLACEHOLDER) || port.contains(PLACEHOLDER) {
            return Err(PeerConfigError::NoPlaceholder(shown(text)));
        }
        let template = Self(text.into());
        template
            .fill("0")
            .map_err(|why| PeerConfigError::Template { template: shown(text), why })?;
        Ok(template)
    }

    fn fill(&self, name: &str) -> Result<HostPort, &'static str> {
        match self.0.rsplit_once(':').filter(|_| name.ends_with('.')) {
            Some((_, port)) => format!("{name}:{port}").parse(),
            None => self.0.replace(PLACEHOLDER, name).parse(),
        }
    }
}

/// How a node finds its peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Discovery {
    /// A static list.
    Static(PeerMap),
    /// A template.
    Template(PeerTemplate),
}

impl Discovery {
    /// Returns a node's address, or `None` if the node is not in the list or its name is invalid.
    pub fn place(&self, name: &str) -> Option<HostPort> {
        match self {
            Self::Static(map) => map.peers.get(name).cloned(),
            Self::Template(template) => template.fill(&parse_member_name(name).ok()?).ok(),
        }
    }

    /// All names of a list. Empty for a template, which does not know them.
    pub fn listed(&self) -> Vec<String> {
        match self {
            Self::Static(map) => map.peers.keys().cloned().collect(),
            Self::Template(_) => Vec::new(),
        }
    }
}

impl Directory for Discovery {
    fn address(&self, name: &str) -> Option<String> {
        self.place(name).map(|place| place.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_takes_host_names_and_ip_addresses() {
        let list = "0=larder-0.larder:7401, 1=[::1]:7411,2=10.0.0.3:7401,3=d.:1";
        let map = PeerMap::parse("1", list).unwrap();
        assert_eq!(map.default_seeds(), ["0", "1", "2"]);
        let found = Discovery::Static(map);
        assert_eq!(found.place("1"), Some(HostPort { host: "::1".into(), port: 7411 }));
        for (name, address) in [("0", "larder-0.larder:7401"), ("1", "[::1]:7411"), ("3", "d.:1")] {
            assert_eq!(found.address(name).as_deref(), Some(address));
        }
        assert_eq!(found.address("4"), None);
        assert_eq!(found.listed(), ["0", "1", "2", "3"]);
    }

    #[test]
    fn a_list_has_any_number_of_nodes() {
        for count in [1, 2, 4, 256] {
            let list: Vec<_> = (0..count).map(|name| format!("{name}=h{name}:1")).collect();
            assert!(PeerMap::parse("0", &list.join(",")).is_ok());
        }
    }

    #[test]
    fn seeds_are_peers() {
        let map = PeerMap::parse("0", "0=a:1,1=b:1").unwrap();
        assert_eq!(map.default_seeds(), ["0"]);
        map.check_seeds(&["1".into()]).unwrap();
        let error = map.check_seeds(&["2".into()]).unwrap_err().to_string();
        assert_eq!(error, "seed 2 is not in the list of peers (it has 0, 1); seeds must be peers");
    }

    #[test]
    fn errors_name_the_mistake_in_a_list() {
        let too_many: Vec<_> = (0..257).map(|name| format!("{name}=h{name}:1")).collect();
        let rows = [
            ("0", "0=a:1,0=b:1,2=c:1", "node 0 is in the list of peers twice"),
            ("0", "0=a:1,1=a:1,2=c:1", "nodes 1 and 0 have the same address a:1"),
            ("0", "0=a,1=b:1,2=c:1", "\"a\" of node 0 is not host:port: the port is missing"),
            ("0", "0=a:,1=b:1,2=c:1", "the port is missing"),
            ("0", "0=a:0,1=b:1,2=c:1", "the port is not a number from 1 to 65535"),
            ("0", "0=a:65536,1=b:1,2=c:1", "the port is not a number from 1 to 65535"),
            ("0", "0=a:+1,1=b:1,2=c:1", "the port is not a number"),
            ("0", "0=:7401,1=b:1,2=c:1", "the host is neither"),
            ("0", "0=http://a:1,1=b:1,2=c:1", "write an IPv6 address in brackets"),
            ("0", "0=::1:7401,1=b:1,2=c:1", "write an IPv6 address in brackets"),
            ("0", "0=[::1]7401,1=b:1,2=c:1", "the port is missing"),
            ("0", "0=[::1:7401,1=b:1,2=c:1", "the bracket of the IPv6 address is not closed"),
            ("0", "0=[a]:7401,1=b:1,2=c:1", "there is no IPv6 address in the brackets"),
            ("0", &format!("0={}:1", "a".repeat(254)), "the host is longer than any DNS name"),
            ("0", "", "\"\" in the list of peers is not name=host:port"),
            ("0", "0=a:1,", "\"\" in the list of peers is not name=host:port"),
            ("0", "a:1", "\"a:1\" in the list of peers is not name=host:port"),
            ("0", "=a:1", "\"\" is not a member name"),
            ("0", "00=a:1", "without leading zeros"),
            ("X", "0=a:1", "\"X\" is not a member name"),
            ("3", "0=a:1,1=b:1,2=c:1", "node 3 is not in the list of peers (it has 0, 1, 2)"),
            ("0", &too_many.join(","), "has 257 nodes; name at most 256"),
        ];
        for (own, list, want) in rows {
            let error = PeerMap::parse(own, list).unwrap_err().to_string();
            assert!(error.contains(want), "{list:?} gave {error:?}, wanted {want:?}");
        }
    }

    #[test]
    fn a_template_is_filled_with_any_name() {
        let pods = PeerTemplate::parse("larder-{name}.larder-headless.ns.svc.cluster.local.:7401")
            .unwrap();
        let pods = Discovery::Template(pods);
        assert_eq!(
            pods.address("17").as_deref(),
            Some("larder-17.larder-headless.ns.svc.cluster.local.:7401")
        );
        assert_eq!(pods.address("far.example.").as_deref(), Some("far.example.:7401"));
        for none in ["", "01", "A", "a:1", "{name}", &"a".repeat(250)] {
            assert_eq!(pods.address(none), None, "{none}");
        }
        let machines = Discovery::Template(PeerTemplate::parse("{name}:7401").unwrap());
        assert_eq!(machines.address("node-a.example").as_deref(), Some("node-a.example:7401"));
    }

    #[test]
    fn errors_name_the_mistake_in_a_template() {
        for (text, want) in [
            ("", "\"\" has no {name} in its host"),
            ("larder-0:7401", "\"larder-0:7401\" has no {name} in its host"),
            ("larder:740{name}", "has no {name} in its host"),
            ("larder-{name}:74{name}", "has no {name} in its host"),
            ("larder-{name}", "is not host:port: the port is missing"),
            ("larder-{name}:", "the port is missing"),
            ("larder-{name}:http", "the port is not a number"),
            ("larder-{name}.{zone}:1", "the host is neither"),
            ("http://larder-{name}:1", "in brackets"),
        ] {
            let error = PeerTemplate::parse(text).unwrap_err().to_string();
            assert!(
                error.contains(want) && error.contains("larder-{name}.larder-headless:7401"),
                "{text:?}: {error}"
            );
        }
    }
}
