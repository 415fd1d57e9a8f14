//! The mechanisms of SASL, and the messages within `SaslAuthenticate`. Pure.
//!
//! No client may act as another user, and there is no channel binding, as in Kafka.
//!
//! Source: RFC 4616 for PLAIN, RFC 7628 for OAUTHBEARER, RFC 5801 for the header.

pub(crate) mod jwt;
pub(crate) mod scram;

use milonga_objects::users::ScramMechanism;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum SaslMechanism {
    Plain,
    Scram(ScramMechanism),
    Bearer,
}

pub(crate) const MECHANISMS: [(&str, SaslMechanism); 4] = [
    (
        "SCRAM-SHA-512",
        SaslMechanism::Scram(ScramMechanism::Sha512),
    ),
    (
        "SCRAM-SHA-256",
        SaslMechanism::Scram(ScramMechanism::Sha256),
    ),
    ("PLAIN", SaslMechanism::Plain),
    ("OAUTHBEARER", SaslMechanism::Bearer),
];

/// The name and the password in a message of PLAIN.
pub(crate) fn parse_plain(message: &str) -> Option<(&str, &str)> {
    let (acts_as, rest) = message.split_once('\0')?;
    let (name, password) = rest.split_once('\0')?;
    (acts_as.is_empty() || acts_as == name).then_some((name, password))
}

/// The name that a message of OAUTHBEARER claims, which may be empty, and its token.
pub(crate) fn parse_bearer(message: &str) -> Option<(String, &str)> {
    let (acts_as, pairs) = split_header(message)?;
    let (scheme, token) = pairs
        .split('\x01')
        .find_map(|it| it.strip_prefix("auth="))?
        .split_once(' ')?;
    scheme
        .eq_ignore_ascii_case("bearer")
        .then_some((acts_as, token.trim()))
}

/// The name in the header of a first message, which may be empty, and all behind the header.
fn split_header(message: &str) -> Option<(String, &str)> {
    let (acts_as, rest) = message
        .strip_prefix(['n', 'y'])?
        .strip_prefix(',')?
        .split_once(',')?;
    let name = if acts_as.is_empty() {
        ""
    } else {
        acts_as.strip_prefix("a=")?
    };
    Some((unescape(name)?, rest))
}

fn unescape(name: &str) -> Option<String> {
    let is_valid = name
        .split('=')
        .skip(1)
        .all(|it| it.starts_with("2C") || it.starts_with("3D"));
    is_valid.then(|| name.replace("=2C", ",").replace("=3D", "="))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unescaped_once_and_no_client_acts_as_another() {
        assert_eq!(unescape("a=2Cb=3D2C").unwrap(), "a,b=2C");
        assert_eq!(unescape("a=b"), None);
        assert_eq!(parse_plain("ann\0ann\0pw"), Some(("ann", "pw")));
        assert_eq!(parse_plain("root\0ann\0pw"), None);
        assert!(scram::ScramHello::parse("n,a=root,n=ann,r=x").is_none());
    }
}
