//! The addresses of hosts that are known by name.
//!
//! - QUIC-8 Only the first lookup of a name is waited for, and no timeout of a connection includes
//!   it. Later ones run aside, and the last addresses serve until one of them finds others.
//!
//! A lookup takes five seconds or more while the first name server is down, and a failover needs
//! new connections at once.

use std::fmt;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::num::NonZeroUsize;
use std::sync::{Arc, LazyLock};

use foldhash::fast::FixedState;
use lru::LruCache;
use milonga_wire::Address;

use crate::sync::{Mutex, watch};

/// Names whose addresses are remembered.
const NAMES_MAX: NonZeroUsize = NonZeroUsize::new(4_096).expect("it is not 0");

/// Looks up `host:port`. It may block.
type Resolver = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// Looks up names, and remembers their addresses. The default is the system's resolver, with one
/// memory for all transports of the process.
#[derive(Clone)]
pub struct NameCache {
    resolver: Arc<Resolver>,
    names: Arc<Mutex<LruCache<String, watch::Sender<NameRecord>, FixedState>>>,
}

/// All that the lookups of one name have found.
#[derive(Default)]
struct NameRecord {
    /// The result of the last lookup that found any.
    addresses: Vec<SocketAddr>,
    /// The reason why the last lookup found none.
    failure: String,
    is_pending: bool,
}

/// The addresses of one peer, which a lookup may be about to change.
pub(crate) struct PeerAddresses(watch::Receiver<NameRecord>);

impl Default for NameCache {
    fn default() -> Self {
        static SYSTEM: LazyLock<NameCache> =
            LazyLock::new(|| NameCache::new(|name| Ok(name.to_socket_addrs()?.collect())));
        SYSTEM.clone()
    }
}

impl fmt::Debug for NameCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NameCache").finish_non_exhaustive()
    }
}

impl NameCache {
    pub(crate) fn new(
        resolver: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static,
    ) -> Self {
        let names = LruCache::with_hasher(NAMES_MAX, FixedState::default());
        Self {
            resolver: Arc::new(resolver),
            names: Arc::new(Mutex::new(names)),
        }
    }

    /// Waits until the addresses of `address` are known, or its first lookup has failed. A call
    /// that is not repeated needs this, since its own timeout may be shorter than a lookup.
    pub async fn await_lookup(&self, address: &Address) {
        // The call reports a failure.
        let _ = self.look_up(address).latest().await;
    }

    /// Starts a lookup of `address`, unless that has no name, or one is running.
    pub(crate) fn look_up(&self, address: &Address) -> PeerAddresses {
        let name = address.socket();
        if let Ok(numeric) = name.parse() {
            let (_, fixed) = watch::channel(NameRecord {
                addresses: vec![numeric],
                ..NameRecord::default()
            });
            return PeerAddresses(fixed);
        }

        let mut names = self.names.lock();
        let record = names.get_or_insert(name.to_owned(), watch::Sender::default);
        if !record.borrow().is_pending {
            record.send_modify(|record| record.is_pending = true);
            self.spawn_lookup(name.to_owned(), record);
        }
        PeerAddresses(record.subscribe())
    }

    /// Uses a thread of its own, since a runtime would wait for the lookup when it ends.
    fn spawn_lookup(&self, name: String, record: &watch::Sender<NameRecord>) {
        let (resolver, shared) = (Arc::clone(&self.resolver), record.clone());
        let thread = std::thread::Builder::new().name("lookup".to_owned());
        let spawned = thread.spawn(move || {
            let found = resolver(&name);
            shared.send_modify(|record| record.finish_lookup(found));
        });
        if let Err(error) = spawned {
            record.send_modify(|record| record.finish_lookup(Err(error)));
        }
    }
}

impl NameRecord {
    fn finish_lookup(&mut self, found: io::Result<Vec<SocketAddr>>) {
        self.is_pending = false;
        match found {
            Ok(found) if found.is_empty() => {
                "its name has no address".clone_into(&mut self.failure);
            }
            Ok(found) => self.addresses = found,
            Err(error) => self.failure = format!("its name cannot be resolved: {error}"),
        }
    }
}

impl PeerAddresses {
    /// The last addresses. Waits for the lookup only if there have never been any.
    pub(crate) async fn latest(&mut self) -> Result<Vec<SocketAddr>, String> {
        let is_known = |record: &NameRecord| !record.addresses.is_empty() || !record.is_pending;
        let known = self.0.wait_for(is_known).await;
        known.map_err(|_| "the lookup of its name has ended")?;

        let record = self.0.borrow();
        if record.addresses.is_empty() {
            return Err(record.failure.clone());
        }
        Ok(record.addresses.clone())
    }

    /// Ends only if a lookup finds an address that is not among `tried`.
    pub(crate) async fn await_new(&mut self, tried: &[SocketAddr]) {
        let has_new = |record: &NameRecord| {
            let mut found = record.addresses.iter();
            found.any(|address| !tried.contains(address))
        };
        if self.0.wait_for(has_new).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
