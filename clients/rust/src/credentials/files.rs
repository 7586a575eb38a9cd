//! Reads a credentials directory: CA certificates, a TLS certificate with its private key, and
//! tokens. Clients and nodes both use it.

use std::{
    fmt, fs, io,
    path::{Path, PathBuf},
};

use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};

use super::authorities::authorities;
use crate::{
    ClientError,
    text::{self, Encoding},
};

type Result<T, E = ClientError> = std::result::Result<T, E>;

/// The certificate authorities to trust.
pub const CA: &str = "ca.crt";
/// The certificate of the nodes.
pub const CERTIFICATE: &str = "tls.crt";
/// The private key of the certificate.
pub const KEY: &str = "tls.key";
/// The tokens that give access to all data.
pub const TOKEN: &str = "token";
/// The tokens that also permit administration.
pub const ADMIN_TOKEN: &str = "admin-token";
/// The first token of [`TOKEN`] without a newline, for an environment variable.
pub const PASSWORD: &str = "password";

/// What begins a comment in a file of tokens. No token that Larder generates begins like this.
const COMMENT_MARKS: [&str; 3] = ["#", ";", "//"];

/// Both PEM forms of an encrypted private key contain this word.
const ENCRYPTED: &[u8] = b"ENCRYPTED";

/// A shorter token could be guessed.
const MIN_TOKEN_BYTES: usize = 16;

/// A certificate with its chain, and its key.
#[derive(PartialEq, Eq)]
pub struct Identity {
    /// The certificate first.
    pub chain: Vec<CertificateDer<'static>>,
    /// The key of the first certificate.
    pub key: PrivateKeyDer<'static>,
}

impl Clone for Identity {
    fn clone(&self) -> Self {
        Self { chain: self.chain.clone(), key: self.key.clone_key() }
    }
}

/// Checks that a token is long enough, and is valid in an HTTP header.
pub fn check_token(token: &str) -> Result<(), &'static str> {
    if token.len() < MIN_TOKEN_BYTES {
        return Err("a token is shorter than 16 characters");
    }
    if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err("a token has a character that HTTP does not allow");
    }
    Ok(())
}

/// The tokens in the text of a file, unchecked: its lines without comments and empty lines.
pub fn tokens_in(text: &str) -> impl Iterator<Item = &str> {
    let lines = text.trim_start_matches('\u{feff}').split(['\n', '\r']).map(str::trim);
    lines.filter(|line| !line.is_empty() && !is_comment(line)).map(without_trailing_comment)
}

fn is_comment(text: &str) -> bool {
    COMMENT_MARKS.iter().any(|mark| text.starts_with(mark))
}

/// A trailing comment follows white space, because a token may contain a comment mark.
fn without_trailing_comment(line: &str) -> &str {
    match line.split_once(char::is_whitespace) {
        Some((token, rest)) if is_comment(rest.trim_start()) => token,
        _ => line,
    }
}

/// A credentials directory.
pub struct Dir<'a>(pub &'a Path);

impl Dir<'_> {
    /// The authorities to trust.
    pub fn authorities(&self) -> Result<Vec<CertificateDer<'static>>> {
        authorities(&self.0.join(CA), &self.read(CA)?).map_err(|why| self.file_error(CA, &why))
    }

    /// The certificate of the nodes.
    pub fn identity(&self) -> Result<Identity> {
        let chain: Vec<_> = CertificateDer::pem_slice_iter(&self.read(CERTIFICATE)?)
            .collect::<Result<_, _>>()
            .map_err(|error| self.file_error(CERTIFICATE, &error))?;
        if chain.is_empty() {
            return Err(self.file_error(CERTIFICATE, &"it has no certificate"));
        }
        let pem = self.read(KEY)?;
        let key = PrivateKeyDer::from_pem_slice(&pem).map_err(|error| {
            if pem.windows(ENCRYPTED.len()).any(|part| part == ENCRYPTED) {
                return self.file_error(KEY, &"the key is encrypted; decrypt it by `openssl pkey`");
            }
            self.file_error(KEY, &format!("it has no private key: {error}"))
        })?;
        Ok(Identity { chain, key })
    }

    /// The tokens in a file; none if it does not exist.
    pub fn tokens(&self, name: &str) -> Result<Vec<String>> {
        let tokens: Vec<String> = tokens_in(&self.text(name)?).map(str::to_owned).collect();
        tokens
            .iter()
            .try_for_each(|token| check_token(token))
            .map_err(|e| self.file_error(name, &e))?;
        Ok(tokens)
    }

    /// Likely mistakes in the files of tokens, for the log of a node. No warning contains a token.
    pub fn token_warnings(&self) -> Vec<String> {
        // `tokens` reports a file that cannot be read.
        let text = |name: &str| self.text(name).unwrap_or_default();
        let mut warnings = Vec::new();
        for name in [TOKEN, ADMIN_TOKEN] {
            for (index, line) in text(name).lines().map(str::trim).enumerate() {
                if is_comment(line) && check_token(line).is_ok() {
                    warnings.push(format!(
                        "line {} of `{name}` looks like a token, but is ignored as a comment; \
                         delete the line, and give a new token to any client that still uses it",
                        index + 1
                    ));
                }
            }
        }
        let password = text(PASSWORD);
        if !password.is_empty() && tokens_in(&text(TOKEN)).next() != Some(password.trim()) {
            warnings.push(
                "`password` differs from the first token in `token`, so applications may get an \
                 old token; copy the first token to `password`, without a newline"
                    .to_owned(),
            );
        }
        warnings
    }

    /// The text of a file; empty if it does not exist.
    fn text(&self, name: &str) -> Result<String> {
        match fs::read(self.0.join(name)).and_then(text::decode) {
            Ok(text) => Ok(text),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
            Err(error) => Err(self.file_error(name, &error)),
        }
    }

    /// The content of a PEM file, which must exist. UTF-16 is converted to UTF-8.
    fn read(&self, name: &str) -> Result<Vec<u8>> {
        // Comments between the certificates may have any encoding.
        let text = fs::read(self.0.join(name)).and_then(|text| Encoding::of(&text).to_utf8(text));
        text.map_err(|error| self.file_error(name, &error))
    }

    fn file_error(&self, name: &str, why: &dyn fmt::Display) -> ClientError {
        let path: PathBuf = self.0.join(name);
        ClientError::Invalid(format!(
            "cannot use the credentials: {}: {why}; `larder init-keys DIR` creates a credentials \
             directory",
            path.display()
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::credentials::ClientKeys;

    const NEW: &str = "the-new-token-of-a-test";
    const OLD: &str = "the-old-token-of-a-test";

    fn dir_with(files: &[(&str, &str)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in files {
            fs::write(dir.path().join(name), text).unwrap();
        }
        dir
    }

    #[test]
    fn comments_are_no_tokens() {
        for text in [
            format!("#{OLD}\n{NEW}\n"),
            format!("{NEW}\n \t#{OLD}\n# {OLD}\n##{OLD}\n#\n"),
            format!("\u{feff}#{OLD}\r\n{NEW}\r\n"),
            format!(";{OLD}\n//{OLD}\n{NEW}"),
            format!("# ge\u{e4}ndert im Mai\n\n{NEW} # replaces {OLD}\n"),
            format!("{NEW}\t#{OLD}\n"),
        ] {
            let dir = dir_with(&[(TOKEN, &text)]);
            assert_eq!(Dir(dir.path()).tokens(TOKEN).unwrap(), [NEW], "{text}");
            let sent = ClientKeys::token_only(&text).unwrap().token().unwrap();
            assert_eq!(sent.as_deref(), Some(NEW), "{text}");
        }
    }

    #[test]
    fn a_token_may_contain_a_comment_mark_but_no_space() {
        let marked = format!("--{NEW}#;//");
        let dir = dir_with(&[(TOKEN, &marked), (ADMIN_TOKEN, &format!("{NEW} {OLD} # two"))]);
        assert_eq!(Dir(dir.path()).tokens(TOKEN).unwrap(), [marked]);
        assert!(Dir(dir.path()).tokens(ADMIN_TOKEN).is_err());
    }

    #[test]
    fn a_file_with_only_comments_has_no_token() {
        let text = format!("#{OLD}\n");
        assert!(Dir(dir_with(&[(TOKEN, &text)]).path()).tokens(TOKEN).unwrap().is_empty());
        let why = ClientKeys::token_only(&text).unwrap_err().to_string();
        assert!(why.contains("comment") && !why.contains(OLD), "{why}");
    }

    #[test]
    fn warnings_name_skipped_tokens_and_a_stale_password_without_showing_them() {
        let warnings = |files: &[(&str, &str)]| Dir(dir_with(files).path()).token_warnings();
        let sound = format!("# replaced in May\n{NEW}\n{OLD}\n");
        assert!(warnings(&[(TOKEN, &sound)]).is_empty());
        assert!(warnings(&[(TOKEN, &sound), (PASSWORD, NEW)]).is_empty());

        let skipped = format!("{NEW}\n  #{OLD}\n");
        let found = warnings(&[(TOKEN, &sound), (ADMIN_TOKEN, &skipped), (PASSWORD, OLD)]);
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found[0].starts_with("line 2 of `admin-token`"), "{found:?}");
        assert!(found[1].starts_with("`password` differs"), "{found:?}");
        assert!(!found.concat().contains("of-a-test"), "{found:?}");
    }
}
