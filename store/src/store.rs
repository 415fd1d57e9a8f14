//! The entry point for programs and tools.

use milonga_client::Log;
use milonga_objects::{Objects, OpenError};

use crate::keys::DEFAULT_KEYSPACE;
use crate::keys::client::KeyClient;
use crate::keys::keyspace::Keyspace;
use crate::topics::outbox::Topic;
use crate::topics::{DEFAULT_NAMESPACE, namespace_admin};

/// The keys and topics of one cluster. Clones share the copies that this process has replayed.
#[derive(Clone)]
pub struct Store {
    objects: Objects,
}

impl Store {
    /// Creates a store on `log`. Sends no request.
    pub fn new(log: &Log) -> Self {
        let objects = Objects::new(log);
        objects.register::<Keyspace>();
        namespace_admin::register(&objects);
        Self { objects }
    }

    /// The objects of the log, for transactions, and for maps or locks beside the keys and topics.
    /// They can decide the transactions of front ends, and write snapshots of all but partitions.
    pub fn objects(&self) -> &Objects {
        &self.objects
    }

    /// Opens the default keyspace, and creates it if there is none. [`KeyClient::open`] opens
    /// others.
    ///
    /// # Errors
    /// [`OpenError`].
    pub async fn keys(&self) -> Result<KeyClient, OpenError> {
        KeyClient::open(&self.objects, DEFAULT_KEYSPACE).await
    }

    /// Opens a topic of the default namespace; `None` if no Kafka client has created it.
    /// [`Topic::open`] opens those of others.
    ///
    /// # Errors
    /// [`OpenError`].
    pub async fn topic(&self, name: &str) -> Result<Option<Topic>, OpenError> {
        Topic::open(&self.objects, DEFAULT_NAMESPACE, name).await
    }
}
