//! Defences against other websites in the viewer's browser, and the session's cookie. Pure.
//!
//! - CONSOLE-1 A page runs only the console's own scripts, and cannot turn a string into markup.
//! - CONSOLE-2 No other origin can call the API, not even another port of the same host.

use axum::http::header::{self, HeaderName};
use axum::http::{HeaderMap, HeaderValue, Uri};

/// CONSOLE-1. Without a policy for Trusted Types, every assignment of markup throws.
const CONTENT_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    connect-src 'self'; img-src 'self'; base-uri 'none'; form-action 'none'; \
    frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

/// Adds the headers of every response.
pub(crate) fn protect(headers: &mut HeaderMap) {
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, CONTENT_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "same-origin"),
        (header::CACHE_CONTROL, "no-store"),
        (
            HeaderName::from_static("cross-origin-resource-policy"),
            "same-origin",
        ),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
}

/// True if a page of another origin has caused the request (CONSOLE-2).
pub(crate) fn is_cross_origin(headers: &HeaderMap, uri: &Uri) -> bool {
    if let Some(site) = headers.get("sec-fetch-site") {
        return site != "same-origin" && site != "none";
    }
    // Browsers send that header only with TLS, and to the loopback address.
    let Some(origin) = headers.get(header::ORIGIN) else {
        return false;
    };
    let host = match uri.authority() {
        Some(authority) => Some(authority.as_str()),
        None => headers.get(header::HOST).and_then(|it| it.to_str().ok()),
    };
    let origin = origin.to_str().ok().and_then(|it| it.split_once("://"));
    origin.is_none_or(|(_, origin)| Some(origin) != host)
}

/// True for a body of JSON. A browser sends that to another origin only with its consent, so this
/// also stops the forms of browsers that name no origin (CONSOLE-2).
pub(crate) fn is_json(headers: &HeaderMap) -> bool {
    headers
        .get(header::CONTENT_TYPE)
        .is_some_and(|it| it == "application/json")
}

/// The cookie that holds the secret of a session.
pub(crate) struct SessionCookie {
    name: String,
    is_encrypted: bool,
}

impl SessionCookie {
    /// The name has the port, since the consoles of one host share their cookies.
    pub(crate) fn new(port: u16, is_encrypted: bool) -> Self {
        let prefix = if is_encrypted { "__Host-" } else { "" };
        Self {
            name: format!("{prefix}milonga-{port}"),
            is_encrypted,
        }
    }

    pub(crate) fn read<'a>(&self, headers: &'a HeaderMap) -> Option<&'a str> {
        // The cookies of other programs on this host may hold any bytes.
        headers
            .get_all(header::COOKIE)
            .iter()
            .flat_map(|it| it.as_bytes().split(|byte| *byte == b';'))
            .filter_map(|it| str::from_utf8(it).ok()?.trim().split_once('='))
            .find_map(|(name, secret)| (name == self.name).then_some(secret))
    }

    /// The value of `Set-Cookie` that stores `secret`.
    pub(crate) fn store(&self, secret: &str) -> String {
        let secure = if self.is_encrypted { "; Secure" } else { "" };
        format!(
            "{}={secret}; Path=/; HttpOnly; SameSite=Strict{secure}",
            self.name
        )
    }

    /// The value of `Set-Cookie` that deletes the cookie.
    pub(crate) fn delete(&self) -> String {
        format!("{}; Max-Age=0", self.store(""))
    }
}
