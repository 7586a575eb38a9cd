//! The files of a directory of credentials: makes them, replaces them, and writes them.

use std::{
    collections::BTreeMap,
    fmt,
    fs::{self, OpenOptions},
    io::{self, Write},
    net::IpAddr,
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::Path,
};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};

use tokio_rustls::rustls::pki_types::DnsName;

use super::{
    ClientKeys,
    files::{ADMIN_TOKEN, CA, CERTIFICATE, KEY, PASSWORD, TOKEN, tokens_in},
};
use crate::error::{Error, Result};

/// The end of a certificate in `ca.crt`.
const PEM_END: &str = "-----END CERTIFICATE-----\n";

/// The files of a certificate that waits until clients trust its CA. Only a Secret has them.
const NEXT: [(&str, &str); 3] = [("next-ca.crt", CA), ("next.crt", CERTIFICATE), ("next.key", KEY)];

/// The files of tokens that wait until all nodes accept them. Only a Secret has them.
const NEXT_TOKENS: [(&str, &str); 2] = [("next-token", TOKEN), ("next-admin-token", ADMIN_TOKEN)];

/// The key of a Secret by which an operator asks for a step of a rotation.
const ROTATE: &str = "rotate";

/// The credentials of a cluster: the text of each file, by its name.
#[derive(Clone, PartialEq, Eq)]
pub struct KeyFiles(BTreeMap<String, String>);

impl KeyFiles {
    /// Makes new credentials for a cluster called `name`.
    ///
    /// # Errors
    /// `Invalid` if `name` is no DNS name.
    pub fn make(name: &str) -> Result<Self> {
        Self::make_for(name, &[])
    }

    /// Makes new credentials. The certificate also names `hosts`, for clients that compare it with
    /// the host of a node.
    ///
    /// The authority's private key is thrown away, so nobody can make another certificate. The
    /// certificate of the nodes does not expire.
    ///
    /// # Errors
    /// `Invalid` if `name` is no DNS name, or a host is neither that nor an IP address. A host may
    /// begin with `*.`.
    pub fn make_for(name: &str, hosts: &[String]) -> Result<Self> {
        let wrong = |name: &str, error: &dyn fmt::Display| {
            Error::Invalid(format!(
                "cannot create credentials for {name:?}: {error}; give a DNS name"
            ))
        };
        DnsName::try_from(name).map_err(|error| wrong(name, &error))?;
        for host in hosts.iter().filter(|host| host.parse::<IpAddr>().is_err()) {
            let rest = host.strip_prefix("*.").unwrap_or(host);
            DnsName::try_from(rest).map_err(|error| wrong(host, &error))?;
        }
        let made = certificates(name, hosts).map_err(|error| wrong(name, &error));
        let (authority, certificate, key) = made?;
        let files = [
            (CA, authority),
            (CERTIFICATE, certificate),
            (KEY, key),
            (TOKEN, token() + "\n"),
            (ADMIN_TOKEN, token() + "\n"),
        ];
        let files: Self = files.into_iter().map(|(name, text)| (name.to_owned(), text)).collect();
        Ok(files.with_password())
    }

    /// Sets the file `password` to the newest token. Credentials of earlier releases lack that
    /// file.
    #[must_use]
    pub fn with_password(mut self) -> Self {
        if let Some(newest) = self.first_token(TOKEN) {
            self.0.insert(PASSWORD.to_owned(), newest);
        }
        self
    }

    fn first_token(&self, name: &str) -> Option<String> {
        tokens_in(self.0.get(name)?).next().map(str::to_owned)
    }

    /// For a rotation: appends the first CA and the first tokens of `earlier`, so that its clients
    /// and nodes stay connected. Any older ones in `earlier` are dropped.
    #[must_use]
    pub fn also_accept(mut self, earlier: &Self) -> Self {
        if let (Some(text), Some(earlier)) = (self.0.get_mut(CA), earlier.0.get(CA))
            && let Some(first) = earlier.split_inclusive(PEM_END).next()
        {
            text.push_str(first);
        }
        for name in [TOKEN, ADMIN_TOKEN] {
            if let (Some(text), Some(first)) = (self.0.get_mut(name), earlier.first_token(name)) {
                text.push_str(&first);
                text.push('\n');
            }
        }
        self
    }

    /// The files after the step of a rotation that the key `rotate` asks for; `None` without that
    /// key. `make` returns new credentials. No step but the last cuts off a client:
    ///
    /// - `add-tokens` adds new tokens after the present ones, which clients go on using.
    /// - `switch-tokens` puts them first, and drops those before the present ones.
    /// - `add-ca` adds a new CA to `ca.crt`, and keeps its certificate for later.
    /// - `switch-ca` takes that certificate.
    /// - `revoke` drops the tokens and CAs that have been replaced.
    ///
    /// # Errors
    /// `Invalid` if the step is unknown or premature.
    pub fn rotated(&self, make: impl FnOnce() -> Result<Self>) -> Result<Option<Self>> {
        let mut files = self.0.clone();
        let Some(step) = files.remove(ROTATE) else { return Ok(None) };
        let [(next_ca, _), ..] = NEXT;
        let first_ca = || self.0.get(CA).and_then(|all| all.split_inclusive(PEM_END).next());
        let (present_ca, waiting_ca) = (first_ca().unwrap_or_default(), self.0.get(next_ca));
        let are_tokens_waiting = NEXT_TOKENS.iter().all(|(next, _)| self.0.contains_key(*next));
        // The first token of each of these files, one on each line.
        let tokens = |names: [&str; 2]| {
            let found = names.into_iter().filter_map(|name| self.first_token(name));
            found.map(|token| token + "\n").collect::<String>()
        };
        match (step.trim(), waiting_ca) {
            // Clients may have those credentials already.
            ("add-tokens", _) if are_tokens_waiting => {}
            ("add-ca", Some(_)) => {}
            ("add-tokens", _) => {
                let made = make()?.0;
                for (next, name) in NEXT_TOKENS {
                    files.insert(next.to_owned(), made[name].clone());
                    let all = files.entry(name.to_owned()).or_default();
                    *all = format!("{}\n{}", all.trim_end(), made[name]);
                }
            }
            ("switch-tokens", _) if are_tokens_waiting => {
                for (next, name) in NEXT_TOKENS {
                    files.remove(next);
                    files.insert(name.to_owned(), tokens([next, name]));
                }
            }
            ("add-ca", None) => {
                let made = make()?.0;
                files.extend(NEXT.map(|(next, name)| (next.to_owned(), made[name].clone())));
                files.entry(CA.to_owned()).or_default().push_str(&made[CA]);
            }
            ("switch-ca", Some(_)) => {
                for (next, name) in NEXT {
                    let text = files.remove(next).unwrap_or_default();
                    files.insert(name.to_owned(), text);
                }
                files.entry(CA.to_owned()).or_default().push_str(present_ca);
            }
            ("revoke", _) => {
                files.insert(CA.to_owned(), present_ca.to_owned() + waiting_ca.map_or("", |it| it));
                for (next, name) in NEXT_TOKENS {
                    files.insert(name.to_owned(), tokens([name, next]));
                }
            }
            (step, _) => {
                return Err(Error::Invalid(format!(
                    "cannot rotate {step:?}; set the key {ROTATE} to add-tokens and later \
                     switch-tokens, to add-ca and later switch-ca, or to revoke"
                )));
            }
        }
        Ok(Some(Self(files).with_password()))
    }

    /// The files that a node uses: all but those of a rotation in progress.
    #[must_use]
    pub fn in_use(mut self) -> Self {
        let is_next = |name: &str| NEXT.iter().chain(&NEXT_TOKENS).any(|(next, _)| *next == name);
        self.0.retain(|name, _| name != ROTATE && !is_next(name));
        self
    }

    /// Reads the files in `dir`, or returns `None` if they are not complete.
    pub fn read(dir: &Path) -> Option<Self> {
        let read = |name: &str| Some((name.to_owned(), fs::read_to_string(dir.join(name)).ok()?));
        let files = [CA, CERTIFICATE, KEY, TOKEN, ADMIN_TOKEN].into_iter().map(read);
        files.chain(read(PASSWORD).map(Some)).collect()
    }

    /// Writes the files to a new directory.
    ///
    /// # Errors
    /// `Invalid` if the directory exists or cannot be written.
    pub fn write_new(&self, dir: &Path) -> Result<()> {
        let made = fs::DirBuilder::new().mode(0o700).create(dir);
        made.and_then(|()| self.write(dir)).map_err(|error| {
            Error::Invalid(format!(
                "cannot make the directory {}: {error}; choose one that does not exist, in a \
                 directory that you may write",
                dir.display()
            ))
        })
    }

    /// Writes the files to an existing directory. Each file is replaced atomically.
    ///
    /// # Errors
    /// If a file cannot be written.
    pub fn write(&self, dir: &Path) -> io::Result<()> {
        for (name, text) in &self.0 {
            let new = dir.join(format!("{name}.new"));
            let mut options = OpenOptions::new();
            let mut file =
                options.write(true).create(true).truncate(true).mode(0o600).open(&new)?;
            file.write_all(text.as_bytes())?;
            fs::rename(new, dir.join(name))?;
        }
        Ok(())
    }

    /// The names and texts.
    pub fn texts(&self) -> &BTreeMap<String, String> {
        &self.0
    }
}

impl FromIterator<(String, String)> for KeyFiles {
    fn from_iter<T: IntoIterator<Item = (String, String)>>(files: T) -> Self {
        Self(files.into_iter().collect())
    }
}

impl fmt::Debug for KeyFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

/// 256 random bits as text.
fn token() -> String {
    URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>())
}

/// Whether a certificate can have this name.
pub fn is_dns_name(name: &str) -> bool {
    DnsName::try_from(name).is_ok()
}

/// Makes three PEM texts: a CA's certificate, the certificate of all nodes, and its private key.
fn certificates(
    name: &str,
    hosts: &[String],
) -> std::result::Result<(String, String, String), rcgen::Error> {
    let mut authority = CertificateParams::new(Vec::new())?;
    authority.distinguished_name.push(DnType::CommonName, format!("{name} authority"));
    authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    authority.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let authority_key = KeyPair::generate()?;
    let authority_certificate = authority.self_signed(&authority_key)?;

    let mut node = CertificateParams::new(names(name, hosts))?;
    node.distinguished_name.push(DnType::CommonName, name);
    node.use_authority_key_identifier_extension = true;
    node.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let key = KeyPair::generate()?;
    let certificate = node.signed_by(&key, &Issuer::new(authority, authority_key))?;
    Ok((authority_certificate.pem(), certificate.pem(), key.serialize_pem()))
}

/// The subject alternative names: `name` first, its shorter forms, localhost, and the name that
/// clients of Larder expect by default. Then the hosts of the nodes.
fn names(name: &str, hosts: &[String]) -> Vec<String> {
    let shorter = name.match_indices('.').map(|(at, _)| &name[..at]);
    let mut names = vec![name.to_owned()];
    let usual = shorter.chain(["localhost", ClientKeys::DEFAULT_NAME]);
    for other in usual.chain(hosts.iter().map(String::as_str)) {
        if !names.iter().any(|name| name == other) {
            names.push(other.to_owned());
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::credentials::{files::Dir, tls};

    #[test]
    fn a_service_is_known_by_its_shorter_names() {
        assert_eq!(
            names("larder.cache.svc", &[]),
            ["larder.cache.svc", "larder", "larder.cache", "localhost"]
        );
        assert_eq!(names("localhost", &["a".into()]), ["localhost", "larder", "a"]);
    }

    #[test]
    fn keys_are_private_and_never_overwritten() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let keys = dir.path().join("keys");
        KeyFiles::make("larder").unwrap().write_new(&keys).unwrap();
        for file in fs::read_dir(&keys).unwrap() {
            assert_eq!(file.unwrap().metadata().unwrap().permissions().mode() & 0o077, 0);
        }
        let token = fs::read_to_string(keys.join("token")).unwrap();
        assert_eq!(token.trim().len(), 43);
        let again = KeyFiles::make("larder").unwrap();
        let refused = again.write_new(&keys).unwrap_err().to_string();
        assert!(refused.contains("does not exist"), "{refused}");
        assert_eq!(fs::read_to_string(keys.join("token")).unwrap(), token);
        assert!(KeyFiles::make("not a name").is_err());
    }

    #[test]
    fn the_password_is_the_newest_token_alone() {
        let first = KeyFiles::make("larder").unwrap();
        let second = KeyFiles::make("larder").unwrap().also_accept(&first);
        for keys in [first, second] {
            assert_eq!(Some(&*keys.0[PASSWORD]), keys.0[TOKEN].lines().next());
            let mut older = keys.clone();
            older.0.remove(PASSWORD);
            assert!(older.with_password() == keys);
        }
    }

    #[test]
    fn a_comment_is_neither_the_password_nor_the_last_token() {
        let made = KeyFiles::make("larder").unwrap();
        let mut edited = made.clone();
        let text = format!("#the-token-that-has-leaked\n{} # since May\n", made.0[PASSWORD]);
        edited.0.insert(TOKEN.to_owned(), text);
        let edited = edited.with_password();
        assert_eq!(edited.0[PASSWORD], made.0[PASSWORD]);
        let next = KeyFiles::make("larder").unwrap().also_accept(&edited);
        assert_eq!(next.0[TOKEN], format!("{}\n{}\n", next.0[PASSWORD], made.0[PASSWORD]));
    }

    #[test]
    fn new_keys_accept_the_last_ones_and_no_earlier_ones() {
        let first = KeyFiles::make("larder").unwrap();
        let second = KeyFiles::make("larder").unwrap().also_accept(&first);
        let third = KeyFiles::make("larder").unwrap().also_accept(&second);
        for name in [CA, TOKEN, ADMIN_TOKEN] {
            assert!(second.0[name].ends_with(&first.0[name]), "{name}");
            assert!(!third.0[name].contains(&first.0[name]), "{name}");
            let newest = second.0[name].strip_suffix(&first.0[name]).unwrap();
            assert!(third.0[name].ends_with(newest), "{name}");
        }
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(KeyFiles::read(dir.path()), None);
        for files in [&first, &third] {
            files.write(dir.path()).unwrap();
            assert!(KeyFiles::read(dir.path()).as_ref() == Some(files));
        }
        let files = Dir(dir.path());
        tls::check(&files.identity().unwrap(), &files.authorities().unwrap()).unwrap();
    }

    #[test]
    fn no_step_of_a_rotation_refuses_the_clients_of_the_step_before() {
        let after = |keys: &KeyFiles, step: &str| {
            let mut asked = keys.clone();
            asked.0.insert(ROTATE.to_owned(), step.to_owned());
            asked.rotated(|| KeyFiles::make("larder")).map(Option::unwrap)
        };
        let verifies = |client: &KeyFiles, node: &KeyFiles| {
            let dirs = [client, node].map(|keys| {
                let dir = tempfile::tempdir().unwrap();
                keys.write(dir.path()).unwrap();
                dir
            });
            let [client, node] = dirs.each_ref().map(|dir| Dir(dir.path()));
            tls::check(&node.identity().unwrap(), &client.authorities().unwrap()).is_ok()
        };
        let first = KeyFiles::make("larder").unwrap();
        let is_accepted = |client: &KeyFiles, node: &KeyFiles| {
            let has = |name| tokens_in(&node.0[name]).any(|it| client.0[name].starts_with(it));
            verifies(client, node) && has(TOKEN) && has(ADMIN_TOKEN)
        };
        for premature in ["switch-ca", "switch-tokens", "all"] {
            assert!(after(&first, premature).is_err(), "{premature}");
        }
        let mut keys = first.clone();
        let additions = ["add-tokens", "add-ca", "add-ca", "add-tokens", "revoke"];
        for step in additions.into_iter().chain(["switch-tokens", "switch-ca"]) {
            let next = after(&keys, step).unwrap();
            // A client may read the Secret before a node does, or after it.
            assert!(is_accepted(&keys, &next) && is_accepted(&next, &keys), "{step}");
            assert_eq!(next.0[PASSWORD] != keys.0[PASSWORD], step == "switch-tokens");
            assert!(next.clone().in_use().0.keys().eq(first.0.keys()), "{step}");
            assert_eq!(next.0[KEY] != keys.0[KEY], step == "switch-ca");
            keys = next;
        }
        let last = after(&keys, "revoke").unwrap();
        assert!(verifies(&last, &keys) && !verifies(&last, &first));
        assert_eq!(last.0[TOKEN].trim(), last.0[PASSWORD]);
        assert!(last.0.keys().eq(first.0.keys()));
    }

    #[test]
    fn an_encrypted_key_says_so() {
        let dir = tempfile::tempdir().unwrap();
        KeyFiles::make("larder").unwrap().write(dir.path()).unwrap();
        for key in [
            "-----BEGIN ENCRYPTED PRIVATE KEY-----\nMIIB\n-----END ENCRYPTED PRIVATE KEY-----\n",
            "-----BEGIN EC PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-256-CBC,7A\n\n\
             MIIB\n-----END EC PRIVATE KEY-----\n",
        ] {
            fs::write(dir.path().join(KEY), key).unwrap();
            let why = Dir(dir.path()).identity().err().unwrap().to_string();
            assert!(why.contains("decrypt it"), "{why}");
        }
    }

    /// The files of a directory of keys, each as Windows may save it.
    #[test]
    fn keys_are_read_however_they_were_saved() {
        let dir = tempfile::tempdir().unwrap();
        let files = KeyFiles::make("larder").unwrap();
        files.write(dir.path()).unwrap();
        let read = || {
            let dir = Dir(dir.path());
            let tokens = [TOKEN, ADMIN_TOKEN].map(|name| dir.tokens(name).unwrap());
            let identity = dir.identity().unwrap();
            (dir.authorities().unwrap(), identity.chain, identity.key.clone_key(), tokens)
        };
        let expected = read();
        let forms: [fn(&str) -> Vec<u8>; 4] = [
            |text| format!("\u{feff}{text}").into(),
            |text| format!("\u{feff}{}", text.replace('\n', "\r\n")).into(),
            |text| text.trim_end().into(),
            |text| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
        ];
        // `LARDER_TOKEN=$(cat token)`, while the last token is still valid.
        let variable = format!("\u{feff}{}\r\n{}\r\n", expected.3[0][0], expected.3[1][0]);
        let token = ClientKeys::token_only(&variable).unwrap().token().unwrap();
        assert_eq!(token.as_ref(), expected.3[0].first());
        for (number, form) in forms.iter().enumerate() {
            for (name, text) in files.texts() {
                fs::write(dir.path().join(name), form(text)).unwrap();
            }
            assert!(read() == expected, "form {number}");
        }
    }
}
