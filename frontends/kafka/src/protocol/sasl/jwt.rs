//! Signed tokens, and the public keys of their issuer. `jsonwebtoken` reads and checks them. Pure.
//!
//! - AUTH-17 A token counts only with a signature by a published key, with the configured issuer
//!   and audience, and before its expiry. Nothing in a token can supply a key or a secret.
//!
//! Source: RFC 7515, 7517 and 7519; RFC 8725, "Best Practices".

mod provider;

use std::time::Duration;

use jsonwebtoken::dangerous::insecure_decode;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{CommonParameters, Jwk, PublicKeyUse};
use jsonwebtoken::{AlgorithmFamily, DecodingKey, Header, TokenData, Validation, decode};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

/// The issuer's clock may be ahead by this much.
const CLOCK_SKEW: Duration = Duration::from_secs(30);
/// No session is longer, whatever its token says.
const LIFETIME_MAX: Duration = Duration::from_hours(24);
/// As for the name of a user.
const NAME_BYTES_MAX: usize = 255;

/// The claims that a bearer token must have.
#[derive(Clone, Debug)]
pub struct ExpectedClaims {
    /// The value of `iss`.
    pub issuer: String,
    /// The value of the audience's claim, or one of them.
    pub audience: String,
    /// The claim that has the audience, usually `aud`.
    pub audience_claim: String,
    /// The claim that has the name of the user, usually `sub`.
    pub user_claim: String,
}

/// Checks that `text` is a JWKS with which a token could be verified.
///
/// # Errors
/// The reason why not.
pub fn check_key_set(text: &str) -> Result<(), &'static str> {
    if KeySet::parse(text)?.0.is_empty() {
        return Err("the JWKS has no public key for signatures");
    }
    Ok(())
}

/// The public keys of a JWKS that are meant for signatures.
#[derive(Default)]
pub(crate) struct KeySet(Vec<(CommonParameters, DecodingKey)>);

impl KeySet {
    /// Leaves out keys that it cannot use.
    pub(crate) fn parse(text: &str) -> Result<Self, &'static str> {
        let document: Value = serde_json::from_str(text).unwrap_or_default();
        let listed = document["keys"].as_array();
        let listed = listed.ok_or("the document is no JWKS; expected JSON with a list `keys`")?;
        let keys = listed.iter().filter_map(|fields| {
            let jwk = Jwk::deserialize(fields).ok()?;
            let key = DecodingKey::from_jwk(&jwk).ok()?;
            let signs = matches!(
                jwk.common.public_key_use,
                None | Some(PublicKeyUse::Signature)
            );
            (signs && key.family() != AlgorithmFamily::Hmac).then_some((jwk.common, key))
        });
        Ok(Self(keys.collect()))
    }

    /// The keys that may have signed a token.
    pub(crate) fn candidates(&self, token: &SignedToken<'_>) -> impl Iterator<Item = &DecodingKey> {
        let Header { kid, alg, .. } = &token.header;
        self.0.iter().filter_map(move |(about, key)| {
            let fits = (kid.is_none() || about.key_id == *kid)
                && about.key_algorithm.is_none_or(|it| it == (*alg).into())
                && key.family().algorithms().contains(alg);
            fits.then_some(key)
        })
    }
}

/// A token that is not verified yet.
pub(crate) struct SignedToken<'a> {
    text: &'a str,
    header: Header,
    claims: Value,
}

impl<'a> SignedToken<'a> {
    pub(crate) fn parse(text: &'a str) -> Option<Self> {
        let TokenData { header, claims } = insecure_decode(text).ok()?;
        Some(Self {
            text,
            header,
            claims,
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
        provider::install();
        let mut rules = Validation::new(self.header.alg);
        rules.set_required_spec_claims(&["iss"]);
        rules.set_issuer(&[&expected.issuer]);
        // The library knows the audience only as `aud`.
        rules.validate_aud = false;
        // The library would ask the system's clock.
        rules.validate_exp = false;

        for key in keys.candidates(self) {
            let Err(error) = decode::<IgnoredAny>(self.text, key, &rules) else {
                self.check_audience(expected)?;
                return self.time_left(Duration::from_millis(now_ms));
            };
            match error.kind() {
                ErrorKind::InvalidSignature => {}
                ErrorKind::InvalidIssuer => return Err("it has another issuer"),
                ErrorKind::MissingRequiredClaim(_) => return Err("it has no issuer"),
                _ => return Err("it is malformed, or needs an extension"),
            }
        }
        Err("no key of the issuer has signed it")
    }

    fn check_audience(&self, expected: &ExpectedClaims) -> Result<(), &'static str> {
        let named = match &self.claims[&expected.audience_claim] {
            Value::Null => return Err("it has no audience; see `--oauth-audience-claim`"),
            Value::Array(several) => several.as_slice(),
            one => std::slice::from_ref(one),
        };
        if !named.iter().any(|audience| *audience == expected.audience) {
            return Err("it has another audience");
        }
        Ok(())
    }

    fn time_left(&self, now: Duration) -> Result<Duration, &'static str> {
        let time = |name: &str| Duration::try_from_secs_f64(self.claims[name].as_f64()?).ok();
        let left = time("exp").unwrap_or_default().saturating_sub(now);
        if !self.claims["nbf"].is_null() && time("nbf").is_none_or(|it| it > now + CLOCK_SKEW) {
            Err("it is not valid yet")
        } else if left.as_millis() == 0 {
            Err("it has expired, or has no expiry")
        } else {
            Ok(left.min(LIFETIME_MAX))
        }
    }
}
