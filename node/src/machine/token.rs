//! Join tokens: one word that lets one machine into a cluster.
//!
//! A token is a certificate of the role `token` with its key, so joining needs no other kind of
//! connection than mutual TLS (TLS-1). It expires like any certificate. It carries the cluster's
//! authority, which is all that the new machine trusts, and addresses of machines to ask.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use milonga_certs::CertificatePair;
use milonga_wire::Address;
use serde::{Deserialize, Serialize};

const PREFIX: &str = "milonga1_";

/// The contents of a token.
#[derive(Clone, Debug)]
pub struct JoinToken {
    /// Machines of the cluster.
    pub addresses: Vec<Address>,
    /// The certificates of its authority, as PEM.
    pub authorities: String,
    /// The certificate and the key with which the new machine calls them.
    pub pair: CertificatePair,
}

/// A text that is no token.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error(
    "the value of `--join` is not a whole token; expected the one line that `milonga node token` prints"
)]
pub struct InvalidToken;

/// A token as it is encoded, before its checksum. Certificates and the key are DER.
#[derive(Serialize, Deserialize)]
struct EncodedToken {
    addresses: Vec<Address>,
    authorities: Vec<Vec<u8>>,
    certificate: Vec<Vec<u8>>,
    key: Vec<Vec<u8>>,
}

impl JoinToken {
    pub(super) fn encode(&self) -> String {
        let der = |text: &str| {
            let blocks = pem::parse_many(text).into_iter().flatten();
            blocks.map(pem::Pem::into_contents).collect()
        };
        let encoded = EncodedToken {
            addresses: self.addresses.clone(),
            authorities: der(&self.authorities),
            certificate: der(&self.pair.certificate),
            key: der(&self.pair.key),
        };
        let mut bytes = postcard::to_vec(&encoded).expect("all of it can be encoded");
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }

    /// Reads the line that `milonga node token` prints.
    ///
    /// # Errors
    /// [`InvalidToken`].
    pub fn decode(text: &str) -> Result<Self, InvalidToken> {
        // A mail or a chat may have wrapped it.
        let text: String = text.split_whitespace().collect();
        let text = text.strip_prefix(PREFIX).ok_or(InvalidToken)?;
        let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| InvalidToken)?;
        let (bytes, sum) = bytes.split_last_chunk().ok_or(InvalidToken)?;
        if crc32fast::hash(bytes).to_le_bytes() != *sum {
            return Err(InvalidToken);
        }
        let encoded: EncodedToken = postcard::from_bytes(bytes).map_err(|_| InvalidToken)?;
        let text = |tag: &str, blocks: Vec<Vec<u8>>| {
            let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
            let blocks = blocks.into_iter().map(|der| pem::Pem::new(tag, der));
            blocks
                .map(|block| pem::encode_config(&block, config))
                .collect()
        };
        Ok(Self {
            addresses: encoded.addresses,
            authorities: text("CERTIFICATE", encoded.authorities),
            pair: CertificatePair {
                certificate: text("CERTIFICATE", encoded.certificate),
                key: text("PRIVATE KEY", encoded.key),
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use milonga_certs::{Validity, new_authority, new_token};
    use milonga_wire::ClusterId;

    use super::*;

    fn token() -> JoinToken {
        let valid = Validity {
            from_ms: 1 << 40,
            days: 9,
        };
        let authority = new_authority(ClusterId([1; 16]), valid).unwrap();
        let name = "token-1".parse().unwrap();
        JoinToken {
            addresses: vec!["db-1:7000".parse().unwrap()],
            pair: new_token(&authority, name, valid.from_ms, 60).unwrap(),
            authorities: authority.certificate,
        }
    }

    #[test]
    fn a_token_comes_out_as_it_went_in_also_if_a_mail_has_wrapped_it() {
        let token = token();
        let mut wrapped = token.encode() + "\n";
        wrapped.insert_str(72, "\r\n  ");

        let decoded = JoinToken::decode(&wrapped).unwrap();

        assert_eq!(decoded.addresses, token.addresses);
        assert_eq!(decoded.authorities, token.authorities);
        assert_eq!(decoded.pair.certificate, token.pair.certificate);
        assert_eq!(decoded.pair.key, token.pair.key);
    }

    /// Tokens are long, and get cut off when people copy them.
    #[test]
    fn a_token_that_was_cut_or_changed_is_refused() {
        let text = token().encode();
        for at in 0..text.len() {
            let other = if &text[at..=at] == "A" { "g" } else { "A" };
            let changed = [&text[..at], other, &text[at + 1..]].concat();

            assert!(JoinToken::decode(&text[..at]).is_err(), "{at}");
            assert!(JoinToken::decode(&changed).is_err(), "{at}");
        }
    }
}
