//! Fuzzes the parsers of JWTs and of the API server's key set.

use std::sync::LazyLock;

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use ring::{
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair},
};
use serde_json::{Value, json};

use super::{Issuer, KeySet, LEEWAY, MAX_TOKEN_BYTES, Material, PublicKey, ServiceAccount};
use crate::{
    fuzz::{Harness, join, pieces, within},
    time::UnixMillis,
};

/// The input is a token. Only one token has a valid signature.
pub(crate) const TOKENS: Harness = Harness { corpus: || vec![token().into()], run: run_token };
/// The input has two pieces: the header and the claims. The harness signs them.
pub(crate) const CLAIMS: Harness = Harness { corpus: claims, run: run_claims };
/// The input is a key set.
pub(crate) const KEY_SETS: Harness = Harness { corpus: || vec![key_set()], run: run_key_set };

const HEADER: &str = r#"{"alg":"ES256","kid":"k"}"#;
/// Valid claims, of the service account `shop/cart`.
const CART: &str = concat!(
    r#"{"iss":"here","sub":"system:serviceaccount:shop:cart","#,
    r#""aud":["larder"],"nbf":1000,"exp":2000}"#
);
/// The signature of `HEADER` and `CART`. A new one would be random, and so would the corpus.
const SIGNATURE: &str =
    "axfR8uEsQkf4vOblY6RA8ncDfYEt6zOg9KE5RdiYwpaUPdc0HvmAIhDJXzNk4JwfA0JR1I2sDGJSZJS2sjOuEQ";
/// The generator of P-256, which is the public key for the private key 1.
const X: &str = "axfR8uEsQkf4vOblY6RA8ncDfYEt6zOg9KE5RdiYwpY";
const Y: &str = "T-NC4v4af5uO5-tKfA-eFivOM1drMV7Oy7ZAaDe_UfU";
const TLS_NAME: &str = "larder.cache.svc";
const NOW_SECONDS: i64 = 1500;
/// The most bytes that a parser may allocate for each byte of its input.
const BYTES_PER_BYTE: usize = 256;

static ISSUER: LazyLock<Issuer> = LazyLock::new(|| issuer(&key_set()).expect("the keys are valid"));
static KEY: LazyLock<EcdsaKeyPair> = LazyLock::new(|| {
    let Material::P256(public) = &ISSUER.keys[0].material else { panic!("the key is not P-256") };
    let (algorithm, private) = (&ECDSA_P256_SHA256_FIXED_SIGNING, [&[0; 31][..], &[1]].concat());
    EcdsaKeyPair::from_private_key_and_public_key(algorithm, &private, public, &SystemRandom::new())
        .expect("the keys are a pair")
});

fn key_set() -> Vec<u8> {
    let keys = json!({ "keys": [
        { "kid": "k", "kty": "EC", "crv": "P-256", "x": X, "y": Y },
        { "kid": "l", "kty": "EC", "crv": "P-384", "x": X, "y": Y },
        { "kid": "r", "kty": "RSA", "n": X, "e": "AQAB" },
        { "kid": "o", "kty": "OKP" },
    ] });
    keys.to_string().into()
}

fn issuer(key_set: &[u8]) -> Option<Issuer> {
    let keys = serde_json::from_slice::<KeySet>(key_set).ok()?.keys;
    Some(Issuer { name: "here".into(), keys: keys.into_iter().map(PublicKey::read).collect() })
}

fn unsigned(header: &[u8], claims: &[u8]) -> String {
    [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part)).join(".")
}

fn token() -> String {
    format!("{}.{SIGNATURE}", unsigned(HEADER.as_bytes(), CART.as_bytes()))
}

fn check(issuer: &Issuer, token: &[u8]) -> Result<ServiceAccount, String> {
    let limit = if token.len() > MAX_TOKEN_BYTES { 0 } else { BYTES_PER_BYTE * token.len() };
    within(limit, || issuer.check(token, TLS_NAME, UnixMillis(1000 * NOW_SECONDS)))
}

fn run_token(input: &[u8]) -> bool {
    let verdict = check(&ISSUER, input);
    assert_eq!(verdict.is_ok(), input == token().as_bytes(), "{verdict:?}");
    super::parts(input).is_some()
}

fn claims() -> Vec<Vec<u8>> {
    let other = json!({
        "iss": "here", "sub": "system:serviceaccount:a:b", "aud": TLS_NAME, "exp": 1501,
        "kubernetes.io": { "pod": { "name": "b-0" }, "warnafter": 1.5 },
    });
    vec![join([HEADER, CART]), join([HEADER, &other.to_string()])]
}

fn run_claims(input: &[u8]) -> bool {
    let [header, claims, ..] = pieces(input)[..] else { return false };
    let signed = unsigned(header, claims);
    let signature = KEY.sign(&SystemRandom::new(), signed.as_bytes()).expect("the key signs");
    let token = format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature));
    let Ok(account) = check(&ISSUER, token.as_bytes()) else { return false };
    // The parser skips unknown claims, which `Value` may refuse.
    let [Ok(header), Ok(claims)] = [header, claims].map(serde_json::from_slice::<Value>) else {
        return true;
    };
    // serde also reads a struct from an array of its fields.
    if !header.is_object() || !claims.is_object() {
        return true;
    }
    assert_eq!([&header["alg"], &header["kid"], &claims["iss"]], ["ES256", "k", "here"]);
    let audiences =
        claims["aud"].as_array().map_or(std::slice::from_ref(&claims["aud"]), |all| all);
    assert!(audiences.iter().any(|one| one == "larder" || one == TLS_NAME));
    assert!(!account.left.is_zero());
    assert_eq!(claims["exp"], NOW_SECONDS as u64 + account.left.as_secs());
    assert!(claims["nbf"].as_i64().unwrap_or(0) <= NOW_SECONDS + LEEWAY);
    let name = claims["sub"].as_str().and_then(|sub| sub.strip_prefix("system:serviceaccount:"));
    assert_eq!(name.map(|name| name.replacen(':', "/", 1)), Some(account.name));
    true
}

fn run_key_set(input: &[u8]) -> bool {
    let Some(issuer) = within(BYTES_PER_BYTE * input.len(), || issuer(input)) else { return false };
    let Material::P256(right) = &ISSUER.keys[0].material else { panic!("the key is not P-256") };
    let has_key = issuer.keys.iter().any(|key| {
        key.id == "k" && matches!(&key.material, Material::P256(point) if point == right)
    });
    let verdict = issuer.check(token().as_bytes(), TLS_NAME, UnixMillis(1000 * NOW_SECONDS));
    assert!(has_key || verdict.is_err(), "a token is valid without its key");
    true
}
