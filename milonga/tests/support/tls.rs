//! Connections to front ends over TLS.

use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned, version};

pub(crate) type TlsStream = StreamOwned<ClientConnection, TcpStream>;

/// Connects to `host` at `address`, with the certificate of `who` from the folder `certs`.
pub(crate) fn connect(certs: &Path, who: Option<&str>, host: &str, address: &str) -> TlsStream {
    let read = |name: &str| std::fs::read(certs.join(name)).unwrap();
    let mut roots = RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_slice(&read("ca.pem")).unwrap())
        .unwrap();
    // `etcdctl` 3.5.1 speaks this version.
    let builder = ClientConfig::builder_with_provider(Arc::new(milonga_host::tls::ring_provider()))
        .with_protocol_versions(&[&version::TLS12])
        .unwrap()
        .with_root_certificates(roots);
    let config = match who {
        Some(who) => {
            let certificate = CertificateDer::from_pem_slice(&read(&format!("{who}.pem"))).unwrap();
            let key = PrivateKeyDer::from_pem_slice(&read(&format!("{who}.key"))).unwrap();
            builder
                .with_client_auth_cert(vec![certificate], key)
                .unwrap()
        }
        None => builder.with_no_client_auth(),
    };
    let name = host.to_owned().try_into().unwrap();
    let tls = ClientConnection::new(Arc::new(config), name).unwrap();
    let tcp = TcpStream::connect(address).unwrap();
    tcp.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    StreamOwned::new(tls, tcp)
}
