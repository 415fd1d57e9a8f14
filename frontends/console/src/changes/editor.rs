//! Makes a change with the store's own code.
//!
//! Each change loads its objects and drops them, as a command does. So the console keeps no replica
//! that could append or take memory between changes.

use std::sync::Arc;

use milonga_client::Log;
use milonga_frontend_server::login::{Principal, Rights, ServedData};
use milonga_frontend_server::write_rates::WriteRates;
use milonga_objects::{Object, Objects};
use milonga_store::keys::keyspace::Keyspace;
use milonga_store::limits::{Admitted, Demand, StoreLimits};
use milonga_store::namespace::{Namespace, OtherSettings, TopicWriter};
use milonga_store::topics::catalog::{Catalog, ENTRY_BYTES};
use milonga_store::topics::config::settings::{SettingChange, TopicSettings};
use milonga_store::topics::namespace_admin;
use milonga_store::topics::new_names::check_new_name;
use milonga_store::transaction::{Transactor, TransactorLifetime};
use milonga_store::{DEFAULT_KEYSPACE, DEFAULT_NAMESPACE};
use tokio::sync::{Mutex, Semaphore};

use super::error::ChangeError;
use super::policy::ChangePolicy;
use super::request::{ChangeRequest, KeyChange, NewRecord, TopicChange, check_source};

/// Changes that are being received, or wait for their turn.
const PENDING_MAX: usize = 16;

type Changed = Result<(), ChangeError>;

pub(crate) struct Editor {
    /// The console's only handle that may append.
    pub(super) log: Log,
    policy: ChangePolicy,
    rates: WriteRates,
    pub(super) pending: Arc<Semaphore>,
    /// Held during a change, since that may load a whole keyspace.
    pub(super) turn: Mutex<()>,
}

impl Editor {
    pub(crate) fn new(log: &Log, policy: ChangePolicy) -> Self {
        Self {
            log: log.clone(),
            policy,
            rates: WriteRates::new(&log.host().clock),
            pending: Arc::new(Semaphore::new(PENDING_MAX)),
            turn: Mutex::default(),
        }
    }

    /// Checks that a viewer may ask for changes at all.
    pub(crate) fn admit(&self, viewer: &Principal) -> Changed {
        self.policy.check(viewer, self.log.is_mirror())
    }

    pub(super) async fn apply(&self, request: ChangeRequest, rights: &Rights) -> Changed {
        let objects = Objects::new(&self.log);
        match request {
            ChangeRequest::Key(change) => Box::pin(write_key(&objects, change, rights)).await,
            ChangeRequest::Topic {
                namespace,
                name,
                change,
            } => {
                let rights = rights.serving(ServedData::Topics(namespace.clone()));
                change.check_rights(&name, &rights)?;
                let namespace = Box::pin(open_namespace(&objects, namespace)).await?;
                Box::pin(self.change_topic(&namespace, &name, change, &rights)).await
            }
        }
    }

    async fn change_topic(
        &self,
        namespace: &Namespace,
        topic: &str,
        change: TopicChange,
        rights: &Rights,
    ) -> Changed {
        match change {
            TopicChange::SendRecord(record) => self.send(namespace, topic, record, rights).await,
            TopicChange::CreateTopic {
                partitions,
                settings,
            } => {
                let _admitted = admit(namespace, rights, Demand::of_new_topic(partitions)).await?;
                create_topic(namespace, topic, partitions, settings).await
            }
            TopicChange::SetSetting { name, value } => {
                check_source(&namespace.current_topic(topic).await?.settings, rights)?;
                let changes = [(name, value.map_or(SettingChange::Reset, SettingChange::Set))];
                let changed =
                    namespace.configure_topic(topic, changes.into(), OtherSettings::Keep, false);
                Ok(changed.await?)
            }
            TopicChange::ResetGroup {
                group,
                partition,
                to,
            } => {
                let topics = [topic.to_owned()].into();
                let reset = namespace.plan_reset(&group, topics, partition.as_slice(), to.choice());
                let reset = reset.await?;
                let demand = Demand {
                    group_bytes: ENTRY_BYTES + group.len() as u64,
                    ..Demand::default()
                };
                let _admitted = admit(namespace, rights, demand).await?;
                Ok(namespace.reset_group(&group, &reset).await?)
            }
        }
    }

    async fn send(
        &self,
        namespace: &Namespace,
        topic: &str,
        new: NewRecord,
        rights: &Rights,
    ) -> Changed {
        let mut writer = TopicWriter::open(namespace, topic, new.partition).await?;
        let record = new.into_record();
        let admitted = self.rates.admit(rights, record.bytes()).await;
        admitted.map_err(ChangeError::unavailable)?;
        let _admitted = admit(namespace, rights, Demand::of_records(1, record.bytes())).await?;

        let packed = writer.pack(vec![record]).await?;
        Ok(writer.write(packed).await?)
    }
}

/// Applies the limits of the viewer.
async fn admit(
    namespace: &Namespace,
    rights: &Rights,
    demand: Demand,
) -> Result<Admitted, ChangeError> {
    let limits = StoreLimits::new(namespace.objects(), DEFAULT_KEYSPACE, &namespace.name);
    Ok(limits.admit(rights.account().as_ref(), || demand).await?)
}

/// Only the default one is created, since no grant covers the names of namespaces.
async fn open_namespace(objects: &Objects, name: String) -> Result<Namespace, ChangeError> {
    let found = objects.look_up(&name).await?;
    if !found.map_or(name == DEFAULT_NAMESPACE, |it| it.kind == Catalog::KIND) {
        return Err(ChangeError::NotFound("namespace"));
    }

    namespace_admin::register(objects);
    Ok(Namespace::open(objects, name).await?)
}

async fn create_topic(
    namespace: &Namespace,
    name: &str,
    partitions: i32,
    settings: TopicSettings,
) -> Changed {
    let created = namespace.create_topic(name, partitions, settings).await;
    if created.as_ref().is_err_and(|it| it.message.is_some()) && check_new_name(name).is_ok() {
        // KAFKA-12. The refusal is the error to show.
        let _ = namespace.note_refusal(name).await;
    }

    let kept = namespace
        .keep_changes(name, &created?, namespace.objects())
        .await;
    kept.map_err(ChangeError::Incomplete)
}

async fn write_key(objects: &Objects, change: KeyChange, rights: &Rights) -> Changed {
    let name = change.keyspace.clone();
    let found = objects.look_up(&name).await?;
    let served = found
        .as_ref()
        .map(|entry| ServedData::Keyspace(entry.stream, name.clone()));
    let rights = rights.serving(served.unwrap_or(ServedData::Streams));

    let transaction = change.into_transaction();
    transaction.check_rights(&|action, it| rights.allows(action, it))?;
    if !found.map_or(name == DEFAULT_KEYSPACE, |it| it.kind == Keyspace::KIND) {
        return Err(ChangeError::NotFound("keyspace of etcd"));
    }

    let transactor = Transactor::new(objects, &name, TransactorLifetime::Program);
    let account = rights.account();
    let _admitted = transactor.admit(&transaction, account.as_ref()).await?;
    let outcome = transactor
        .transact(&transaction, &|action, it| rights.allows(action, it))
        .await?;
    outcome.succeeded.then_some(()).ok_or(ChangeError::Conflict(
        "the key exists already, or has changed since it was shown; open it again",
    ))
}
