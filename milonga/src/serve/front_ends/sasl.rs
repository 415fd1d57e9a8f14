//! The flags for logins of Kafka's clients, and the source of the keys for bearer tokens.

use std::path::PathBuf;
use std::time::Duration;

use milonga_host::Clock;
use milonga_host::fs::read_regular;
use milonga_kafka::{ExpectedClaims, SaslOptions, TokenIssuer, check_key_set};
use milonga_schemas::download_config;

const KEY_SET_BYTES_MAX: u64 = 1 << 20;

#[derive(Clone, Debug, clap::Args)]
pub(super) struct SaslFlags {
    /// Accepts bearer tokens that are signed with a key of this JWKS: an https URL, or a file.
    #[arg(long, value_name = "URL|FILE", value_parser = KeySource::parse, requires_all = ["oauth_issuer", "oauth_audience"])]
    oauth_jwks: Option<KeySource>,
    /// Issuer (`iss`) that a bearer token must name.
    #[arg(long, value_name = "TEXT", requires = "oauth_jwks")]
    oauth_issuer: Option<String>,
    /// Audience that a bearer token must name.
    #[arg(long, value_name = "TEXT", requires = "oauth_jwks")]
    oauth_audience: Option<String>,
    /// Claim of a bearer token that has its audience, such as `client_id` for Amazon Cognito.
    #[arg(
        long,
        value_name = "NAME",
        default_value = "aud",
        requires = "oauth_jwks"
    )]
    oauth_audience_claim: String,
    /// Claim of a bearer token that has the name of its user.
    #[arg(
        long,
        value_name = "NAME",
        default_value = "sub",
        requires = "oauth_jwks"
    )]
    oauth_user_claim: String,
    /// Time after which a client of SASL must log in again, such as `1h`.
    #[arg(long, value_name = "TIME", value_parser = parse_session)]
    reauthenticate_after: Option<Duration>,
}

impl SaslFlags {
    pub(super) fn accepts_tokens(&self) -> bool {
        self.oauth_jwks.is_some()
    }

    pub(super) async fn open(self, clock: &Clock) -> SaslOptions {
        let mut options = SaslOptions {
            issuer: None,
            session_max: self.reauthenticate_after,
        };
        if let (Some(source), Some(issuer), Some(audience)) =
            (self.oauth_jwks, self.oauth_issuer, self.oauth_audience)
        {
            let expected = ExpectedClaims {
                issuer,
                audience,
                audience_claim: self.oauth_audience_claim,
                user_claim: self.oauth_user_claim,
            };
            options.issuer =
                Some(TokenIssuer::open(expected, Box::new(move || source.load()), clock).await);
        }
        options
    }
}

#[derive(Clone, Debug)]
enum KeySource {
    Url(String),
    File(PathBuf),
}

impl KeySource {
    fn parse(text: &str) -> Result<Self, String> {
        match text.split_once("://") {
            Some(("https", _)) => Ok(Self::Url(text.to_owned())),
            Some(_) => Err("expected an https URL, or the path of a file".to_owned()),
            None => {
                let file = Self::File(text.into());
                check_key_set(&file.load()?)?;
                Ok(file)
            }
        }
    }

    fn load(&self) -> Result<String, String> {
        match self {
            Self::Url(url) => download(url).map_err(|why| why.to_string()),
            Self::File(path) => read_regular(path).map_err(|why| why.to_string()),
        }
    }
}

fn download(url: &str) -> Result<String, ureq::Error> {
    let config = download_config(url).https_only(true);
    let body = config.build().new_agent().get(url).call()?.into_body();
    body.into_with_config()
        .limit(KEY_SET_BYTES_MAX)
        .read_to_string()
}

fn parse_session(text: &str) -> Result<Duration, &'static str> {
    let time = humantime::parse_duration(text).ok();
    time.filter(|it| (1..=365 * 86_400).contains(&it.as_secs()))
        .ok_or("expected a time from 1s to 365d")
}
