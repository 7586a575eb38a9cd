//! The file of roles: from its text to rights and proofs.
//!
//! A part that cannot mean anything is an error. A part that is valid and most likely a mistake
//! is a warning, because a node must still start with the files of an earlier release.

use std::collections::{BTreeMap, HashMap};

use serde::Deserialize;

use super::{
    ANONYMOUS, BUILT_IN,
    rules::{Grant, Proof, Rights},
    token::{self, Hash},
};
use crate::state::{MAX_KEY_BYTES, Right, validate_keyspace_name};

/// The text of a file.
#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default)]
    roles: BTreeMap<String, FileRole>,
}

#[derive(Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
struct FileRole {
    #[serde(default)]
    tokens: Vec<String>,
    #[serde(default)]
    certificates: Vec<String>,
    #[serde(default)]
    service_accounts: Vec<String>,
    #[serde(default)]
    write: Vec<String>,
    #[serde(default)]
    read: Vec<String>,
}

/// What a file defines.
#[derive(Default)]
pub(super) struct Roles {
    /// By name.
    pub(super) rights: BTreeMap<String, Rights>,
    /// Each with the name of its role.
    pub(super) proofs: HashMap<Proof, String>,
    /// What is most likely a mistake.
    pub(super) warnings: Vec<String>,
}

/// Reads the text of a file.
pub(super) fn parse(text: &str) -> Result<Roles, String> {
    let file: File = toml::from_str(text).map_err(|error| error.to_string())?;
    let mut roles = Roles::default();
    for (name, role) in file.roles {
        if BUILT_IN.contains(&name.as_str()) {
            return Err(format!("the role {name} is built in; choose another name"));
        }
        let mut grants = Vec::new();
        for (right, places) in [(Right::Write, &role.write), (Right::Read, &role.read)] {
            for place in places {
                let grant = grant(place, right).map_err(|why| format!("{name}: {why}"))?;
                roles.warnings.extend(unmatched(&name, place, &grant));
                grants.push(grant);
            }
        }
        let has_rights = !grants.is_empty();
        roles.rights.insert(name.clone(), Rights::Data(grants));
        let before = roles.proofs.len();
        roles.add_proofs(&name, role)?;
        if has_rights && roles.proofs.len() == before && name != ANONYMOUS {
            roles.warnings.push(format!(
                "nobody can have the role {name}: add a token, certificate or service account, or \
                 name it {ANONYMOUS} for unauthenticated clients"
            ));
        }
    }
    Ok(roles)
}

impl Roles {
    fn add_proofs(&mut self, name: &str, role: FileRole) -> Result<(), String> {
        for token in role.tokens {
            let hash = parse_hash(&token).ok_or_else(|| {
                format!("{name}: a token is not sha256: and 64 hexadecimal digits")
            })?;
            if token::is_hash_of_nothing(&hash) {
                self.warnings.push(format!(
                    "the role {name} has the hash of an empty token, which proves nothing: hash \
                     the token again, and make sure that its environment variable or file is not \
                     empty"
                ));
                continue;
            }
            self.add(name, Proof::Token(hash))?;
        }
        for certificate in role.certificates {
            if certificate.is_empty() || certificate.contains(['=', ' ']) {
                self.warnings.push(format!(
                    "the role {name} has the certificate {certificate:?}, which is no DNS name or \
                     URI: write a subject alternative name of the certificate"
                ));
            }
            self.add(name, Proof::Certificate(certificate))?;
        }
        for account in role.service_accounts {
            if account.split('/').filter(|part| !part.is_empty()).count() != 2 {
                return Err(format!("{name}: write a service account as NAMESPACE/NAME"));
            }
            self.add(name, Proof::ServiceAccount(account))?;
        }
        Ok(())
    }

    fn add(&mut self, name: &str, proof: Proof) -> Result<(), String> {
        match self.proofs.insert(proof, name.to_owned()) {
            Some(other) if other == name => self.warnings.push(format!(
                "the role {name} has the same token, certificate or service account twice; remove \
                 one"
            )),
            Some(other) => {
                return Err(format!(
                    "{name} and {other} have the same token, certificate or service account; give \
                     each its own"
                ));
            }
            None => {}
        }
        Ok(())
    }
}

/// Parses KEYSPACE, KEYSPACE/PREFIX or `*`.
fn grant(place: &str, right: Right) -> Result<Grant, String> {
    if place == "*" {
        return Ok(Grant { keyspace: None, prefix: String::new(), right });
    }
    let (keyspace, prefix) = place.split_once('/').unwrap_or((place, ""));
    validate_keyspace_name(keyspace).map_err(|error| error.to_string())?;
    Ok(Grant { keyspace: Some(keyspace.to_owned()), prefix: prefix.to_owned(), right })
}

/// Warns of a right that most likely matches no key.
fn unmatched(name: &str, place: &str, grant: &Grant) -> Option<String> {
    let Grant { prefix, right, .. } = grant;
    let right = right.as_str();
    if let Some(meant) = place.strip_suffix('*').filter(|_| !prefix.is_empty()) {
        let meant = meant.strip_suffix('/').unwrap_or(meant);
        return Some(format!(
            "the role {name} may {right} only keys that begin with {prefix:?}, where the star is a \
             literal character: write {meant:?} for all keys with that prefix"
        ));
    }
    (prefix.len() > MAX_KEY_BYTES).then(|| {
        format!(
            "the role {name} may {right} keys with a prefix of {} bytes, but a key has at most \
             {MAX_KEY_BYTES}: shorten the prefix",
            prefix.len()
        )
    })
}

fn parse_hash(text: &str) -> Option<Hash> {
    let digits = text.strip_prefix("sha256:")?;
    let mut hash = [0; 32];
    if digits.len() != 64 || !digits.is_ascii() {
        return None;
    }
    for (byte, at) in hash.iter_mut().zip((0..64).step_by(2)) {
        *byte = u8::from_str_radix(&digits[at..at + 2], 16).ok()?;
    }
    Some(hash)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `sha256:` and the hash of a text.
    fn hashed(text: &str) -> String {
        let digits: String =
            token::hash(text.as_bytes()).iter().map(|byte| format!("{byte:02x}")).collect();
        format!("sha256:{digits}")
    }

    #[test]
    fn likely_mistakes_are_warnings_that_name_the_role() {
        for (role, part) in [
            ("tokens = ['EMPTY']\nread = ['shop']", "empty token"),
            ("tokens = ['LINE']\nread = ['shop']", "empty token"),
            ("tokens = ['TOKEN', 'TOKEN']\nread = ['shop']", "twice"),
            ("tokens = ['TOKEN']\nread = ['default/price:*']", "\"default/price:\""),
            ("tokens = ['TOKEN']\nwrite = ['shop/*']", "\"shop\""),
            ("read = ['shop']", "nobody can have"),
            ("certificates = ['CN=cart']", "no DNS name"),
        ] {
            let role = role.replace("EMPTY", &hashed("")).replace("LINE", &hashed("\n"));
            let text = format!("[roles.cart]\n{}", role.replace("TOKEN", &hashed("a-token")));
            let roles = parse(&text).unwrap_or_else(|why| panic!("{text}: {why}"));
            let warnings = roles.warnings.join("\n");
            assert!(warnings.contains(part) && warnings.contains("role cart"), "{text}{warnings}");
        }
        let right = format!(
            "[roles.a]\ntokens = ['{}']\nwrite = ['*', 'shop/a*b']\n[roles.anonymous]\nread = ['b']",
            hashed("a-token")
        );
        assert_eq!(parse(&right).unwrap().warnings, [""; 0]);
    }
}
