//! The clients for the buckets of each maker, with their settings from the environment's variables.

use std::str::FromStr;

use milonga_archive::backup::{SharedStore, StoreError};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as S3Key, Checksum};
use object_store::azure::{AzureConfigKey as AzureKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey as GoogleKey};
use object_store::list::PaginatedListStore;
use object_store::path::Path;
use object_store::{ClientConfigKey, ClientOptions, ObjectStore, RetryConfig};

use crate::bucket::BucketStore;
use crate::errors::{StoreMaker, StoreServer, root_cause};

/// The names and values of a process's environment.
pub(crate) type Variables = [(String, String)];

const AMAZON: StoreMaker = StoreMaker {
    name: "Amazon S3",
    variables: "AWS_",
    endpoint: "AWS_ENDPOINT_URL",
    credentials: "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
};
const GOOGLE: StoreMaker = StoreMaker {
    name: "Google Cloud Storage",
    variables: "GOOGLE_",
    endpoint: "GOOGLE_BASE_URL",
    credentials: "GOOGLE_APPLICATION_CREDENTIALS",
};
const AZURE: StoreMaker = StoreMaker {
    name: "Azure Blob Storage",
    variables: "AZURE_",
    endpoint: "AZURE_STORAGE_ENDPOINT",
    credentials: "AZURE_STORAGE_ACCOUNT_KEY",
};

pub(crate) fn open_s3(
    bucket: &str,
    prefix: &str,
    variables: &Variables,
) -> Result<SharedStore, StoreError> {
    let builder = AmazonS3Builder::new()
        .with_client_options(client_options())
        // A bucket with Object Lock takes no object without a checksum. The signature has this one.
        .with_checksum_algorithm(Checksum::SHA256);
    let mut builder = settings(&AMAZON, variables)?
        .fold(builder, |builder, (key, value)| {
            builder.with_config(key, value)
        })
        .with_bucket_name(bucket)
        .with_retry(no_retries());

    let setting = |key| builder.get_config_value(&key);
    let endpoint = setting(S3Key::S3Endpoint).or(setting(S3Key::Endpoint));
    let server = check_server(&AMAZON, endpoint, setting(S3Key::AccessKeyId).is_some())?;
    if !setting(S3Key::Region).is_none_or(|region| consists_of(&region, "-_.")) {
        let why = "AWS_REGION is invalid; expected a name, e.g. `eu-west-1`";
        return Err(StoreError::Refused(why.to_owned()));
    }

    if server.is_plain() {
        // A small image has no root certificates, and only a web identity needs them now.
        let needs_none = setting(S3Key::WebIdentityTokenFile).is_none();
        builder = builder.with_allow_http(true).with_config(
            S3Key::Client(ClientConfigKey::NoSystemCertificates),
            needs_none.to_string(),
        );
    }
    finish(builder.build(), prefix, server)
}

pub(crate) fn open_google(
    bucket: &str,
    prefix: &str,
    variables: &Variables,
) -> Result<SharedStore, StoreError> {
    let builder = GoogleCloudStorageBuilder::new()
        .with_client_options(client_options())
        // Objects are deleted one by one, for which a batch is only a detour.
        .with_disable_bulk_delete(true);
    let builder = settings(&GOOGLE, variables)?
        .fold(builder, |builder, (key, value)| {
            builder.with_config(key, value)
        })
        .with_bucket_name(bucket)
        .with_retry(no_retries());

    let credentials = [
        GoogleKey::ApplicationCredentials,
        GoogleKey::ServiceAccount,
        GoogleKey::ServiceAccountKey,
        GoogleKey::BearerToken,
    ];
    let has_credentials = (credentials.iter()).any(|key| builder.get_config_value(key).is_some());
    let endpoint = builder.get_config_value(&GoogleKey::BaseUrl);
    let server = check_server(&GOOGLE, endpoint, has_credentials)?;

    let allows_http = GoogleKey::Client(ClientConfigKey::AllowHttp);
    let builder = builder.with_config(allows_http, server.is_plain().to_string());
    finish(builder.build(), prefix, server)
}

pub(crate) fn open_azure(
    container: &str,
    prefix: &str,
    variables: &Variables,
) -> Result<SharedStore, StoreError> {
    let mut builder = MicrosoftAzureBuilder::new().with_client_options(client_options());
    // App Service and Container Apps name the source of their managed identity in this way.
    if let Some((_, url)) = (variables.iter()).find(|(name, _)| name == "IDENTITY_ENDPOINT") {
        builder = builder.with_msi_endpoint(url);
    }
    let builder = settings(&AZURE, variables)?
        .fold(builder, |builder, (key, value)| {
            builder.with_config(key, value)
        })
        .with_container_name(container)
        .with_retry(no_retries());

    let account = builder.get_config_value(&AzureKey::AccountName);
    if !account.is_some_and(|name| consists_of(&name, "")) {
        let why = "expected the name of a storage account in AZURE_STORAGE_ACCOUNT_NAME";
        return Err(StoreError::Refused(why.to_owned()));
    }

    let credentials = [
        AzureKey::AccessKey,
        AzureKey::SasKey,
        AzureKey::Token,
        AzureKey::ClientSecret,
    ];
    let has_credentials = (credentials.iter()).any(|key| builder.get_config_value(key).is_some());
    let endpoint = builder.get_config_value(&AzureKey::Endpoint);
    let server = check_server(&AZURE, endpoint, has_credentials)?;

    let builder = builder.with_allow_http(server.is_plain());
    finish(builder.build(), prefix, server)
}

fn client_options() -> ClientOptions {
    // An error means that this process has a provider already.
    let _ = milonga_host::tls::ring_provider().install_default();
    ClientOptions::new().with_timeout_disabled()
}

fn no_retries() -> RetryConfig {
    RetryConfig {
        max_retries: 0,
        ..RetryConfig::default()
    }
}

/// The settings among the variables of `maker`. It refuses a value that fits no request.
fn settings<'a, Key: FromStr>(
    maker: &StoreMaker,
    variables: &'a Variables,
) -> Result<impl Iterator<Item = (Key, &'a str)>, StoreError> {
    let mut settings = vec![];
    for (name, value) in variables {
        if name.starts_with(maker.variables)
            && let Ok(key) = name.to_ascii_lowercase().parse()
        {
            // JSON and PEM have lines.
            let is_document = value.trim_start().starts_with(['{', '-']);
            if !is_document && value.contains(char::is_control) {
                let why = format!("{name} has a line break or another control character");
                return Err(StoreError::Refused(why));
            }
            settings.push((key, value.as_str()));
        }
    }
    Ok(settings.into_iter())
}

/// Refuses an endpoint that fits no request, or that messages must not show.
fn check_server(
    maker: &'static StoreMaker,
    endpoint: Option<String>,
    has_credentials: bool,
) -> Result<StoreServer, StoreError> {
    if !endpoint.as_deref().is_none_or(is_plain_url) {
        return Err(StoreError::Refused(format!(
            "{} is invalid; expected a URL without credentials, e.g. `http://127.0.0.1:8333`",
            maker.endpoint
        )));
    }
    Ok(StoreServer {
        maker,
        endpoint,
        has_credentials,
    })
}

fn is_plain_url(text: &str) -> bool {
    (text.starts_with("http://") || text.starts_with("https://"))
        && consists_of(text, ":/.-_[]~%")
        && reqwest::Url::parse(text).is_ok()
}

fn consists_of(text: &str, signs: &str) -> bool {
    text.chars()
        .all(|sign| sign.is_ascii_alphanumeric() || signs.contains(sign))
}

fn finish<C: ObjectStore + PaginatedListStore>(
    client: object_store::Result<C>,
    prefix: &str,
    server: StoreServer,
) -> Result<SharedStore, StoreError> {
    let StoreMaker {
        name, variables, ..
    } = server.maker;
    let invalid = |why: &dyn std::error::Error| {
        StoreError::Refused(format!(
            "no client for {name}: {}; check the {variables}* variables, and SSL_CERT_FILE for https",
            root_cause(why)
        ))
    };
    Ok(SharedStore::new(BucketStore {
        client: client.map_err(|why| invalid(&why))?,
        prefix: Path::parse(prefix).map_err(|why| invalid(&why))?,
        server,
    }))
}
