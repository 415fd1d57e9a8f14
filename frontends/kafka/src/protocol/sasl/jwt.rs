//! Signed tokens, and the public keys of their issuer. `ring` checks the signatures. Pure.
//!
//! - AUTH-17 A token counts only with a signature by a published key, with the configured issuer
//!   and audience, and before its expiry. Nothing in a token can supply a key or a secret.
//!
//! Source: RFC 7515, 7517 and 7519; RFC 8725, "Best Practices".

use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm};
use serde_json::Value;

/// The issuer's clock may be ahead by this much.
const CLOCK_SKEW: Duration = Duration::from_secs(30);
/// No session is longer, whatever its token says.
const LIFETIME_MAX: Duration = Duration::from_secs(24 * 3_600);
/// As for the name of a user.
const NAME_BYTES_MAX: usize = 255;

/// The claims that a bearer token must have.
#[derive(Clone, Debug)]
pub struct ExpectedClaims {
    /// The value of `iss`.
    pub issuer: String,
    /// The value of `aud`, or one of them.
    pub audience: String,
    /// The claim that has the name of the user, usually `sub`.
    pub user_claim: String,
}

/// The keys of a JWKS that are meant for signatures.
#[derive(Default)]
pub(crate) struct KeySet(Vec<Value>);

impl KeySet {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let document: Value = serde_json::from_str(text).ok()?;
        let keys = document["keys"].as_array()?.iter();
        Some(Self(
            keys.filter(|it| it["use"].is_null() || it["use"] == "sig")
                .cloned()
                .collect(),
        ))
    }

    /// The keys that may have signed a token.
    pub(crate) fn candidates(&self, token: &SignedToken<'_>) -> impl Iterator<Item = &Value> {
        let header = &token.header;
        self.0.iter().filter(move |key| {
            (header["kid"].is_null() || key["kid"] == header["kid"])
                && (key["alg"].is_null() || key["alg"] == header["alg"])
        })
    }
}

/// A token that is not verified yet.
pub(crate) struct SignedToken<'a> {
    header: Value,
    claims: Value,
    signed: &'a [u8],
    signature: Vec<u8>,
}

impl<'a> SignedToken<'a> {
    pub(crate) fn parse(token: &'a str) -> Option<Self> {
        let (signed, signature) = token.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        Some(Self {
            header: serde_json::from_slice(&decode(header)?).ok()?,
            claims: serde_json::from_slice(&decode(claims)?).ok()?,
            signed: signed.as_bytes(),
            signature: decode(signature)?,
        })
    }

    /// The user that the token claims to be of.
    pub(crate) fn user(&self, expected: &ExpectedClaims) -> Option<&str> {
        let name = self.claims[&expected.user_claim].as_str()?;
        ((1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control))
            .then_some(name)
    }

    /// The time for which the token stays valid, or the reason why it is not (AUTH-17).
    pub(crate) fn verify(
        &self,
        keys: &KeySet,
        expected: &ExpectedClaims,
        now_ms: u64,
    ) -> Result<Duration, &'static str> {
        let claims = &self.claims;
        let now = Duration::from_millis(now_ms);
        let time = |name: &str| Duration::try_from_secs_f64(claims[name].as_f64()?).ok();
        let audiences = claims["aud"]
            .as_array()
            .map_or(std::slice::from_ref(&claims["aud"]), Vec::as_slice);
        let left = time("exp").unwrap_or_default().saturating_sub(now);
        if !keys
            .candidates(self)
            .any(|it| self.check_signature(it).is_some())
        {
            Err("no key of the issuer has signed it")
        } else if !self.header["crit"].is_null() {
            Err("it needs an extension")
        } else if claims["iss"] != expected.issuer {
            Err("it has another issuer")
        } else if !audiences.iter().any(|it| *it == expected.audience) {
            Err("it has another audience")
        } else if !claims["nbf"].is_null() && time("nbf").is_none_or(|it| it > now + CLOCK_SKEW) {
            Err("it is not valid yet")
        } else if left.as_millis() == 0 {
            Err("it has expired, or has no expiry")
        } else {
            Ok(left.min(LIFETIME_MAX))
        }
    }

    fn check_signature(&self, key: &Value) -> Option<()> {
        let part = |name: &str| decode(key[name].as_str()?);
        // Some issuers write a zero before a number, which `ring` refuses.
        let number = |name| {
            Some(
                part(name)?
                    .into_iter()
                    .skip_while(|it| *it == 0)
                    .collect::<Vec<_>>(),
            )
        };
        let rsa = |padding| {
            RsaPublicKeyComponents {
                n: number("n")?,
                e: number("e")?,
            }
            .verify(padding, self.signed, &self.signature)
            .ok()
        };
        let point = || Some([vec![4], part("x")?, part("y")?].concat());
        let curve = |algorithm: &'static dyn VerificationAlgorithm, key: Vec<u8>| {
            UnparsedPublicKey::new(algorithm, key)
                .verify(self.signed, &self.signature)
                .ok()
        };
        match (
            self.header["alg"].as_str()?,
            key["kty"].as_str()?,
            key["crv"].as_str(),
        ) {
            ("RS256", "RSA", _) => rsa(&signature::RSA_PKCS1_2048_8192_SHA256),
            ("RS384", "RSA", _) => rsa(&signature::RSA_PKCS1_2048_8192_SHA384),
            ("RS512", "RSA", _) => rsa(&signature::RSA_PKCS1_2048_8192_SHA512),
            ("PS256", "RSA", _) => rsa(&signature::RSA_PSS_2048_8192_SHA256),
            ("PS384", "RSA", _) => rsa(&signature::RSA_PSS_2048_8192_SHA384),
            ("PS512", "RSA", _) => rsa(&signature::RSA_PSS_2048_8192_SHA512),
            ("ES256", "EC", Some("P-256")) => curve(&signature::ECDSA_P256_SHA256_FIXED, point()?),
            ("ES384", "EC", Some("P-384")) => curve(&signature::ECDSA_P384_SHA384_FIXED, point()?),
            ("EdDSA", "OKP", Some("Ed25519")) => curve(&signature::ED25519, part("x")?),
            _ => None,
        }
    }
}

fn decode(text: &str) -> Option<Vec<u8>> {
    BASE64_URL_SAFE_NO_PAD
        .decode(text.trim_end_matches('='))
        .ok()
}
