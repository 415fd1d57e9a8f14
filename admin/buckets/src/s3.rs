//! A bucket of S3 as a store: its settings from the `AWS_*` variables, and its errors.

use std::time::Duration;

use milonga_admin::backup::StoreError;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::path::Path;
use object_store::{ClientConfigKey, Error, RetryConfig};

use crate::objects::{PrefixedObjects, root_cause};

/// Limits of the retries of one request. A continuous backup repeats its whole round after them.
const RETRIES_MAX: usize = 5;
const RETRY_TIME_MAX: Duration = Duration::from_secs(10);
const CREDENTIALS: &str = "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";

pub(crate) fn open(bucket: &str, prefix: &str) -> Result<PrefixedObjects, StoreError> {
    // An error means that this process has a provider already.
    let _ = milonga_host::tls::ring_provider().install_default();
    let retry = RetryConfig {
        max_retries: RETRIES_MAX,
        retry_timeout: RETRY_TIME_MAX,
        ..RetryConfig::default()
    };
    let mut builder = AmazonS3Builder::from_env()
        .with_bucket_name(bucket)
        .with_retry(retry);

    let setting = |key| builder.get_config_value(&key);
    let endpoint = setting(Key::S3Endpoint).or(setting(Key::Endpoint));
    check_settings(&builder, endpoint.as_deref())?;
    let has_keys = setting(Key::AccessKeyId).is_some();

    if endpoint
        .as_ref()
        .is_some_and(|it| it.starts_with("http://"))
    {
        // A small image has no root certificates, and only a web identity needs them now.
        let is_plain = setting(Key::WebIdentityTokenFile).is_none();
        builder = builder.with_allow_http(true).with_config(
            Key::Client(ClientConfigKey::NoSystemCertificates),
            is_plain.to_string(),
        );
    }

    let invalid = |why: &dyn std::error::Error| {
        StoreError::Refused(format!(
            "no client for S3: {}; check the AWS_* variables, and SSL_CERT_FILE for https",
            root_cause(why)
        ))
    };
    let server = endpoint.unwrap_or_else(|| "Amazon S3".to_owned());
    Ok(PrefixedObjects {
        store: Box::new(builder.build().map_err(|why| invalid(&why))?),
        prefix: Path::parse(prefix).map_err(|why| invalid(&why))?,
        explain: Box::new(move |error| explain(&error, &server, has_keys)),
    })
}

/// Refuses values that fit no request, and an endpoint that messages must not show.
fn check_settings(builder: &AmazonS3Builder, endpoint: Option<&str>) -> Result<(), StoreError> {
    let refuse = |why: &str| Err(StoreError::Refused(why.to_owned()));
    let consists_of = |text: &str, signs: &str| {
        text.chars()
            .all(|it| it.is_ascii_alphanumeric() || signs.contains(it))
    };
    let is_url = |it: &str| {
        (it.starts_with("http://") || it.starts_with("https://"))
            && consists_of(it, ":/.-_[]~%")
            && reqwest::Url::parse(it).is_ok()
    };

    if !endpoint.is_none_or(is_url) {
        return refuse(
            "AWS_ENDPOINT_URL is invalid; expected a URL without credentials, e.g. `http://127.0.0.1:8333`",
        );
    }
    if !builder
        .get_config_value(&Key::Region)
        .is_none_or(|it| consists_of(&it, "-_."))
    {
        return refuse("AWS_REGION is invalid; expected a name, e.g. `eu-west-1`");
    }
    let secrets = [Key::AccessKeyId, Key::SecretAccessKey, Key::Token]
        .map(|key| builder.get_config_value(&key));
    if secrets
        .iter()
        .flatten()
        .any(|it| it.contains(char::is_control))
    {
        return refuse(
            "a key or token in the AWS_* variables has a line break or another control character",
        );
    }
    Ok(())
}

/// Shows only the code of a server's answer: its body may repeat the request, with the token.
fn explain(error: &Error, server: &str, has_keys: bool) -> StoreError {
    let cause = root_cause(error);
    let code = cause
        .split_once("<Code>")
        .and_then(|(_, rest)| rest.split('<').next());
    let fix = match code {
        Some("NoSuchBucket") => "create the bucket first".to_owned(),
        Some("InvalidAccessKeyId" | "SignatureDoesNotMatch" | "InvalidToken" | "ExpiredToken") => format!("check {CREDENTIALS}"),
        Some("AccessDenied") => "a restore needs the rights to list and get objects, a backup also those to put and delete them".to_owned(),
        Some("AuthorizationHeaderMalformed" | "PermanentRedirect") => "check AWS_REGION".to_owned(),
        Some("RequestTimeTooSkewed") => "check the clock of this machine".to_owned(),
        Some("NotImplemented") => return StoreError::Unfit("it lacks a request that they need"),
        None if cause.contains("UnknownIssuer") => return StoreError::Unavailable(format!(
            "the certificate of {server} is from an unknown authority (UnknownIssuer); set SSL_CERT_FILE to the PEM file of that authority"
        )),
        _ => {
            let before_body = cause.split(['<', '{', '\n']).next().unwrap_or_default();
            let why = code.unwrap_or(before_body.trim_end_matches([':', ' ']));
            return StoreError::Unavailable(if has_keys {
                format!("a request to {server} failed: {why}")
            } else {
                format!("{CREDENTIALS} are not set, and a request for the role of this machine, or to {server}, failed: {why}")
            });
        }
    };
    StoreError::Refused(format!(
        "{server} answers {}; {fix}",
        code.unwrap_or_default()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_body_of_an_answer_is_not_shown() {
        for code in ["SignatureDoesNotMatch", "InternalError"] {
            let body =
                format!("403: <Error><Code>{code}</Code><Request>token:hush</Request></Error>");
            let error = Error::Generic {
                store: "S3",
                source: body.into(),
            };

            let shown = explain(&error, "http://store", true).to_string();

            assert!(shown.contains(code) && !shown.contains("hush"), "{shown}");
        }
    }
}
