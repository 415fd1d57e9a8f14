//! The server's side of SCRAM. `ring` does the cryptography. Pure.
//!
//! Source: RFC 5802, "SCRAM Authentication Exchange".

use base64::prelude::{BASE64_STANDARD, Engine};
use milonga_objects::users::{ScramHash, ScramMechanism};
use ring::{digest, hmac};
use subtle::ConstantTimeEq;

use super::{split_header, unescape};

/// The client's first message.
pub(crate) struct ScramHello<'a> {
    pub(crate) name: String,
    header: &'a str,
    bare: &'a str,
    nonce: &'a str,
}

/// An exchange that waits for the client's proof.
pub(crate) struct ScramChallenge {
    pub(crate) name: String,
    pub(crate) hash: ScramHash,
    /// The header, as the client has to repeat it.
    binding: String,
    nonce: String,
    /// The first two messages, which the proof covers.
    transcript: String,
}

impl<'a> ScramHello<'a> {
    pub(crate) fn parse(message: &'a str) -> Option<Self> {
        let (acts_as, bare) = split_header(message)?;
        let mut fields = bare.split(',');
        let name = unescape(fields.next()?.strip_prefix("n=")?)?;
        let nonce = fields.next()?.strip_prefix("r=")?;
        let header = message.strip_suffix(bare)?;
        (acts_as.is_empty() || acts_as == name).then_some(Self {
            name,
            header,
            bare,
            nonce,
        })
    }

    /// Returns the server's first message, too. Its part of the nonce must be unpredictable.
    pub(crate) fn challenge(self, hash: ScramHash, own_nonce: &str) -> (ScramChallenge, String) {
        let nonce = format!("{}{own_nonce}", self.nonce);
        let reply = format!(
            "r={nonce},s={},i={}",
            BASE64_STANDARD.encode(&hash.salt.0),
            hash.iterations
        );
        let challenge = ScramChallenge {
            name: self.name,
            hash,
            binding: BASE64_STANDARD.encode(self.header),
            nonce,
            transcript: format!("{},{reply}", self.bare),
        };
        (challenge, reply)
    }
}

impl ScramChallenge {
    /// The server's last message, if that of the client proves the password.
    pub(crate) fn verify(&self, message: &str) -> Option<String> {
        let (covered, proof) = message.rsplit_once(",p=")?;
        let mut fields = covered.split(',');
        // Older releases of librdkafka put their own nonce before the whole one.
        let is_answer = fields.next()?.strip_prefix("c=")? == self.binding
            && fields.next()?.strip_prefix("r=")?.ends_with(&self.nonce);

        let algorithm = match self.hash.mechanism {
            ScramMechanism::Sha256 => hmac::HMAC_SHA256,
            ScramMechanism::Sha512 => hmac::HMAC_SHA512,
        };
        let transcript = format!("{},{covered}", self.transcript);
        let sign = |key: &[u8]| hmac::sign(&hmac::Key::new(algorithm, key), transcript.as_bytes());
        let mut client_key = BASE64_STANDARD.decode(proof).ok()?;
        for (byte, mask) in client_key
            .iter_mut()
            .zip(sign(&self.hash.stored_key.0).as_ref())
        {
            *byte ^= mask;
        }

        let stored_key = digest::digest(algorithm.digest_algorithm(), &client_key);
        let is_proved = bool::from(stored_key.as_ref().ct_eq(&self.hash.stored_key.0));
        (is_answer && is_proved).then(|| {
            format!(
                "v={}",
                BASE64_STANDARD.encode(sign(&self.hash.server_key.0))
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use milonga_frontend_server::login::passwords::scram_hash;

    use super::*;

    /// The test vector of RFC 7677.
    #[test]
    fn a_proof_counts_only_for_its_password_and_its_nonce() {
        let nonce = "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
        let proof = "dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=";
        let verify = |password: &str, own_nonce| {
            let salt = BASE64_STANDARD.decode("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap();
            let hash = scram_hash(ScramMechanism::Sha256, password.as_bytes(), salt, 4_096);
            let hello = ScramHello::parse("n,,n=user,r=rOprNGfwEbeRWgbNEkqO").unwrap();
            hello
                .challenge(hash, own_nonce)
                .0
                .verify(&format!("c=biws,r=rOprNGfwEbeRWgbNEkqO{nonce},p={proof}"))
        };

        assert_eq!(
            verify("pencil", nonce).unwrap(),
            "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="
        );
        assert_eq!(verify("pen", nonce), None);
        assert_eq!(verify("pencil", "another"), None);
    }
}
