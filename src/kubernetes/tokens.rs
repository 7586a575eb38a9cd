//! Tokens of service accounts: they prove who a pod is, without a secret that must be distributed.
//!
//! A pod gets such a token from Kubernetes, for one audience and a short time. It is a JWT that the
//! API server has signed. Its public keys are read every minute, and the last ones stay in use
//! while the API server does not answer. So a token is checked without asking anyone.
//!
//! # Invariants
//! - The key decides which algorithms a token may name.
//! - A token counts only for this issuer and audience, and until its end. It also counts if its pod
//!   was deleted, because only the API server knows that.
//! - A refusal says why, and repeats only text that the API server wrote.

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;

use std::time::Duration;

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P384_SHA384_FIXED, RSA_PKCS1_2048_8192_SHA256,
    RSA_PKCS1_2048_8192_SHA384, RSA_PKCS1_2048_8192_SHA512, RsaPublicKeyComponents,
    UnparsedPublicKey,
};
use serde::{Deserialize, de::DeserializeOwned};

use super::{ApiError, rest::Client};
use crate::time::UnixMillis;

/// The audience of tokens for Larder, whatever its certificates are called.
const AUDIENCE: &str = "larder";
/// The start of the subject of every service account.
const SUBJECT: &str = "system:serviceaccount:";
/// Clocks may differ by this many seconds.
const LEEWAY: i64 = 10;
/// Longer tokens are not looked at.
const MAX_TOKEN_BYTES: usize = 8 * 1024;
/// How long a failed request for the keys is repeated. Until they are known, no token counts.
const PATIENCE: Duration = Duration::from_secs(20);

/// The API server as the issuer of tokens: its name, and its public signing keys.
#[derive(Debug, Clone, Default)]
pub struct Issuer {
    name: String,
    keys: Vec<Key>,
}

#[derive(Debug, Clone)]
struct Key {
    id: String,
    material: Material,
}

#[derive(Debug, Clone)]
enum Material {
    Rsa {
        n: Vec<u8>,
        e: Vec<u8>,
    },
    /// An uncompressed point on P-256.
    P256(Vec<u8>),
    /// The same on P-384.
    P384(Vec<u8>),
    /// A kind of key that Larder cannot use, such as the curve P-521.
    Unusable(String),
}

/// The API server's OpenID configuration.
#[derive(Deserialize)]
struct Discovery {
    issuer: String,
}

#[derive(Deserialize)]
struct KeySet {
    keys: Vec<PublicKey>,
}

/// A public key as RFC 7517 writes it.
#[derive(Deserialize)]
struct PublicKey {
    #[serde(default)]
    kid: String,
    #[serde(default)]
    kty: String,
    #[serde(default)]
    crv: String,
    n: Option<String>,
    e: Option<String>,
    x: Option<String>,
    y: Option<String>,
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    #[serde(default)]
    kid: String,
}

#[derive(Deserialize)]
struct Claims {
    iss: String,
    sub: String,
    aud: Audience,
    exp: i64,
    #[serde(default)]
    nbf: i64,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Audience {
    One(String),
    Many(Vec<String>),
}

/// A service account whose token was checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceAccount {
    /// `NAMESPACE/NAME`.
    pub name: String,
    /// How long the token is still valid.
    pub left: Duration,
}

impl Issuer {
    /// Reads the keys from the API server, with this pod's service account. Kubernetes lets every
    /// service account read them.
    ///
    /// # Errors
    /// If the API server does not answer, or this is no pod.
    pub async fn fetch() -> Result<Self, ApiError> {
        let client = Client { patience: PATIENCE, ..Client::default() };
        let missing = || {
            ApiError::Unreachable("the API server publishes no signing keys for its tokens".into())
        };
        let discovery: Option<Discovery> = client.get("/.well-known/openid-configuration").await?;
        let keys: Option<KeySet> = client.get("/openid/v1/jwks").await?;
        let (discovery, keys) = discovery.zip(keys).ok_or_else(missing)?;
        let keys = keys.keys.into_iter().map(PublicKey::read).collect();
        Ok(Self { name: discovery.issuer, keys })
    }

    /// The service account that a token stands for, if it is for `larder` or for the name of
    /// the cluster's certificates.
    ///
    /// # Errors
    /// Why the token is not valid here and now, as a phrase that follows "refused: ".
    pub fn check(
        &self,
        token: &[u8],
        tls_name: &str,
        now: UnixMillis,
    ) -> Result<ServiceAccount, String> {
        let (signed, signature, header, claims) =
            parts(token).ok_or("it is not a token of a service account")?;
        let mut keys = self.keys.iter().filter(|key| key.id == header.kid).peekable();
        if keys.peek().is_none() {
            return Err(
                "the API server has no such signing key; signing keys are read every minute".into(),
            );
        }
        for key in keys.clone() {
            if let Material::Unusable(kind) = &key.material {
                return Err(format!(
                    "the API server signs tokens with {kind}, which Larder cannot check; use RSA, \
                     P-256 or P-384"
                ));
            }
        }
        if !keys.any(|key| key.material.has_signed(&header.alg, signed, &signature)) {
            return Err("its signature is wrong".into());
        }
        // From here on, the text is the API server's.
        let given = match &claims.aud {
            Audience::One(one) => std::slice::from_ref(one),
            Audience::Many(all) => all.as_slice(),
        };
        if !given.iter().any(|one| [AUDIENCE, tls_name].contains(&one.as_str())) {
            return Err(format!(
                "it is for the audience {}; ask Kubernetes for one for {AUDIENCE}",
                given.join(", ")
            ));
        }
        if claims.iss != self.name {
            return Err(format!("{} issued it, not {}", claims.iss, self.name));
        }
        let now = now.0 / 1000;
        if claims.nbf > now + LEEWAY {
            return Err("it is not valid yet; check the clocks of the hosts".into());
        }
        let left = claims.exp.checked_sub(now).and_then(|left| u64::try_from(left).ok());
        let left = left.filter(|left| *left > 0).ok_or("it has expired; read its file again")?;
        let account = claims.sub.strip_prefix(SUBJECT).and_then(|name| name.split_once(':'));
        let (namespace, name) =
            account.ok_or_else(|| format!("{} is not a service account", claims.sub))?;
        Ok(ServiceAccount { name: format!("{namespace}/{name}"), left: Duration::from_secs(left) })
    }
}

/// Splits a JWT into its signed text, its signature, and the decoded header and claims.
fn parts(token: &[u8]) -> Option<(&[u8], Vec<u8>, Header, Claims)> {
    let token = std::str::from_utf8(token).ok().filter(|token| token.len() <= MAX_TOKEN_BYTES)?;
    let (signed, signature) = token.rsplit_once('.')?;
    let (header, claims) = signed.split_once('.')?;
    let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
    Some((signed.as_bytes(), signature, decode(header)?, decode(claims)?))
}

fn decode<T: DeserializeOwned>(part: &str) -> Option<T> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).ok()?).ok()
}

impl PublicKey {
    fn read(self) -> Key {
        let bytes = |text: Option<String>| URL_SAFE_NO_PAD.decode(text?).ok();
        let kind = format!("a key of type {}", [&*self.kty, &*self.crv].join(" ").trim());
        // The byte 4 marks an uncompressed point (SEC 1).
        let point = || Some([&[4][..], &bytes(self.x)?, &bytes(self.y)?].concat());
        let material = match (&*self.kty, &*self.crv) {
            ("RSA", _) => bytes(self.n).zip(bytes(self.e)).map(|(n, e)| Material::Rsa { n, e }),
            ("EC", "P-256") => point().map(Material::P256),
            ("EC", "P-384") => point().map(Material::P384),
            _ => None,
        };
        Key { id: self.kid, material: material.unwrap_or(Material::Unusable(kind)) }
    }
}

impl Material {
    fn has_signed(&self, algorithm: &str, message: &[u8], signature: &[u8]) -> bool {
        let verified = match (self, algorithm) {
            (Self::Rsa { n, e }, _) => {
                let algorithm = match algorithm {
                    "RS256" => &RSA_PKCS1_2048_8192_SHA256,
                    "RS384" => &RSA_PKCS1_2048_8192_SHA384,
                    "RS512" => &RSA_PKCS1_2048_8192_SHA512,
                    _ => return false,
                };
                RsaPublicKeyComponents { n, e }.verify(algorithm, message, signature)
            }
            (Self::P256(point), "ES256") => {
                UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, point).verify(message, signature)
            }
            (Self::P384(point), "ES384") => {
                UnparsedPublicKey::new(&ECDSA_P384_SHA384_FIXED, point).verify(message, signature)
            }
            _ => return false,
        };
        verified.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use ring::{
        rand::SystemRandom,
        signature::{
            ECDSA_P256_SHA256_FIXED_SIGNING, ECDSA_P384_SHA384_FIXED_SIGNING, EcdsaKeyPair,
            EcdsaSigningAlgorithm, KeyPair,
        },
    };
    use serde_json::{Value, json};

    use super::*;

    fn encode(value: &Value) -> String {
        URL_SAFE_NO_PAD.encode(value.to_string())
    }

    fn pair(algorithm: &'static EcdsaSigningAlgorithm) -> EcdsaKeyPair {
        let random = SystemRandom::new();
        let key = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
        EcdsaKeyPair::from_pkcs8(algorithm, key.as_ref(), &random).unwrap()
    }

    /// The public key as the API server shows it.
    fn shown(key: &EcdsaKeyPair, id: &str, curve: &str) -> Value {
        let point = &key.public_key().as_ref()[1..];
        let (x, y) = point.split_at(point.len() / 2);
        let part = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
        json!({ "kty": "EC", "kid": id, "crv": curve, "x": part(x), "y": part(y) })
    }

    fn issuer(keys: Value) -> Issuer {
        let set: KeySet = serde_json::from_value(json!({ "keys": keys })).unwrap();
        let keys = set.keys.into_iter().map(PublicKey::read).collect();
        Issuer { name: "https://here".into(), keys }
    }

    /// A token that is valid from second 1000 to 2000, with these changes.
    fn sign(key: &EcdsaKeyPair, header: Value, change: Value) -> String {
        let mut claims = json!({
            "iss": "https://here", "sub": "system:serviceaccount:shop:cart", "aud": ["larder"],
            "nbf": 1000, "exp": 2000,
        });
        claims.as_object_mut().unwrap().extend(change.as_object().unwrap().clone());
        let signed = format!("{}.{}", encode(&header), encode(&claims));
        let signature = key.sign(&SystemRandom::new(), signed.as_bytes()).unwrap();
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature.as_ref()))
    }

    fn check(issuer: &Issuer, token: &str, now: i64) -> Result<ServiceAccount, String> {
        issuer.check(token.as_bytes(), "larder.cache.svc", UnixMillis(now * 1000))
    }

    #[test]
    fn only_a_valid_token_for_this_audience_counts() {
        let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let (mine, other) = (pair(algorithm), pair(algorithm));
        let issuer = issuer(json!([{ "kty": "OKP", "kid": "new" }, shown(&mine, "k", "P-256")]));
        let header = |alg: &str| json!({ "alg": alg, "kid": "k" });
        let good = sign(&mine, header("ES256"), json!({}));
        let cart = ServiceAccount { name: "shop/cart".into(), left: Duration::from_secs(500) };
        assert_eq!(check(&issuer, &good, 1500), Ok(cart));
        let long = sign(&mine, header("ES256"), json!({ "aud": "larder.cache.svc" }));
        assert!(check(&issuer, &long, 1500).is_ok());
        for (key, header, change, now, why) in [
            (&mine, header("ES256"), json!({}), 2000, "it has expired"),
            (&mine, header("ES256"), json!({}), 900, "not valid yet"),
            (&other, header("ES256"), json!({}), 1500, "signature is wrong"),
            (&mine, header("none"), json!({}), 1500, "signature is wrong"),
            (&mine, header("HS256"), json!({}), 1500, "signature is wrong"),
            (&mine, header("RS256"), json!({}), 1500, "signature is wrong"),
            (&mine, json!({ "alg": "ES256" }), json!({}), 1500, "no such signing key"),
            (&mine, json!({ "alg": "ES256", "kid": "new" }), json!({}), 1500, "a key of type OKP,"),
            (
                &mine,
                header("ES256"),
                json!({ "aud": "another" }),
                1500,
                "for the audience another; ask Kubernetes for one for larder",
            ),
            (&mine, header("ES256"), json!({ "iss": "https://there" }), 1500, "issued it, not"),
            (&mine, header("ES256"), json!({ "sub": "system:node:a" }), 1500, "system:node:a is"),
            (&mine, header("ES256"), json!({ "exp": 1e300 }), 1500, "not a token"),
            (&mine, header("ES256"), json!({ "exp": i64::MIN }), 1500, "it has expired"),
        ] {
            let refused = check(&issuer, &sign(key, header, change), now).unwrap_err();
            assert!(refused.contains(why), "{why}: {refused}");
        }
        let (signed, signature) = good.rsplit_once('.').unwrap();
        for wrong in [
            "",
            ".",
            "..",
            "a.b.c",
            signed,
            &format!("{signed}."),
            &format!("{signed}x.{signature}"),
        ] {
            assert!(check(&issuer, wrong, 1500).is_err(), "{wrong}");
        }
    }

    #[test]
    fn longer_curves_work_or_are_named() {
        let key = pair(&ECDSA_P384_SHA384_FIXED_SIGNING);
        let token = |id| sign(&key, json!({ "alg": "ES384", "kid": id }), json!({}));
        let issuer = issuer(json!([
            shown(&key, "long", "P-384"),
            { "kty": "EC", "kid": "longest", "crv": "P-521", "x": "AA", "y": "AA" },
        ]));
        assert_eq!(check(&issuer, &token("long"), 1500).unwrap().name, "shop/cart");
        let why = check(&issuer, &token("longest"), 1500).unwrap_err();
        assert!(why.contains("with a key of type EC P-521, which Larder cannot check"), "{why}");
    }
}
