//! Client addresses of nodes: `host:port` or a URL, and lists of them.

use std::{fmt, net::IpAddr, str::FromStr};

use super::ClientError;

/// The most endpoints in one list: far more than any cluster has, and a limit on bad input.
const MAX_ENDPOINTS: usize = 64;

/// The address of a node's client port. Endpoints are compared as text, so two host names of one
/// node are two endpoints.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Endpoint {
    /// `host:port`. An IPv6 host is in brackets.
    authority: String,
}

impl Endpoint {
    /// Parses a comma-separated list, for example `127.0.0.1:7400,http://cache-1:7400`. Ignores
    /// spaces around the parts, one trailing comma, and duplicates.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] if the list is empty, has more than 64 endpoints, or has an invalid
    /// one.
    pub fn list(text: &str) -> Result<Vec<Self>, ClientError> {
        let text = text.trim();
        let mut endpoints = Vec::new();
        for part in text.strip_suffix(',').unwrap_or(text).split(',') {
            let endpoint: Self = part.parse()?;
            if !endpoints.contains(&endpoint) {
                endpoints.push(endpoint);
            }
        }
        if endpoints.len() > MAX_ENDPOINTS {
            return Err(ClientError::Invalid(format!(
                "{} endpoints given; the limit is {MAX_ENDPOINTS}",
                endpoints.len()
            )));
        }
        Ok(endpoints)
    }

    /// The URL for the transport.
    pub(super) fn url(&self) -> String {
        format!("http://{}", self.authority)
    }

    /// Whether the node is on this machine.
    pub fn is_local(&self) -> bool {
        let host = self.authority.rsplit_once(':').map_or("", |(host, _)| host);
        let address = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
        host == "localhost" || address.is_ok_and(|address| address.to_canonical().is_loopback())
    }

    /// Whether the host is the wildcard address, which a client cannot connect to.
    pub(super) fn is_unspecified(&self) -> bool {
        let host = self.authority.rsplit_once(':').map_or("", |(host, _)| host);
        matches!(host, "0.0.0.0" | "[::]")
    }
}

impl FromStr for Endpoint {
    type Err = ClientError;

    /// Parses `host:port` or `http://host:port`, with or without a trailing slash. The client's
    /// keys decide whether it uses TLS.
    fn from_str(text: &str) -> Result<Self, ClientError> {
        let given = text.trim();
        let wrong = |why: &str| {
            ClientError::Invalid(format!(
                "{given:?} is not an endpoint: {why}; use host:port, for example 127.0.0.1:7400"
            ))
        };
        let rest = match given.split_once("://") {
            None => given,
            Some(("http", rest)) => rest,
            Some(("https", _)) => return Err(wrong("with credentials, host:port uses TLS")),
            Some(("redis" | "rediss", _)) => {
                return Err(wrong("only larder bench URL and larder import URL take a Redis URL"));
            }
            Some(_) => return Err(wrong("only http:// URLs are supported")),
        };
        let authority = rest.strip_suffix('/').unwrap_or(rest);
        if authority.is_empty() {
            return Err(wrong("it is empty"));
        }
        if authority.contains(['/', '?', '#', '@']) || authority.contains(char::is_whitespace) {
            return Err(wrong("only a host and a port are allowed"));
        }
        let Some((host, port)) = authority.rsplit_once(':') else {
            return Err(wrong("the port is missing"));
        };
        if host.is_empty() {
            return Err(wrong("the host is missing"));
        }
        if host.contains(':') && !(host.starts_with('[') && host.ends_with(']')) {
            return Err(wrong("an IPv6 address needs brackets, as in [::1]:7400"));
        }
        match port.parse::<u16>() {
            Ok(1..) => {}
            Ok(0) | Err(_) => return Err(wrong("the port is not a number from 1 to 65535")),
        }
        let endpoint = Self { authority: authority.to_owned() };
        match endpoint.url().parse::<tonic::transport::Uri>() {
            Ok(_) => Ok(endpoint),
            Err(error) => Err(wrong(&error.to_string())),
        }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.authority)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn knows_this_machine() {
        for (endpoint, local) in [
            ("localhost:1", true),
            ("127.0.0.1:1", true),
            ("[::1]:1", true),
            ("[::ffff:127.0.0.1]:1", true),
            ("larder:1", false),
            ("10.0.0.1:1", false),
            ("localhost.example.com:1", false),
        ] {
            assert_eq!(endpoint.parse::<Endpoint>().unwrap().is_local(), local, "{endpoint}");
        }
    }

    #[test]
    fn parses_hosts_with_ports_and_urls() {
        let list = Endpoint::list(
            " 127.0.0.1:7400, http://cache-0.cache:7400/ ,[::1]:7410,127.0.0.1:7400,",
        )
        .unwrap();
        let texts: Vec<_> = list.iter().map(ToString::to_string).collect();
        assert_eq!(texts, ["127.0.0.1:7400", "cache-0.cache:7400", "[::1]:7410"]);
        assert_eq!(list[2].url(), "http://[::1]:7410");
    }

    #[test]
    fn an_invalid_endpoint_error_shows_the_right_form() {
        for (text, part) in [
            ("", "it is empty"),
            ("a:1,,b:2", "it is empty"),
            ("localhost", "the port is missing"),
            (":7400", "the host is missing"),
            ("::1:7400", "brackets"),
            ("h:0", "1 to 65535"),
            ("h:65536", "1 to 65535"),
            ("h:x", "1 to 65535"),
            ("https://h:1", "TLS"),
            ("ftp://h:1", "only http://"),
            ("http://h:1/x", "only a host and a port"),
            ("u@h:1", "only a host and a port"),
            ("h h:1", "only a host and a port"),
        ] {
            let error = Endpoint::list(text).unwrap_err();
            assert!(matches!(error, ClientError::Invalid(_)));
            let sentence = error.to_string();
            assert!(
                sentence.contains(part) && sentence.contains("host:port"),
                "{text:?}: {sentence}"
            );
        }
    }
}
