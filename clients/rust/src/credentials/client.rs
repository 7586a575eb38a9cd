//! A client's credentials (`ClientKeys`), and the TLS settings and the token that follow from them.

use std::{
    fmt,
    path::{Path, PathBuf},
};

use tokio_rustls::rustls::pki_types::ServerName;

use super::{
    files::{self, ADMIN_TOKEN, CERTIFICATE, Dir, TOKEN},
    tls, unverified,
};
use crate::{
    ClientError,
    net::{ClientTls, DialTls},
};

type Result<T, E = ClientError> = std::result::Result<T, E>;

/// A client's credentials: a directory of certificates and tokens, or only a token.
#[derive(Clone, PartialEq, Eq)]
pub struct ClientKeys(Source);

#[derive(Clone, PartialEq, Eq)]
enum Source {
    /// A directory with `ca.crt`, and `token` or `admin-token`. Without a token, the client
    /// authenticates with `tls.crt`. The directory is read again for each connection, so the files
    /// may be replaced at any time. `name` must be in each node's certificate.
    Dir { dir: PathBuf, name: ServerName<'static> },
    /// Only a token, for connections within this machine.
    Token(String),
}

impl ClientKeys {
    /// A name in every certificate that `larder init-keys` makes.
    pub const DEFAULT_NAME: &'static str = "larder";

    /// The credentials in `dir`, for nodes whose certificate is for `name`.
    ///
    /// # Errors
    /// `Invalid` if `name` is no DNS name, or a file is unreadable.
    pub fn open(dir: &Path, name: &str) -> Result<Self> {
        let name = ServerName::try_from(name.to_owned())
            .map_err(|_| ClientError::Invalid(format!("{name:?} is not a DNS name; give one")))?;
        let keys = Self(Source::Dir { dir: dir.to_owned(), name });
        keys.tls()?;
        keys.token()?;
        Ok(keys)
    }

    /// Only a token: the first one in the text, which may be the content of the file `token`.
    /// Without `ca.crt` the client cannot verify a node, so it sends the token only to loopback
    /// addresses, such as that of `kubectl port-forward`.
    ///
    /// # Errors
    /// `Invalid` if the token is too short, or HTTP does not allow it.
    pub fn token_only(token: &str) -> Result<Self> {
        let first = files::tokens_in(token).next();
        if first.is_none() && !token.trim().is_empty() {
            return Err(ClientError::Invalid(
                "the token is only a comment; give one that does not begin with #, ; or //".into(),
            ));
        }
        let token = first.unwrap_or_default().to_owned();
        files::check_token(&token).map_err(|why| ClientError::Invalid(why.into()))?;
        Ok(Self(Source::Token(token)))
    }

    /// Whether this is a token alone, which must not leave this machine.
    pub fn stay_here(&self) -> bool {
        matches!(self.0, Source::Token(_))
    }

    /// TLS for a new connection; `None` for a token alone.
    ///
    /// # Errors
    /// `Invalid` if a certificate cannot be used.
    pub fn tls(&self) -> Result<Option<ClientTls>> {
        let Source::Dir { dir, name } = &self.0 else { return Ok(None) };
        let authorities = Dir(dir).authorities()?;
        let shows_certificate = self.token()?.is_none() && dir.join(CERTIFICATE).exists();
        let identity = shows_certificate.then(|| Dir(dir).identity()).transpose()?;
        tls::to_nodes(&authorities, identity, name.clone())
            .map(Some)
            .map_err(|error| ClientError::Invalid(format!("{}: {error}", dir.display())))
    }

    /// TLS for a new connection to a node. With a token alone, the client takes any certificate,
    /// and connects without TLS if the node does not speak it.
    ///
    /// # Errors
    /// As [`ClientKeys::tls`].
    pub fn to_node(&self) -> Result<DialTls> {
        let (tls, or_plaintext) = match self.tls()? {
            Some(tls) => (tls, false),
            None => (unverified::to_this_machine()?, true),
        };
        Ok(DialTls::new(move || Ok(tls.clone())).or_plaintext(or_plaintext))
    }

    /// The token to authenticate with: the first of `admin-token`, or else the first of `token`.
    ///
    /// # Errors
    /// `Invalid` if a token cannot be read.
    pub fn token(&self) -> Result<Option<String>> {
        let dir = match &self.0 {
            Source::Dir { dir, .. } => dir,
            Source::Token(token) => return Ok(Some(token.clone())),
        };
        let files = Dir(dir);
        let admin = files.tokens(ADMIN_TOKEN)?.into_iter().next();
        Ok(match admin {
            Some(token) => Some(token),
            None => files.tokens(TOKEN)?.into_iter().next(),
        })
    }
}

impl fmt::Debug for ClientKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let dir = match &self.0 {
            Source::Dir { dir, .. } => Some(dir),
            Source::Token(_) => None,
        };
        f.debug_struct("ClientKeys").field("dir", &dir).finish_non_exhaustive()
    }
}
