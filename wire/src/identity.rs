//! Names, ids and addresses of clusters, servers and their incarnations.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// Error of a name, id or address that cannot be parsed.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("`{text}` is not a valid {what}; expected {expected}")]
pub struct InvalidName {
    /// The given text.
    pub text: String,
    /// The expected thing.
    pub what: &'static str,
    /// The expected form.
    pub expected: &'static str,
}

impl InvalidName {
    pub(crate) fn new(text: &str, what: &'static str, expected: &'static str) -> Self {
        Self {
            text: text.chars().take(80).collect(),
            what,
            expected,
        }
    }
}

macro_rules! hex_id {
    ($(#[$doc:meta])* $name:ident, $what:literal) => {
        $(#[$doc])*
        #[derive(Copy, Clone, Eq, PartialEq, Ord, PartialOrd, Hash)]
        pub struct $name(pub [u8; 16]);

        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
                if out.is_human_readable() {
                    out.collect_str(self)
                } else {
                    // As a whole: postcard writes the bytes of an array one by one.
                    out.serialize_bytes(&self.0)
                }
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                if from.is_human_readable() {
                    let text = String::deserialize(from)?;
                    text.parse().map_err(serde::de::Error::custom)
                } else {
                    from.deserialize_bytes($crate::identity::SixteenBytes).map(Self)
                }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:032x}", u128::from_be_bytes(self.0))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self)
            }
        }

        impl FromStr for $name {
            type Err = InvalidName;

            fn from_str(text: &str) -> Result<Self, InvalidName> {
                $crate::identity::parse_hex(text, 32)
                    .map(|value| Self(value.to_be_bytes()))
                    .ok_or_else(|| {
                        InvalidName::new(text, $what, "32 lower-case hexadecimal digits")
                    })
            }
        }
    };
}
pub(crate) use hex_id;

/// Parses exactly `digits` lower-case hexadecimal digits.
pub(crate) fn parse_hex(text: &str, digits: usize) -> Option<u128> {
    let is_digit = |b| matches!(b, b'0'..=b'9' | b'a'..=b'f');
    let is_hex = text.len() == digits && text.bytes().all(is_digit);
    u128::from_str_radix(text, 16).ok().filter(|_| is_hex)
}

/// Takes the 16 bytes of an id, and nothing else.
pub(crate) struct SixteenBytes;

impl serde::de::Visitor<'_> for SixteenBytes {
    type Value = [u8; 16];

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("16 bytes")
    }

    fn visit_bytes<E: serde::de::Error>(self, bytes: &[u8]) -> Result<[u8; 16], E> {
        <[u8; 16]>::try_from(bytes).map_err(|_| E::invalid_length(bytes.len(), &self))
    }
}

hex_id!(
    /// Id of a cluster. Made with its certificate authority, and carried in every certificate and
    /// request.
    ClusterId,
    "cluster id"
);
hex_id!(
    /// Identity of a server: a random number written when its directory is formatted. A wiped
    /// directory is another server.
    Identity,
    "server identity"
);

hex_id!(
    /// Trace id, in the format of W3C Trace Context. Client and servers log it with everything they
    /// do for a traced request.
    TraceId,
    "trace id"
);

impl Identity {
    /// Identity of a server without a directory (a sequencer): the same at every start under the
    /// same name.
    pub fn of_name(cluster: ClusterId, name: &ServerName) -> Self {
        Self(fnv128(cluster.0.iter().chain(name.as_str().as_bytes())))
    }
}

/// FNV-1a of 128 bits: names are few and chosen by the operator, so no stronger hash is needed.
fn fnv128<'a>(bytes: impl Iterator<Item = &'a u8>) -> [u8; 16] {
    const BASIS: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    const PRIME: u128 = 0x0000_0000_0100_0000_0000_0000_0000_013b;
    bytes
        .fold(BASIS, |hash, byte| {
            (hash ^ u128::from(*byte)).wrapping_mul(PRIME)
        })
        .to_be_bytes()
}

/// Incarnation of a server: a random number per process, never a counter on its disk. That of a
/// log unit also names its [`Boot`](crate::Boot).
///
/// Text in JSON: half of the numbers are larger than JSON readers keep exactly.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct Incarnation(pub u64);

impl Serialize for Incarnation {
    fn serialize<S: serde::Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        if out.is_human_readable() {
            out.collect_str(self)
        } else {
            self.0.serialize(out)
        }
    }
}

impl<'de> Deserialize<'de> for Incarnation {
    fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        if from.is_human_readable() {
            let text = String::deserialize(from)?;
            text.parse().map_err(serde::de::Error::custom)
        } else {
            u64::deserialize(from).map(Self)
        }
    }
}

impl FromStr for Incarnation {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        let expected = "16 lower-case hexadecimal digits";
        let number = parse_hex(text, 16).map(|number| Self(number as u64));
        number.ok_or_else(|| InvalidName::new(text, "incarnation", expected))
    }
}

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Conversions of a checked text, which clones share.
macro_rules! shared_text {
    ($name:ident) => {
        impl $name {
            /// The text.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl TryFrom<String> for $name {
            type Error = InvalidName;

            fn try_from(text: String) -> Result<Self, InvalidName> {
                text.parse()
            }
        }

        impl From<$name> for String {
            fn from(checked: $name) -> Self {
                checked.as_str().to_owned()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

/// Name of a server in its certificate: 1 to 63 of `a-z`, `0-9`, `-` and `.`. Its place may follow,
/// as in `unit-1@eu-west.a` ([`ServerName::place`]). Clones share the text.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ServerName(Arc<str>);

impl FromStr for ServerName {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        let allowed =
            |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-' || b == b'.';
        let is_plain = |text: &str| !text.is_empty() && text.bytes().all(allowed);
        let (name, place) = text.split_once('@').unwrap_or((text, "none"));
        if text.len() <= 63 && is_plain(name) && is_plain(place) && place.split('.').all(is_plain) {
            return Ok(Self(text.into()));
        }
        let expected = "1 to 63 of a-z, 0-9, `-` and `.`, with `@REGION` or `@REGION.ZONE` at the end if it has a place";
        Err(InvalidName::new(text, "name", expected))
    }
}

shared_text!(ServerName);

/// Address of a server: `host:port`, where the host is a name, an IPv4 address, or an IPv6 address
/// in brackets. A path follows for one of the servers of a machine, as in `db-1:7000/unit-2`.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Address(Arc<str>);

impl Address {
    /// The part before the port.
    pub fn host(&self) -> &str {
        self.0.rsplit_once(':').map_or(&*self.0, |(host, _)| host)
    }

    /// The address without its path: `host:port`.
    pub fn socket(&self) -> &str {
        self.0
            .split_once('/')
            .map_or(&*self.0, |(socket, _)| socket)
    }

    /// The address of the machine itself, if this one has a path.
    pub fn without_path(&self) -> Self {
        Self(self.socket().into())
    }

    /// The server of a machine that the path names, if there is one.
    pub fn server(&self) -> Option<MachineServer> {
        MachineServer::of_path(self.0.split_once('/')?.1)
    }
}

impl FromStr for Address {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        let socket = match text.split_once('/') {
            Some((socket, path)) => MachineServer::of_path(path).map(|_| socket),
            None => Some(text),
        };
        let parts = socket.and_then(|socket| socket.rsplit_once(':'));
        let valid = parts.is_some_and(|(host, port)| {
            (1..=255).contains(&host.len())
                && host.bytes().all(|b| b.is_ascii_graphic())
                && port.parse::<u16>().is_ok()
        });
        if valid {
            return Ok(Self(text.into()));
        }
        Err(InvalidName::new(text, "address", "host:port"))
    }
}

shared_text!(Address);

/// Longest name of a machine, with its place. The names of its servers are longer.
pub(crate) const MACHINE_NAME_BYTES_MAX: usize = 52;

/// One of the servers of a machine. It is displayed as its path.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub enum MachineServer {
    /// Its layout server.
    Layout,
    /// Its sequencer.
    Sequencer,
    /// Its log unit with this number, from 1.
    Unit(u16),
}

impl MachineServer {
    /// The server that `path` names.
    pub fn of_path(path: &str) -> Option<Self> {
        let server = match path {
            "layout" => Self::Layout,
            "sequencer" => Self::Sequencer,
            _ => Self::Unit(path.strip_prefix("unit-")?.parse().ok()?),
        };
        (server.to_string() == path).then_some(server)
    }

    /// Its name on `machine`.
    ///
    /// # Panics
    /// If `machine` was never checked with [`ServerName::check_machine`].
    pub fn name_on(self, machine: &ServerName) -> ServerName {
        let name = match machine.as_str().split_once('@') {
            Some((name, place)) => format!("{name}.{self}@{place}"),
            None => format!("{machine}.{self}"),
        };
        name.parse().expect("a machine's name leaves room")
    }

    /// Its address on the machine that listens at `machine`.
    pub fn address_on(self, machine: &Address) -> Address {
        let address = format!("{}/{self}", machine.socket());
        address.parse().expect("it is a path")
    }
}

impl fmt::Display for MachineServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Layout => f.write_str("layout"),
            Self::Sequencer => f.write_str("sequencer"),
            Self::Unit(number) => write!(f, "unit-{number}"),
        }
    }
}

impl ServerName {
    /// The name without its place.
    pub fn bare(&self) -> &str {
        let text = self.as_str();
        text.split_once('@').map_or(text, |(name, _)| name)
    }

    /// The machine and its server that this name stands for, as in `node-2.unit-1@eu.a`.
    pub fn on_machine(&self) -> Option<(ServerName, MachineServer)> {
        let bare = self.bare();
        let (machine, path) = bare.split_once('.')?;
        let server = MachineServer::of_path(path)?;
        let place = &self.as_str()[bare.len()..];
        Some((format!("{machine}{place}").parse().ok()?, server))
    }

    /// The machine of the server with this name; or the name itself, if it is that of a machine, or
    /// of a server that is a process of its own.
    #[must_use]
    pub fn site(&self) -> ServerName {
        self.on_machine()
            .map_or_else(|| self.clone(), |(machine, _)| machine)
    }

    /// True if this is the name of one of the servers of `machine`.
    pub fn is_on(&self, machine: &ServerName) -> bool {
        self.on_machine().is_some_and(|(name, _)| name == *machine)
    }

    /// Checks that a machine can have this name.
    ///
    /// # Errors
    /// [`InvalidName`] if it has a dot before its place, or is too long.
    pub fn check_machine(&self) -> Result<(), InvalidName> {
        if self.as_str().len() <= MACHINE_NAME_BYTES_MAX && !self.bare().contains('.') {
            return Ok(());
        }
        let expected = "a-z, 0-9 and `-`, and at most 52 letters together with the zone";
        Err(InvalidName::new(self.as_str(), "machine name", expected))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_names_and_ids_are_refused() {
        for valid in ["u-1.example", "u-1@eu-west", "u-1@eu-west.a"] {
            assert!(valid.parse::<ServerName>().is_ok(), "{valid}");
        }
        for bad in [
            "",
            "U1",
            "a b",
            "a/b",
            &"x".repeat(64),
            "@eu",
            "u@",
            "u@.a",
            "u@eu.",
            "u@eu@a",
        ] {
            assert!(bad.parse::<ServerName>().is_err(), "{bad}");
        }
        for bad in ["host", "host:", ":1", "host:70000", "ho st:1"] {
            assert!(bad.parse::<Address>().is_err(), "{bad}");
        }
        let id = ClusterId([7; 16]);
        assert_eq!(id.to_string().parse::<ClusterId>(), Ok(id));
        assert!(
            "+7070707070707070707070707070707"
                .parse::<ClusterId>()
                .is_err()
        );
    }

    /// JSON readers keep numbers up to 2^53 exactly; the wire carries the number itself.
    #[test]
    fn an_incarnation_is_text_in_json_and_a_number_on_the_wire() {
        use serde::de::IntoDeserializer;
        use serde::de::value::{Error, StrDeserializer};
        let start = Incarnation(u64::MAX - 0xf);
        let bytes = postcard::to_vec(&start).unwrap();
        let text: StrDeserializer<'_, Error> = "fffffffffffffff0".into_deserializer();

        assert_eq!(bytes, postcard::to_vec(&start.0).unwrap());
        assert_eq!(postcard::from_bytes(&bytes), Ok(start));
        assert_eq!(Incarnation::deserialize(text), Ok(start));
        assert_eq!(start.to_string().parse(), Ok(start));
        assert!("+ffffffffffffff0".parse::<Incarnation>().is_err());
    }

    /// JSON has ids as text; the wire has their 16 bytes after the length, and accepts no other
    /// length.
    #[test]
    fn an_id_is_sixteen_bytes_on_the_wire() {
        let id = ClusterId([7; 16]);
        let bytes = postcard::to_vec(&id).unwrap();

        assert_eq!(bytes, [&[16][..], &[7; 16]].concat());
        assert_eq!(postcard::from_bytes(&bytes), Ok(id));
        assert!(postcard::from_bytes::<ClusterId>(&[&[15][..], &[7; 16]].concat()).is_err());
        assert!(postcard::from_bytes::<ClusterId>(&[&[17][..], &[7; 17]].concat()).is_err());
    }
}
