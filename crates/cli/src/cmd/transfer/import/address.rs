//! Parses the `redis://` URL of a server, and makes connectors for it. Keeps the URL's password out
//! of messages and out of the process list.

use std::{
    convert::Infallible, env, fmt, os::unix::process::CommandExt, path::Path, process, str::FromStr,
};

use crate::{
    cmd::{Failure, output::complain, variables::IMPORT_PASSWORD},
    credentials::to_foreign,
    net::{Connector, DialTls, HostPort},
};

/// The environment variable that may hold the source's URL.
pub(crate) const VARIABLE: &str = "LARDER_IMPORT_SOURCE";

const DEFAULT_PORT: u16 = 6379;

/// The advice in the error for a malformed URL.
const FORMAT: &str = "write redis://USER:PASSWORD@HOST:6379/0, of which only the host is needed";

const RDB_FILE: &str =
    "an RDB file is no address: start redis-server with it, and import from there";

/// The address as it was typed. Not parsed yet, because an error of the command line would print it
/// with its password.
#[derive(Clone)]
pub struct SourceAddress(String);

impl FromStr for SourceAddress {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        Ok(Self(text.to_owned()))
    }
}

impl fmt::Debug for SourceAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SourceAddress")
    }
}

/// A parsed address.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Address {
    pub(crate) server: HostPort,
    pub(crate) tls: bool,
    /// Only with a password.
    pub(crate) user: Option<String>,
    pub(crate) password: Option<String>,
    pub(crate) database: u32,
}

impl Address {
    /// A connector for the server. With TLS, a CA in the file `authorities` must have signed the
    /// server's certificate. Without that file, the host's CAs count.
    pub(crate) fn connector(&self, authorities: Option<&Path>) -> Result<Connector, Failure> {
        self.connector_to(&self.server.host, authorities)
    }

    /// A connector for this server, or for another node of its Redis Cluster.
    pub(crate) fn connector_of_node(&self, server: HostPort) -> Result<Connector, Failure> {
        let certified = self.certified_name(&server.host).to_owned();
        Self { server, ..self.clone() }.connector_to(&certified, None)
    }

    /// The name to expect in the certificate of the Redis Cluster node at `host`. Nodes that
    /// announce only IP addresses share a certificate with the name of the cluster.
    pub(super) fn certified_name<'a>(&'a self, host: &'a str) -> &'a str {
        let is_ip = |host: &str| host.parse::<std::net::IpAddr>().is_ok();
        if is_ip(host) && !is_ip(&self.server.host) { &self.server.host } else { host }
    }

    /// A connector for the server, whose certificate must have the name `certified`.
    pub(super) fn connector_to(
        &self,
        certified: &str,
        authorities: Option<&Path>,
    ) -> Result<Connector, Failure> {
        let tls = self.tls.then(|| to_foreign(authorities, certified));
        let tls = tls.transpose()?.map(|tls| DialTls::new(move || Ok(tls.clone())));
        Ok(Connector::system(&self.server.to_string()).with_tls(tls))
    }
}

impl fmt::Debug for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.server, self.database)
    }
}

impl SourceAddress {
    /// Parses the source of an import. If the URL has no password, `LARDER_IMPORT_PASSWORD` gives
    /// it.
    pub(super) fn parse(&self) -> Result<Address, Failure> {
        let password = env::var(IMPORT_PASSWORD).ok().filter(|password| !password.is_empty());
        parse(&self.0, password)
            .map_err(|why| Failure::Usage(format!("the address of the source is wrong: {why}")))
    }

    /// Parses a URL without looking at `LARDER_IMPORT_PASSWORD`.
    pub(crate) fn parse_alone(&self) -> Result<Address, Failure> {
        parse(&self.0, None).map_err(|why| Failure::Usage(format!("the URL is wrong: {why}")))
    }

    /// Removes a URL with a password from the arguments, which anyone on the host can list. To do
    /// so, executes this program again with the URL in the environment variable `variable`.
    pub(crate) fn hide(&self, variable: &str) {
        let mut arguments = env::args_os();
        let name = arguments.next();
        let (typed, others): (Vec<_>, Vec<_>) =
            arguments.partition(|argument| argument.as_encoded_bytes() == self.0.as_bytes());
        if let (true, false, Some(name), Ok(program)) =
            (has_password(&self.0), typed.is_empty(), name, env::current_exe())
        {
            let mut again = process::Command::new(program);
            let error = again.arg0(name).args(others).env(variable, &self.0).exec();
            complain(&format!(
                "the process list shows the password, because larder cannot re-execute itself: \
                 {error}; change the password afterwards"
            ));
        }
    }
}

fn parse(text: &str, default_password: Option<String>) -> Result<Address, String> {
    let (scheme, rest) = text
        .trim()
        .split_once("://")
        .ok_or_else(|| if text.ends_with(".rdb") { RDB_FILE } else { FORMAT })?;
    let tls = match scheme {
        "redis" | "valkey" => false,
        "rediss" | "valkeys" => true,
        _ => return Err(format!("{scheme}:// is unknown; {FORMAT}, or rediss:// for TLS")),
    };
    // A password may contain any character, even if it should be encoded.
    let (user_info, rest) = rest.rsplit_once('@').map_or((None, rest), |(u, r)| (Some(u), r));
    let (server, database) = rest.split_once('/').unwrap_or((rest, ""));
    let database = match database.trim_end_matches('/') {
        "" => 0,
        number => number.parse().map_err(|_| {
            format!("the database {number:?} is no number; end the address with /0, for example")
        })?,
    };
    let has_port = server.rsplit_once(']').map_or(server, |(_, port)| port).contains(':');
    let server = if has_port { server.to_owned() } else { format!("{server}:{DEFAULT_PORT}") };
    let server = server.parse().map_err(|why| format!("{why}; {FORMAT}"))?;
    let (user, password) = match user_info.map(|info| info.split_once(':').unwrap_or((info, ""))) {
        None => (None, default_password),
        Some((user, "")) if default_password.is_some() => {
            (Some(percent_decoded(user)), default_password)
        }
        // A single word before the `@` is the password, as in redis-cli.
        Some((password, "")) => (None, Some(percent_decoded(password))),
        Some((user, password)) => (Some(percent_decoded(user)), Some(percent_decoded(password))),
    };
    let given = |text: &String| !text.is_empty();
    Ok(Address {
        server,
        tls,
        user: user.filter(given),
        password: password.filter(given),
        database,
    })
}

/// Replaces `%40` and the like. Anything else stays as it is.
pub fn percent_decoded(text: &str) -> String {
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        match part.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
            Some(byte) => {
                bytes.push(byte);
                bytes.extend_from_slice(&part.as_bytes()[2..]);
            }
            None => {
                bytes.push(b'%');
                bytes.extend_from_slice(part.as_bytes());
            }
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

fn has_password(text: &str) -> bool {
    without_password(text) != text
}

/// The text without what stands between `://` and the last `@` of each line.
pub fn without_password(text: &str) -> String {
    let hidden = |line: &str| {
        let shown = line.split_once("://").and_then(|(scheme, rest)| {
            rest.rsplit_once('@').map(|(_, server)| format!("{scheme}://***@{server}"))
        });
        shown.unwrap_or_else(|| line.to_owned())
    };
    text.split('\n').map(hidden).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_parsed_as_redis_cli_does() {
        let address =
            |user: Option<&str>, password: Option<&str>, server: &str, database| Address {
                server: server.parse().unwrap(),
                tls: false,
                user: user.map(Into::into),
                password: password.map(Into::into),
                database,
            };
        for (text, expected) in [
            ("redis://cache", address(None, None, "cache:6379", 0)),
            ("valkey://cache:7000/", address(None, None, "cache:7000", 0)),
            ("redis://:p%40ss@cache/3", address(None, Some("p@ss"), "cache:6379", 3)),
            ("redis://secret@cache", address(None, Some("secret"), "cache:6379", 0)),
            (
                "redis://ada:a/b@c:d%@[::1]:7/1",
                address(Some("ada"), Some("a/b@c:d%"), "[::1]:7", 1),
            ),
            ("redis://[::1]", address(None, None, "[::1]:6379", 0)),
        ] {
            assert_eq!(parse(text, None).unwrap(), expected, "{text}");
        }
        let secret = || Some("secret".to_owned());
        assert_eq!(
            parse("redis://ada@cache", secret()).unwrap(),
            address(Some("ada"), Some("secret"), "cache:6379", 0)
        );
        assert_eq!(parse("redis://x:own@cache", secret()).unwrap().password.unwrap(), "own");
        assert!(parse("rediss://cache", None).unwrap().tls);
        assert_eq!(parse("/var/lib/redis/dump.rdb", None).unwrap_err(), RDB_FILE);
    }

    #[test]
    fn no_message_shows_the_password() {
        for text in [
            ":s3cret@cache:6379",
            "http://:s3cret@cache",
            "redis://:s3cret@",
            "redis://:s3cret@cache:port",
            "redis://:s3cret@cache/first",
        ] {
            let address = SourceAddress(text.to_owned());
            let message = address.parse().unwrap_err().to_string();
            assert!(!message.contains("s3cret"), "{message}");
            assert!(!format!("{address:?}").contains("s3cret"));
        }
        let usage = "error: unexpected argument 'redis://a:b@c@host/1' found\n\nUsage: larder";
        let shown = "error: unexpected argument 'redis://***@host/1' found\n\nUsage: larder";
        assert_eq!(without_password(usage), shown);
    }
}
