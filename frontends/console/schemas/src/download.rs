//! The settings of a download over HTTP: authorities, proxy and timeouts.

use std::env;
use std::sync::Arc;
use std::time::Duration;

use ureq::config::ConfigBuilder;
use ureq::http::Uri;
use ureq::tls::{Certificate, TlsConfig};
use ureq::typestate::AgentScope;
use ureq::{Agent, Proxy};

/// Timeout of each step of a request. The lookup of a name has the resolver's own, since it takes
/// longer than this while the first name server is down.
const STEP_TIMEOUT: Option<Duration> = Some(Duration::from_secs(5));

/// The settings for downloads from `url`, of schemas or of the keys for bearer tokens. They trust
/// the system's authorities, or those in `SSL_CERT_FILE`.
pub fn download_config(url: &str) -> ConfigBuilder<AgentScope> {
    let roots = rustls_native_certs::load_native_certs().certs;
    let roots = roots
        .iter()
        .map(|root| Certificate::from_der(root).to_owned());
    let tls = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(Arc::new(milonga_host::tls::ring_provider()))
        .root_certs(roots.into());

    Agent::config_builder()
        .tls_config(tls.build())
        .proxy(proxy_for(url))
        .timeout_connect(STEP_TIMEOUT)
        .timeout_send_request(STEP_TIMEOUT)
        .timeout_recv_response(STEP_TIMEOUT)
        .timeout_recv_body(STEP_TIMEOUT)
}

/// The proxy in the variable of the URL's scheme, as in curl. ureq would take any variable that is
/// set.
fn proxy_for(url: &str) -> Option<Proxy> {
    let uri: Uri = url.parse().ok()?;
    if Proxy::try_from_env()?.is_no_proxy(&uri) {
        return None;
    }

    let own = format!("{}_proxy", uri.scheme_str()?);
    let names = [&own, &own.to_uppercase(), "all_proxy", "ALL_PROXY"];
    let mut values = names.into_iter().flat_map(env::var);
    values.find_map(|value| Proxy::new(&value).ok())
}
