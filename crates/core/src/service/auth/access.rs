//! Authentication and roles: maps a client's credentials to a role, and tells the role's
//! permissions.
//!
//! # Purpose
//! A client authenticates with a *proof*: a token, a name in its certificate, or the token of a
//! Kubernetes service account. The proof gives a role, and the role has rights. The file `token` in
//! the credentials directory gives the role `data`, which may read and write everything.
//! `admin-token` gives the role `admin`. A file of roles can define more, for parts of the data:
//!
//! ```toml
//! [roles.cart]
//! tokens = ["sha256:2c26b46b68ffc68ff99b453c1d30413413422d706483bfa0f98a5e886266e7ae"]
//! certificates = ["spiffe://shop/cart"]  # a URI or DNS name in a client's certificate
//! service_accounts = ["shop/cart"]       # of Kubernetes: NAMESPACE/NAME
//! write = ["shop"]              # a keyspace, KEYSPACE/PREFIX, or "*" for everything
//! read = ["default/price:"]
//! ```
//!
//! # Invariants
//! - Rights form a ladder: read, write, admin. Nearly every write returns something of what was
//!   there, so a right to write includes the right to read.
//! - A connection or stream keeps only the id of its proof ([`RoleId`]), and no copy of the rights.
//!   So it loses the rights when the proof is revoked or expires, and ends then
//!   ([`CredentialLifetime`]).
//! - Nothing here is replicated: a node decides alone, also without a quorum.
//!
//! # Not here
//! The check itself (`guard`), and who must be an administrator (`api`).

mod roles;
mod rules;
mod token;

use std::{
    collections::HashMap,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use parking_lot::{Mutex, RwLock};
use tokio::time::{Instant, sleep_until};

use self::{
    rules::{Grant, Proof, Rights, Role, Rules},
    token::Hash,
};
use super::audit::{Refusal, Refusals};
use crate::{
    admission::Connection,
    error::{Error, Result},
    latch::Latch,
    observe::{Denial, Metrics},
    service::RoleId,
    state::{Extent, Right},
    text,
};

/// How often the file of roles is read.
const READ_INTERVAL: Duration = Duration::from_secs(10);

/// The role of this node, and of all clients while the node has no credentials.
const ANYONE: &str = "anyone";
/// The role with the rights of `token`.
const DATA: &str = "data";
/// The role with the rights of `admin-token`.
const ADMIN: &str = "admin";
/// The role of unauthenticated clients, if the file of roles defines it.
const ANONYMOUS: &str = "anonymous";
/// No file may define these.
const BUILT_IN: [&str; 3] = [ANYONE, DATA, ADMIN];

/// The most checked tokens of service accounts that are remembered.
const MAX_CHECKED: usize = 10_000;

/// Checks the token of a service account. Returns `NAMESPACE/NAME`, and how long the token is
/// still valid.
pub type AccountCheck = Arc<dyn Fn(&[u8]) -> Option<(String, Duration)> + Send + Sync>;

/// The result of a client's authentication.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Login {
    /// The role.
    pub role: RoleId,
    /// When the token of a service account ends. Other proofs have no such time.
    until: Option<Instant>,
}

impl Login {
    /// An unauthenticated client, without any permission.
    pub const STRANGER: Self = Self::new(RoleId::STRANGER);

    const fn new(role: RoleId) -> Self {
        Self { role, until: None }
    }
}

/// The time for which a proof is good, for a connection or stream that must end with it.
#[derive(Debug, Clone)]
pub struct CredentialLifetime {
    /// Set when the proof is revoked.
    gone: Latch,
    until: Option<Instant>,
}

impl CredentialLifetime {
    /// Whether the proof is gone.
    pub fn is_over(&self) -> bool {
        self.gone.is_set() || self.until.is_some_and(|until| until <= Instant::now())
    }

    /// Returns once the proof is gone.
    pub async fn over(&self) {
        match self.until {
            Some(until) => tokio::select! {
                () = self.gone.wait() => {}
                // Boxed, so that idle connections without an expiry do not keep its size.
                () = Box::pin(sleep_until(until)) => {}
            },
            None => self.gone.wait().await,
        }
    }
}

/// The roles and tokens in use.
pub struct Access {
    rules: RwLock<Arc<Rules>>,
    /// A cache of verified service account tokens: by token hash, the account and the token's
    /// expiry.
    checked: Mutex<HashMap<Hash, (String, Instant)>>,
    /// The current warnings about the rules, so that each is logged only once.
    warned: Mutex<Vec<String>>,
    refusals: Refusals,
}

impl Access {
    /// Open access, for a node without credentials: anyone may do everything.
    pub fn open() -> Arc<Self> {
        Arc::new(Self {
            rules: RwLock::new(Arc::new(Rules::open())),
            checked: Mutex::default(),
            warned: Mutex::default(),
            refusals: Refusals::default(),
        })
    }

    /// Accepts these tokens beside those of the file. Empty ones prove nothing.
    pub fn set_tokens(&self, data: &[String], admin: &[String]) {
        let of = |tokens: &[String], role| -> Vec<_> {
            let tokens =
                tokens.iter().map(String::as_bytes).filter(|token| !token::is_empty(token));
            tokens.map(|token| (token::hash(token), role)).collect()
        };
        let keys = [of(data, DATA), of(admin, ADMIN)].concat();
        self.change(|rules| rules.keys = Some(keys));
    }

    /// Lets clients without a token do everything, while a cluster migrates to credentials.
    pub fn stay_open(&self) {
        self.change(|rules| rules.stays_open = true);
    }

    /// Takes over the roles of a file. `follow` does it again whenever the file changes.
    ///
    /// # Errors
    /// `Invalid` if the file cannot be read, or a role is invalid. Nothing changes then.
    pub fn read_file(&self, path: &Path) -> Result<()> {
        let text = fs::read(path).and_then(text::decode).map_err(|error| {
            Error::Invalid(format!("cannot read the roles in {}: {error}", path.display()))
        })?;
        self.set_roles(&text)
            .map_err(|why| Error::Invalid(format!("the roles in {}: {why}", path.display())))
    }

    fn set_roles(&self, text: &str) -> std::result::Result<(), String> {
        let roles = Arc::new(roles::parse(text)?);
        self.change(|rules| rules.file = roles);
        Ok(())
    }

    /// Reloads the file every `READ_INTERVAL`. An invalid file changes nothing.
    pub async fn follow(self: Arc<Self>, path: PathBuf) {
        let mut last = None;
        loop {
            tokio::time::sleep(READ_INTERVAL).await;
            let (access, file) = (Arc::clone(&self), path.clone());
            let read = tokio::task::spawn_blocking(move || access.read_file(&file)).await;
            let error = read.ok().and_then(Result::err);
            if error != last
                && let Some(error) = &error
            {
                tracing::error!(%error, "the earlier roles stay in use");
            }
            last = error;
        }
    }

    /// The role of a client with this token.
    ///
    /// # Errors
    /// `Unauthenticated` if the token is unknown, or missing and needed.
    pub fn identify(&self, token: Option<&[u8]>) -> Result<RoleId> {
        self.prove(token).map(|login| login.role)
    }

    /// Authenticates a token. A node without credentials ignores the token.
    fn prove(&self, token: Option<&[u8]>) -> Result<Login> {
        let rules = self.current();
        let unauthenticated = |why: &str| Err(Error::Unauthenticated(why.to_owned()));
        let Some(token) = token.filter(|_| rules.is_closed()) else {
            return match rules.find(&Proof::Nothing) {
                Some(role) => Ok(Login::new(role)),
                None => unauthenticated(
                    "the request has no token; send the header \"authorization: Bearer TOKEN\"",
                ),
            };
        };
        if token::is_empty(token) {
            return unauthenticated(
                "the request has an empty token; make sure that the environment variable or file \
                 with the token is set, and send \"authorization: Bearer TOKEN\"",
            );
        }
        let hash = token::hash(token);
        if let Some(role) = rules.find(&Proof::Token(hash)) {
            return Ok(Login::new(role));
        }
        // A client may send the whole file: the newline too, and the token before this one.
        if let Some(role) = rules.find(&Proof::Token(token::hash(token::first_line(token)))) {
            return Ok(Login::new(role));
        }
        // The tokens of service accounts have three parts.
        let may_be_account = token.iter().filter(|byte| **byte == b'.').count() == 2;
        if may_be_account && rules.accounts.is_none() && self.names_service_accounts() {
            return Err(Error::Unavailable(
                "this node cannot check the tokens of service accounts yet; try another node"
                    .into(),
            ));
        }
        match self.of_service_account(&rules, token, hash) {
            Some(login) => Ok(login),
            None => unauthenticated("the token is unknown; use one that the nodes accept"),
        }
    }

    /// Whether a role belongs to a service account of Kubernetes.
    pub fn names_service_accounts(&self) -> bool {
        self.current().file.proofs.keys().any(|proof| matches!(proof, Proof::ServiceAccount(_)))
    }

    /// Accepts the tokens of service accounts that pass this check.
    pub fn set_accounts(&self, check: AccountCheck) {
        self.change(|rules| rules.accounts = Some(check));
        // The signing keys may have changed.
        self.checked.lock().clear();
    }

    /// The login for a service account's token; `None` if it is invalid, or its account has no
    /// role.
    fn of_service_account(&self, rules: &Rules, token: &[u8], hash: Hash) -> Option<Login> {
        let check = rules.accounts.as_ref()?;
        let checked = || self.checked.lock();
        let is_valid = |(_, until): &&(String, Instant)| Instant::now() < *until;
        let known = checked().get(&hash).filter(is_valid).cloned();
        let (name, until) = match known {
            Some(known) => known,
            None => {
                let (name, left) = check(token)?;
                if rules.find(&Proof::ServiceAccount(name.clone())).is_none() {
                    tracing::warn!(account = name, "the service account of a client has no role");
                }
                let known = (name, Instant::now() + left);
                let mut checked = checked();
                if checked.len() >= MAX_CHECKED {
                    checked.clear();
                }
                checked.insert(hash, known.clone());
                known
            }
        };
        let role = rules.find(&Proof::ServiceAccount(name))?;
        Some(Login { role, until: Some(until) })
    }

    /// Whether clients must authenticate, because the node has credentials.
    pub fn needs_token(&self) -> bool {
        self.current().is_closed()
    }

    /// Authenticates a connection without a token: by its certificate, or else as an anonymous
    /// client.
    ///
    /// # Errors
    /// As [`Self::identify`].
    pub fn greet(&self, connection: &Connection) -> Result<Login> {
        match self.of_certificate(connection.names()) {
            Some(role) => Ok(Login::new(role)),
            None => self.prove(None),
        }
    }

    /// Authenticates a node of another shard, which gets all permissions, like this node.
    ///
    /// # Errors
    /// `Unauthenticated` without the certificate of a node, unless anyone may do everything.
    pub fn admit_node(&self, connection: &Connection, metrics: &Metrics) -> Result<Login> {
        if connection.is_of_node() || self.identify(None).is_ok_and(|role| self.is_admin(role)) {
            return Ok(Login::new(RoleId::NODE));
        }
        let (role, from) = (RoleId::STRANGER, Some(connection.address()));
        self.refused(metrics, Refusal { role, what: "login", from, why: Denial::NoToken });
        Err(Error::Unauthenticated(
            "this call needs a node certificate (mTLS); give the nodes of all shards the same \
             credentials"
                .into(),
        ))
    }

    /// The login of a client of another shard, whose node has found its role.
    ///
    /// # Errors
    /// `PermissionDenied` if this node has no such role.
    pub fn login_as(&self, role: &str) -> Result<Login> {
        self.current().named(role).map(Login::new).ok_or_else(|| {
            Error::PermissionDenied(format!(
                "the shard with this keyspace has no role {role}; give all nodes the same roles"
            ))
        })
    }

    /// The role of a name in a client's certificate.
    fn of_certificate(&self, names: &[String]) -> Option<RoleId> {
        let rules = self.current();
        names.iter().find_map(|name| rules.find(&Proof::Certificate(name.clone())))
    }

    /// Authenticates a client by its token, or without a token by its certificate. Counts and logs
    /// a refusal.
    ///
    /// # Errors
    /// As [`Self::identify`], and if an administrator's token came over a network in plain text.
    pub fn admit(
        &self,
        token: Option<&[u8]>,
        connection: &Connection,
        metrics: &Metrics,
    ) -> Result<Login> {
        let refused = |why| {
            let from = Some(connection.address());
            self.refused(metrics, Refusal { role: RoleId::STRANGER, what: "login", from, why });
        };
        let Some(token) = token else {
            return self.greet(connection).inspect_err(|_| refused(Denial::NoToken));
        };
        let login = self.prove(Some(token)).inspect_err(|error| {
            if !matches!(error, Error::Unavailable(_)) {
                refused(Denial::WrongToken);
                connection.count_wrong_token();
            }
        })?;
        if self.is_admin(login.role) && !connection.is_private() {
            refused(Denial::PlainText);
            return Err(Error::Unauthenticated(
                "an administrator's token came in plain text, where others can read it: replace \
                 the token, and connect with TLS"
                    .into(),
            ));
        }
        Ok(login)
    }

    /// Counts a refusal, and logs it within a rate.
    pub fn refused(&self, metrics: &Metrics, refusal: Refusal) {
        metrics.denied(refusal.why);
        self.refusals.log(refusal, || self.name(refusal.role));
    }

    /// The time for which a client's proof is good.
    pub fn term(&self, login: Login) -> CredentialLifetime {
        let gone = match self.current().role(login.role) {
            // A child has a lock of its own.
            Some(role) => role.gone.observer(),
            None => {
                let gone = Latch::default();
                gone.set();
                gone
            }
        };
        CredentialLifetime { gone, until: login.until }
    }

    /// Checks that the proof of a role is still good.
    ///
    /// # Errors
    /// `Unauthenticated`.
    pub fn check(&self, role: RoleId) -> Result<()> {
        if self.current().role(role).is_some() { Ok(()) } else { Err(Self::gone()) }
    }

    /// The error for a client whose proof is gone.
    pub fn gone() -> Error {
        Error::Unauthenticated(
            "the token, certificate or service account that this client authenticated with is no \
             longer accepted; connect again with one that the nodes accept"
                .into(),
        )
    }

    /// Whether the role may do everything.
    pub fn is_admin(&self, role: RoleId) -> bool {
        self.with(role, |role| *role.rights == Rights::Admin)
    }

    /// The name of a role, for messages. Empty for an unauthenticated client.
    pub fn name(&self, role: RoleId) -> String {
        self.current().role(role).map(|role| role.name.clone()).unwrap_or_default()
    }

    /// Whether the role has any right in a keyspace.
    pub fn sees(&self, role: RoleId, keyspace: &str) -> bool {
        self.has(role, |grant| grant.is_in(keyspace))
    }

    /// Whether the role may write anything.
    pub fn writes(&self, role: RoleId) -> bool {
        self.has(role, |grant| grant.right >= Right::Write)
    }

    /// Whether the role may read and write all keys.
    pub fn allows_all(&self, role: RoleId) -> bool {
        self.has(role, |grant| grant.keyspace.is_none() && grant.right == Right::Write)
    }

    /// The names of the roles in the file of roles.
    pub fn defined_roles(&self) -> Vec<String> {
        self.current().file.rights.keys().cloned().collect()
    }

    /// The roles of the file with a write grant that names any of `keyspaces`, each with the
    /// keyspaces that it names.
    pub fn writers_of(&self, keyspaces: &[String]) -> Vec<(String, Vec<String>)> {
        let rules = self.current();
        let writers = rules.file.rights.iter().filter_map(|(role, rights)| {
            let Rights::Data(grants) = rights else { return None };
            let is_written = |name: &&String| {
                let mut writes = grants.iter().filter(|grant| grant.right == Right::Write);
                writes.any(|grant| grant.keyspace.as_ref() == Some(*name))
            };
            let written: Vec<_> = keyspaces.iter().filter(is_written).cloned().collect();
            (!written.is_empty()).then(|| (role.clone(), written))
        });
        writers.collect()
    }

    /// The roles of the file whose stored code `role` can run without a privilege escalation: first
    /// `role` itself, and then the roles that may write every key that `role` may use, or have the
    /// same rights.
    pub fn trusted_by(&self, role: RoleId) -> Vec<String> {
        let rules = self.current();
        let Some(role) = rules.role(role) else { return Vec::new() };
        let defined = &rules.file.rights;
        let others = defined
            .iter()
            .filter(|(name, rights)| **name != role.name && rights.is_trusted_by(&role.rights));
        let own = defined.get_key_value(&role.name);
        own.into_iter().chain(others).map(|(name, _)| name.clone()).collect()
    }

    /// Whether the role has a right to all these parts of a keyspace.
    pub fn allows<'a>(
        &self,
        role: RoleId,
        keyspace: &str,
        extents: impl IntoIterator<Item = Extent<'a>>,
        right: Right,
    ) -> bool {
        self.with(role, |role| match &*role.rights {
            Rights::Admin => true,
            Rights::Data(grants) => extents.into_iter().all(|extent| {
                grants.iter().any(|grant| {
                    grant.right >= right
                        && grant.is_in(keyspace)
                        && extent.is_within(grant.prefix.as_bytes())
                })
            }),
        })
    }

    /// Whether any grant of the role satisfies `wanted`. Always true for an administrator.
    fn has(&self, role: RoleId, wanted: impl Fn(&Grant) -> bool) -> bool {
        self.with(role, |role| match &*role.rights {
            Rights::Admin => true,
            Rights::Data(grants) => grants.iter().any(wanted),
        })
    }

    /// Applies `check` to the role. False if its proof was revoked.
    fn with(&self, role: RoleId, check: impl FnOnce(&Role) -> bool) -> bool {
        self.current().role(role).is_some_and(check)
    }

    fn current(&self) -> Arc<Rules> {
        Arc::clone(&self.rules.read())
    }

    /// Changes the rules. Then ends the connections whose proofs were revoked, and logs new
    /// warnings.
    fn change(&self, change: impl FnOnce(&mut Rules)) {
        let (gone, warnings) = {
            let mut rules = self.rules.write();
            let rules = Arc::make_mut(&mut rules);
            change(rules);
            let gone = rules.renew();
            debug_assert!(
                !gone.iter().any(Latch::is_set),
                "the end of a proof is announced before the new rules are in force"
            );
            (gone, rules.warnings())
        };
        gone.iter().for_each(Latch::set);
        let mut warned = self.warned.lock();
        for warning in warnings.iter().filter(|warning| !warned.contains(warning)) {
            tracing::warn!("the roles and tokens have a mistake: {warning}");
        }
        *warned = warnings;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKEN: &str = "0123456789abcdef";

    /// `sha256:` and the hash of [`TOKEN`].
    fn hashed() -> String {
        let digits: String =
            token::hash(TOKEN.as_bytes()).iter().map(|byte| format!("{byte:02x}")).collect();
        format!("sha256:{digits}")
    }

    fn closed() -> Arc<Access> {
        let access = Access::open();
        access.set_tokens(&["the-token-for-data".into()], &["the-token-for-all".into()]);
        access
    }

    #[test]
    fn without_keys_anyone_may_do_everything() {
        let access = Access::open();
        assert!(access.is_admin(access.identify(None).unwrap()) && access.is_admin(RoleId::NODE));
        assert!(access.identify(Some(b"any")).is_ok());
    }

    #[test]
    fn tokens_give_roles() {
        let access = closed();
        let role = |token: &str| access.identify(Some(token.as_bytes()));
        assert!(access.is_admin(role("the-token-for-all").unwrap()));
        let data = role("the-token-for-data").unwrap();
        for file in ["the-token-for-data\n", "the-token-for-data\r\nthe-token-before\n"] {
            assert_eq!(role(file).unwrap(), data, "{file:?}");
        }
        assert!(role("\nthe-token-for-data").is_err());
        assert!(!access.is_admin(data));
        assert!(access.allows(data, "any", [Extent::key(b"k")], Right::Write));
        for stranger in [role("the-token-for"), access.identify(None)] {
            assert!(matches!(stranger, Err(Error::Unauthenticated(_))));
        }
        access.set_tokens(&["another-token-for-data".into()], &[]);
        assert!(role("the-token-for-data").is_err() && role("the-token-for-all").is_err());
        assert!(access.sees(role("another-token-for-data").unwrap(), "any"));
    }

    #[test]
    fn a_proof_that_is_gone_never_gets_its_rights_back() {
        let access = closed();
        let roles = |hash: &str| format!("[roles.cart]\ntokens = [\"{hash}\"]\nwrite = [\"*\"]\n");
        let prove = || access.prove(Some(TOKEN.as_bytes())).unwrap();
        access.set_roles(&roles(&hashed())).unwrap();
        let (cart, data) = (prove(), access.prove(Some(b"the-token-for-data")).unwrap());
        let [term, of_data] = [cart, data].map(|login| access.term(login));
        access.set_roles(&roles(&hashed()).replace("write", "read")).unwrap();
        assert!(!term.is_over() && !access.writes(cart.role) && access.sees(cart.role, "shop"));

        let another = format!("sha256:{}", "7".repeat(64));
        access.set_roles(&roles(&another)).unwrap();
        assert!(term.is_over() && access.term(cart).is_over() && !of_data.is_over());
        assert!(matches!(access.check(cart.role), Err(Error::Unauthenticated(_))));
        access.set_roles(&roles(&hashed())).unwrap();
        assert!(!access.sees(cart.role, "shop"), "also with the same role and token");
        assert!(access.sees(prove().role, "shop"));

        // The token of another role is another proof.
        access.set_tokens(&["the-token-for-all".into()], &["the-token-for-data".into()]);
        assert!(of_data.is_over() && !access.sees(data.role, "shop"));
    }

    #[test]
    fn an_empty_token_proves_nothing() {
        let access = Access::open();
        access.set_tokens(&[String::new()], &["\n".into()]);
        let empty = "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
        access.set_roles(&format!("[roles.cart]\ntokens = [\"{empty}\"]\nread = [\"*\"]")).unwrap();
        for token in ["", " ", "\n"] {
            let why = access.identify(Some(token.as_bytes())).unwrap_err();
            assert!(why.to_string().contains("empty token"), "{why}");
        }
        let warnings = access.current().warnings().join("\n");
        for part in ["role cart", "`token` is missing or empty", "`admin-token` is missing"] {
            assert!(warnings.contains(part), "{warnings}");
        }
    }

    #[test]
    fn a_token_in_two_files_is_a_warning() {
        let access = Access::open();
        access.set_tokens(&[TOKEN.into(), "the-token-for-data".into()], &[TOKEN.into()]);
        let roles = format!("[roles.cart]\ntokens = [\"{}\"]\nread = [\"*\"]", hashed());
        access.set_roles(&roles).unwrap();
        assert!(access.is_admin(access.identify(Some(TOKEN.as_bytes())).unwrap()));
        let warnings = access.current().warnings();
        assert_eq!(warnings.len(), 2, "{warnings:?}");
        assert!(warnings[0].contains("both `token` and `admin-token`"), "{warnings:?}");
        assert!(warnings[1].contains("role cart is also in `admin-token`"), "{warnings:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn the_token_of_a_service_account_ends() {
        let access = closed();
        access.set_roles("[roles.price]\nservice_accounts = [\"shop/price\"]\n").unwrap();
        let left = Duration::from_secs(60);
        access.set_accounts(Arc::new(move |_| Some(("shop/price".into(), left))));
        let begun = Instant::now();
        let term = access.term(access.prove(Some(b"a.b.c")).unwrap());
        assert!(!term.is_over());
        term.over().await;
        assert!(term.is_over() && begun.elapsed() >= left);
    }

    #[test]
    fn a_role_has_rights_to_a_part_until_it_is_removed() {
        let access = closed();
        let file = format!(
            "[roles.cart]\ntokens = [\"{}\"]\nwrite = [\"shop/cart:\"]\nread = [\"default\"]\n",
            hashed()
        );
        access.set_roles(&file).unwrap();
        let cart = access.identify(Some(TOKEN.as_bytes())).unwrap();
        let may =
            |keyspace, key: &[u8], right| access.allows(cart, keyspace, [Extent::key(key)], right);
        assert!(may("shop", b"cart:7", Right::Write) && may("shop", b"cart:7", Right::Read));
        assert!(!may("shop", b"car", Right::Read) && !may("other", b"cart:7", Right::Read));
        assert!(may("default", b"x", Right::Read) && !may("default", b"x", Right::Write));
        assert!(access.sees(cart, "shop") && !access.sees(cart, "other"));
        access.set_roles("").unwrap();
        assert!(!access.sees(cart, "shop"), "the number stays, the rights go");
        assert!(access.identify(Some(TOKEN.as_bytes())).is_err());
        assert!(access.identify(None).is_err());
        access.set_roles("[roles.anonymous]\nread = [\"*\"]\n").unwrap();
        let anonymous = access.identify(None).unwrap();
        assert!(access.allows(anonymous, "shop", [Extent::key(b"k")], Right::Read));
    }

    #[test]
    fn certificates_and_service_accounts_give_roles() {
        let access = closed();
        let roles = "[roles.cart]\ncertificates = [\"spiffe://shop/cart\"]\nwrite = [\"shop\"]\n\
                     [roles.price]\nservice_accounts = [\"shop/price\"]\nread = [\"shop\"]\n";
        access.set_roles(roles).unwrap();
        let of = |name: &str| access.of_certificate(&["cart.shop".into(), name.into()]);
        assert_eq!(of("spiffe://shop/other"), None);
        assert_eq!(access.name(of("spiffe://shop/cart").unwrap()), "cart");

        assert!(access.names_service_accounts());
        let account = |token: &[u8]| access.identify(Some(token));
        assert!(matches!(account(b"a.b.c"), Err(Error::Unavailable(_))), "no keys yet");
        assert!(matches!(account(b"price"), Err(Error::Unauthenticated(_))));
        access.set_accounts(Arc::new(move |token| {
            Some((format!("shop/{}", String::from_utf8_lossy(token)), Duration::from_secs(3600)))
        }));
        assert_eq!(access.name(account(b"price").unwrap()), "price");
        assert!(account(b"cart").is_err(), "a service account without a role");
        access.set_accounts(Arc::new(|_| None));
        assert!(account(b"price").is_err(), "tokens are checked again with new keys");
    }

    #[test]
    fn invalid_roles_change_nothing() {
        let access = closed();
        access.set_roles("[roles.anonymous]\nread = [\"*\"]\n").unwrap();
        let twice =
            format!("[roles.a]\ntokens = [\"{0}\"]\n[roles.b]\ntokens = [\"{0}\"]\n", hashed());
        for (file, part) in [
            ("[roles.admin]\n", "choose another name"),
            ("[roles.a]\ntokens = [\"secret\"]\n", "sha256:"),
            ("[roles.a]\nwrite = [\"no such name!\"]\n", "a:"),
            ("[roles.a]\nwirte = []\n", "wirte"),
            (&twice, "same token"),
            ("[roles.a]\nservice_accounts = [\"cart\"]\n", "NAMESPACE/NAME"),
        ] {
            let why = access.set_roles(file).unwrap_err();
            assert!(why.contains(part), "{why}");
        }
        assert!(access.identify(None).is_ok());
    }
}
