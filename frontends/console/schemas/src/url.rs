//! The address of a registry, with its login (SCHEMA-2). Pure.

use std::fmt;
use std::str::FromStr;

use base64::prelude::{BASE64_STANDARD, Engine};
use percent_encoding::percent_decode_str;
use ureq::http::Uri;

/// `http[s]://[USER:PASSWORD@]HOST[:PORT][/PATH]`. Its `Debug` form has no login.
#[derive(Clone)]
pub struct RegistryUrl {
    /// Without the login, and without a slash at the end.
    pub(crate) base: String,
    /// The value of the header `Authorization`.
    pub(crate) authorization: Option<String>,
}

/// The text is no URL of a registry. The message does not quote it, since it may have a password.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("expected one URL, such as http://registry:8081 or https://USER:PASSWORD@registry")]
pub struct InvalidRegistryUrl;

impl FromStr for RegistryUrl {
    type Err = InvalidRegistryUrl;

    fn from_str(text: &str) -> Result<Self, InvalidRegistryUrl> {
        let Some((scheme @ ("http" | "https"), rest)) = text.split_once("://") else {
            return Err(InvalidRegistryUrl);
        };

        // At the last `@`, since generated secrets have slashes, and are pasted as they are.
        let (login, place) = match rest.rsplit_once('@') {
            Some((login, place)) => (Some(login), place),
            None => (None, rest),
        };
        let base = format!("{scheme}://{}", place.trim_end_matches('/'));
        let uri: Uri = base.parse().or(Err(InvalidRegistryUrl))?;

        let is_valid = uri.host().is_some_and(|it| !it.is_empty())
            && !place.contains([',', '?', '#'])
            && login.is_none_or(|it| it.contains(':') && !it.contains("://"));
        let authorization = login.map(|it| {
            let login: Vec<u8> = percent_decode_str(it).collect();
            format!("Basic {}", BASE64_STANDARD.encode(login))
        });
        is_valid
            .then_some(Self {
                base,
                authorization,
            })
            .ok_or(InvalidRegistryUrl)
    }
}

impl fmt::Debug for RegistryUrl {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.base)
    }
}
