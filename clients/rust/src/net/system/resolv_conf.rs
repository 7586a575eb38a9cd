//! The settings in `/etc/resolv.conf`, read as the C library does (glibc's `resolv/res_init.c`).
//!
//! Lines and options that are unknown or malformed are skipped, because other programs on the
//! machine work with them too. Numbers are read up to the first character that is no digit. Beyond
//! that, this parser accepts Windows line ends, a byte order mark, and spaces before a keyword.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6},
    time::Duration,
};

use crate::net::dns::Servers;

/// The C library ignores further name servers.
const MAX_SERVERS: usize = 3;
/// Higher values in the file count as these.
const MAX_NDOTS: usize = 15;
const MAX_TIMEOUT_SECONDS: usize = 30;
const MAX_ATTEMPTS: usize = 5;

/// What the file says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ResolvConf {
    /// The name servers, and how to ask them.
    pub(super) servers: Servers,
    /// Start with another server each time.
    pub(super) rotate: bool,
    /// Domains to append to short names. `None` if the file names none.
    pub(super) search: Option<Vec<String>>,
    /// Names with at least this many dots are first tried as full names.
    pub(super) ndots: usize,
    /// Never try a name without dots as a full name.
    pub(super) no_tld_query: bool,
}

impl ResolvConf {
    /// Parses the content of the file. `port` is that of the name servers. Without a name server in
    /// the file, this machine is asked.
    pub(super) fn parse(text: &[u8], port: u16) -> Self {
        let text = String::from_utf8_lossy(text);
        let mut found = Self {
            servers: Servers {
                addresses: Vec::new(),
                timeout: Duration::from_secs(5),
                attempts: 2,
                over_tcp: false,
                only_ipv4: false,
            },
            rotate: false,
            search: None,
            ndots: 1,
            no_tld_query: false,
        };
        for line in text.trim_start_matches('\u{feff}').lines() {
            let mut words = line.split([';', '#']).next().unwrap_or_default().split_whitespace();
            match words.next() {
                Some("nameserver") => {
                    let server = words.next().and_then(|word| address(word, port));
                    found.servers.addresses.extend(server);
                }
                // The last one of both counts.
                Some("domain") => found.search_in(words.take(1)),
                Some("search") => found.search_in(words),
                Some("options") => words.for_each(|option| found.set(option)),
                _ => {}
            }
        }
        found.servers.addresses.truncate(MAX_SERVERS);
        if found.servers.addresses.is_empty() {
            found.servers.addresses.push((Ipv4Addr::LOCALHOST, port).into());
        }
        found
    }

    fn search_in<'a>(&mut self, domains: impl Iterator<Item = &'a str>) {
        let domains: Vec<String> = domains.map(str::to_owned).collect();
        if !domains.is_empty() {
            self.search = Some(domains);
        }
    }

    fn set(&mut self, option: &str) {
        let (name, value) = option.split_once(':').unwrap_or((option, ""));
        match name {
            "ndots" => self.ndots = number(value).min(MAX_NDOTS),
            "timeout" => {
                let seconds = number(value).clamp(1, MAX_TIMEOUT_SECONDS);
                self.servers.timeout = Duration::from_secs(seconds as u64);
            }
            "attempts" => self.servers.attempts = number(value).clamp(1, MAX_ATTEMPTS),
            "rotate" => self.rotate = true,
            "use-vc" => self.servers.over_tcp = true,
            "no-aaaa" => self.servers.only_ipv4 = true,
            "no-tld-query" | "no_tld_query" => self.no_tld_query = true,
            _ => {}
        }
    }
}

/// The digits at the beginning, as C's `atoi`: 0 if there are none.
fn number(text: &str) -> usize {
    let end = text.find(|character: char| !character.is_ascii_digit()).unwrap_or(text.len());
    match &text[..end] {
        "" => 0,
        digits => digits.parse().unwrap_or(usize::MAX),
    }
}

/// The address of a name server. That of a link-local one needs the interface: `fe80::1%eth0`.
fn address(text: &str, port: u16) -> Option<SocketAddr> {
    let (ip, scope) = text.split_once('%').unwrap_or((text, ""));
    Some(match ip.parse().ok()? {
        IpAddr::V4(_) if !scope.is_empty() => return None,
        IpAddr::V4(ip) => (ip, port).into(),
        IpAddr::V6(ip) => SocketAddrV6::new(ip, port, 0, interface(scope)).into(),
    })
}

/// The number of a network interface, which may stand for its name; 0 if it is unknown.
fn interface(name: &str) -> u32 {
    if let Ok(number) = name.parse() {
        return number;
    }
    // Names of interfaces have no slash.
    let file = (!name.contains('/')).then(|| format!("/sys/class/net/{name}/ifindex"));
    let number = file.and_then(|file| fs::read_to_string(file).ok());
    number.and_then(|number| number.trim().parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> ResolvConf {
        ResolvConf::parse(text.as_bytes(), 53)
    }

    fn servers(text: &str) -> Vec<String> {
        parse(text).servers.addresses.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn what_is_unknown_or_malformed_is_skipped() {
        let expected = parse("search a b\nnameserver 10.0.0.1\noptions ndots:5\n");
        assert_eq!(expected.search, Some(vec!["a".to_owned(), "b".to_owned()]));
        for text in [
            "options strict-error retrans:1 ndots:5\nsearch a b\nport 53\nnameserver 10.0.0.1\n",
            "nameserver nonsense\nnameserver\nnameserver 10.0.0.1 53\nsearch a b\noptions ndots:5",
            "\u{feff}search a b\r\nnameserver 10.0.0.1\r\noptions ndots:5\r\n",
            "# a comment\n; another\n\tsearch a b # c\n nameserver 10.0.0.1;\noptions ndots:5x",
            "domain c\nsearch a b\nsearch\nnameserver 10.0.0.1\nfamily inet4\noptions ndots:5 : ::",
        ] {
            assert_eq!(parse(text), expected, "{text:?}");
        }
        let strange = b"search \xff\xfe\nnameserver 10.0.0.1\n";
        assert_eq!(ResolvConf::parse(strange, 53).servers, parse("nameserver 10.0.0.1").servers);
    }

    #[test]
    fn options_have_the_limits_of_the_c_library() {
        let of = |options: &str| {
            let ResolvConf { servers, ndots, .. } = parse(&format!("options {options}"));
            (servers.timeout.as_secs(), servers.attempts, ndots)
        };
        assert_eq!(of(""), (5, 2, 1));
        assert_eq!(of("timeout:1s attempts:3 ndots:0"), (1, 3, 0));
        assert_eq!(of("timeout:0 attempts:0 ndots:-1"), (1, 1, 0));
        assert_eq!(of("timeout:99999999999999999999999 attempts:9 ndots:99"), (30, 5, 15));
        let all = parse("options rotate use-vc no-aaaa no-tld-query");
        assert!(all.rotate && all.servers.over_tcp && all.servers.only_ipv4 && all.no_tld_query);
    }

    #[test]
    fn link_local_servers_keep_their_interface() {
        assert_eq!(
            servers("nameserver fe80::1%7\nnameserver fe80::1%no-such-interface\nnameserver ::1"),
            ["[fe80::1%7]:53", "[fe80::1]:53", "[::1]:53"]
        );
        // Every Linux machine has this interface, and its number is 1.
        #[cfg(target_os = "linux")]
        assert_eq!(servers("nameserver fe80::1%lo"), ["[fe80::1%1]:53"]);
        assert_eq!(servers("nameserver fe80::1%../lo"), ["[fe80::1]:53"]);
    }

    #[test]
    fn without_a_server_this_machine_is_asked() {
        assert_eq!(servers(""), ["127.0.0.1:53"]);
        assert_eq!(servers("nameserver 10.0.0.1%lo"), ["127.0.0.1:53"]);
        let many = "nameserver 10.0.0.1\n".repeat(5);
        assert_eq!(servers(&many).len(), 3);
    }
}
