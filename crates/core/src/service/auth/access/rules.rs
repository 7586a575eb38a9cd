//! Which proof gives which role at present, and which rights a role has.
//!
//! # Invariants
//! - A `RoleId` stands for one proof of one role. Once the proof is revoked, or gives another role,
//!   its id has no rights, and no later proof gets that id.
//! - A connection learns that its proof was revoked only after the new rules are in force.

use std::{collections::HashMap, sync::Arc};

use rustc_hash::FxHashMap;

use super::{ADMIN, ANONYMOUS, ANYONE, AccountCheck, DATA, roles::Roles, token::Hash};
use crate::{
    latch::Latch,
    service::{FUNCTIONS_KEYSPACE, RoleId},
    state::Right,
};

/// A credential with which a client authenticates for a role.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Proof {
    /// The client has sent no credential.
    Nothing,
    Token(Hash),
    /// A name in a certificate.
    Certificate(String),
    ServiceAccount(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Rights {
    Data(Vec<Grant>),
    Admin,
}

impl Rights {
    /// Whether a role with the rights `others` may run code that a role with these rights has
    /// stored. That is so if `self` may write every key that `others` may read or write, or if both
    /// are the same.
    pub(super) fn is_trusted_by(&self, others: &Self) -> bool {
        self.cover(others, Right::Write)
            || self.cover(others, Right::Read) && others.cover(self, Right::Read)
    }

    /// Whether `self` includes every grant of `others`, with each grant's right raised to at least
    /// `least`.
    fn cover(&self, others: &Self, least: Right) -> bool {
        let Self::Data(grants) = self else { return true };
        let has = |keyspace: &Option<String>, prefix: &str, right: Right| {
            grants.iter().any(|own| {
                own.right >= right.max(least)
                    && keyspace.as_ref().map_or(own.keyspace.is_none(), |name| own.is_in(name))
                    && prefix.starts_with(&own.prefix)
            })
        };
        match others {
            Self::Data(all) => all.iter().all(|one| has(&one.keyspace, &one.prefix, one.right)),
            Self::Admin => has(&None, "", Right::Write),
        }
    }
}

/// A right to the keys with a prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Grant {
    /// `None` for all keyspaces.
    pub(super) keyspace: Option<String>,
    pub(super) prefix: String,
    pub(super) right: Right,
}

impl Grant {
    pub(super) fn is_in(&self, keyspace: &str) -> bool {
        match &self.keyspace {
            Some(own) => own == keyspace,
            // Only an unrestricted role may read the code of other roles.
            None => self.right == Right::Write || keyspace != FUNCTIONS_KEYSPACE,
        }
    }
}

/// A role, as one proof gives it.
#[derive(Clone)]
pub(super) struct Role {
    pub(super) name: String,
    pub(super) rights: Arc<Rights>,
    /// Set when the proof no longer gives this role.
    pub(super) gone: Latch,
}

/// The sources of proofs and rights, and the two lookup tables that `renew` derives from them.
#[derive(Clone)]
pub(super) struct Rules {
    proofs: HashMap<Proof, RoleId>,
    roles: FxHashMap<RoleId, Role>,
    /// The id of the next new proof.
    next: u64,
    /// The hashes of the tokens in the credentials directory, with their roles. `None` if the node
    /// has no credentials.
    pub(super) keys: Option<Vec<(Hash, &'static str)>>,
    /// The roles of the file.
    pub(super) file: Arc<Roles>,
    /// Whether clients need no token although the node has credentials.
    pub(super) stays_open: bool,
    /// Verifies service account tokens. `None` until their signing keys are known.
    pub(super) accounts: Option<AccountCheck>,
}

impl Rules {
    /// Anyone may do everything.
    pub(super) fn open() -> Self {
        let node = Role {
            name: ANYONE.to_owned(),
            rights: Arc::new(Rights::Admin),
            gone: Latch::default(),
        };
        let mut rules = Self {
            proofs: HashMap::new(),
            roles: FxHashMap::from_iter([(RoleId::NODE, node)]),
            next: RoleId::NODE.0 + 1,
            keys: None,
            file: Arc::default(),
            stays_open: false,
            accounts: None,
        };
        // There were no proofs before, so none is revoked.
        drop(rules.renew());
        rules
    }

    /// The id of a proof; `None` if it gives no role.
    pub(super) fn find(&self, proof: &Proof) -> Option<RoleId> {
        self.proofs.get(proof).copied()
    }

    /// The role with an id, unless its proof was revoked.
    pub(super) fn role(&self, id: RoleId) -> Option<&Role> {
        self.roles.get(&id)
    }

    /// Any id of the role with a name.
    pub(super) fn named(&self, name: &str) -> Option<RoleId> {
        self.roles.iter().find(|(_, role)| role.name == name).map(|(id, _)| *id)
    }

    /// Whether clients must prove who they are.
    pub(super) fn is_closed(&self) -> bool {
        self.keys.is_some()
    }

    /// Rebuilds the lookup tables from the current tokens and file. A proof that gives the same
    /// role as before keeps its id. Returns the latches of the revoked proofs, which the caller
    /// sets once the rules are in force.
    #[must_use]
    pub(super) fn renew(&mut self) -> Vec<Latch> {
        let mut before = std::mem::take(&mut self.proofs);
        for (proof, (name, rights)) in self.wanted() {
            let known = before.get(&proof).copied();
            let known = known.filter(|id| self.roles.get(id).is_some_and(|one| one.name == name));
            match known.and_then(|id| self.roles.get_mut(&id).map(|role| (id, role))) {
                Some((id, role)) => {
                    role.rights = rights;
                    before.remove(&proof);
                    self.proofs.insert(proof, id);
                }
                None => {
                    let id = RoleId(self.next);
                    self.next += 1;
                    self.roles.insert(id, Role { name, rights, gone: Latch::default() });
                    self.proofs.insert(proof, id);
                }
            }
        }
        let gone = before.into_values().filter_map(|id| self.roles.remove(&id));
        let gone = gone.map(|role| role.gone).collect();
        // The node's own id has no proof.
        debug_assert_eq!(self.roles.len(), self.proofs.len() + 1, "a number outlives its proof");
        gone
    }

    /// All proofs, with the names and rights of their roles.
    fn wanted(&self) -> HashMap<Proof, (String, Arc<Rights>)> {
        let admin = Arc::new(Rights::Admin);
        let all = Grant { keyspace: None, prefix: String::new(), right: Right::Write };
        let data = Arc::new(Rights::Data(vec![all]));
        let of_file = self.file.rights.iter();
        let of_file: HashMap<&str, Arc<Rights>> =
            of_file.map(|(name, rights)| (name.as_str(), Arc::new(rights.clone()))).collect();
        let mut wanted = HashMap::new();
        for (proof, name) in &self.file.proofs {
            if let Some(rights) = of_file.get(name.as_str()) {
                wanted.insert(proof.clone(), (name.clone(), Arc::clone(rights)));
            }
        }
        // The tokens of the credentials directory come last, so that they override those of the
        // file.
        for (hash, name) in self.keys.iter().flatten() {
            let rights = if *name == ADMIN { &admin } else { &data };
            wanted.insert(Proof::Token(*hash), ((*name).to_owned(), Arc::clone(rights)));
        }
        if !self.is_closed() || self.stays_open {
            wanted.insert(Proof::Nothing, (ANYONE.to_owned(), admin));
        } else if let Some(rights) = of_file.get(ANONYMOUS) {
            wanted.insert(Proof::Nothing, (ANONYMOUS.to_owned(), Arc::clone(rights)));
        }
        wanted
    }

    /// What is most likely a mistake: files without a token, and tokens that stand in two files, of
    /// which only the one with more rights counts.
    pub(super) fn warnings(&self) -> Vec<String> {
        let mut warnings = self.file.warnings.clone();
        let keys: Vec<_> = self.keys.iter().flatten().collect();
        for (file, role) in [("token", DATA), ("admin-token", ADMIN)] {
            if self.is_closed() && keys.iter().all(|(_, name)| *name != role) {
                warnings.push(format!(
                    "`{file}` is missing or empty, so no client has the role {role}: put a token \
                     into it if clients need the role"
                ));
            }
        }
        let is_admins = |hash: &Hash| keys.contains(&&(*hash, ADMIN));
        if keys.iter().any(|(hash, name)| *name == DATA && is_admins(hash)) {
            warnings.push(
                "a token is in both `token` and `admin-token`, so every client that uses it is an \
                 administrator: give each file its own"
                    .to_owned(),
            );
        }
        for (proof, name) in &self.file.proofs {
            let Proof::Token(hash) = proof else { continue };
            let file = match keys.iter().any(|(known, _)| known == hash) {
                true if is_admins(hash) => "admin-token",
                true => "token",
                false => continue,
            };
            warnings.push(format!(
                "a token of the role {name} is also in `{file}`, whose permissions apply: give the \
                 role its own"
            ));
        }
        warnings.sort();
        warnings
    }
}
