//! Decodes the header `Authorization`. Pure.

use base64::prelude::{BASE64_STANDARD, Engine};

const HEADER_BYTES_MAX: usize = 4_096;

/// A client's proof. Sources: RFC 7617 and RFC 6750.
pub(crate) enum Authorization {
    /// The name of a user, and its password.
    Basic(String, String),
    /// A token from a login.
    Bearer(String),
}

impl Authorization {
    pub(crate) fn decode(header: &[u8]) -> Option<Self> {
        let (scheme, proof) = str::from_utf8(header)
            .ok()
            .filter(|it| it.len() <= HEADER_BYTES_MAX)?
            .split_once(' ')?;
        match scheme.to_ascii_lowercase().as_str() {
            "bearer" => Some(Self::Bearer(proof.trim().to_owned())),
            "basic" => {
                let pair = BASE64_STANDARD.decode(proof.trim()).ok()?;
                let (name, password) = str::from_utf8(&pair).ok()?.split_once(':')?;
                Some(Self::Basic(name.to_owned(), password.to_owned()))
            }
            _ => None,
        }
    }
}
