//! Transactions with keys below `milonga:`, which send records and commit offsets.
//!
//! - AUTH-27 A step needs the grants that Kafka's protocol asks for, and none on its key. While the
//!   keyspace stores such keys, they need the grants of any other key.

use std::sync::Arc;

use milonga_frontend_server::login::Rights;
use milonga_frontend_server::write_rates::WriteRates;
use milonga_objects::OpenError;
use milonga_objects::users::Resource;
use milonga_store::StoreError;
use milonga_store::keys::error::EtcdError;
use milonga_store::keys::limits::RequestLimits;
use milonga_store::transaction::{Transactor, TransactorLifetime, steps};

use super::access::Access;
use super::replica::{Answer, PROPOSALS_FAILED, Replica, outcome, unavailable};
use crate::protocol::{TxnRequest, TxnResponse};

pub(super) struct StepRunner {
    pub(super) transactor: Arc<Transactor>,
    rates: WriteRates,
}

impl StepRunner {
    pub(super) fn new(replica: &Replica, keyspace: &str) -> Self {
        let objects = replica.view().objects();
        Self {
            transactor: Arc::new(Transactor::new(
                objects,
                keyspace,
                TransactorLifetime::Server,
            )),
            rates: WriteRates::new(&replica.host().clock),
        }
    }

    pub(super) async fn run(
        &self,
        access: &Access,
        request: TxnRequest,
        limits: RequestLimits,
    ) -> Answer<TxnResponse> {
        let transaction = steps::decode(request, limits).map_err(etcd_error)?;
        let check =
            |rights: &Rights| transaction.check_rights(&|action, it| rights.allows(action, it));

        let mut denial = None;
        let admitted = access.admit_if(|rights| {
            denial = check(rights).err();
            denial.is_none()
        });
        let mut admission = match (admitted.await, denial) {
            (Err(EtcdError::PermissionDenied), Some(named)) => return Err(etcd_error(named)),
            (admitted, _) => admitted?,
        };
        if let Some(rights) = admission.rights() {
            self.rates
                .admit(rights, transaction.record_bytes())
                .await
                .or(Err(EtcdError::RateExceeded))?;
        }
        let admitted = self.transactor.admit(&transaction, access.account()).await;
        let _admitted = admitted.map_err(etcd_error)?;

        // The keys of a lease are checked only now.
        let traced = admission.rights().map(Rights::traced);
        let allows = |action, it: Resource<'_>| {
            traced
                .as_ref()
                .is_none_or(|rights| rights.allows(action, it))
        };
        let done = self.transactor.commit(&transaction, &allows).await;
        if let Some(rights) = traced.filter(|_| done.as_ref().is_err_and(StoreError::is_denial)) {
            rights.deny_traced();
        }
        let done = done.map_err(etcd_error)?;

        // AUTH-21. A refusal would claim that a write has not taken place.
        let confirmed = match admission.refresh().await {
            Ok(true) => admission.rights().map_or(Ok(()), |rights| {
                let checked = transaction.check_rights(&|action, it| rights.require(action, it));
                checked.map_err(etcd_error)
            }),
            unchanged => unchanged.map(drop),
        };
        match confirmed {
            Ok(()) => Ok(done.into_response()),
            Err(_) if done.position.is_some() => Err(EtcdError::TimedOut),
            Err(refusal) => Err(refusal),
        }
    }
}

fn etcd_error(error: StoreError) -> EtcdError {
    match error {
        StoreError::Keys(error) => error,
        StoreError::OverLimit(refusal) => refusal.into(),
        StoreError::Invalid(why) => EtcdError::InvalidStep(why),
        StoreError::Denied(_) => EtcdError::DeniedStep(error.to_string()),
        StoreError::UnknownTopic(_) | StoreError::OtherRevision(_) | StoreError::ReusedKey => {
            EtcdError::ImpossibleStep(error.to_string())
        }
        StoreError::Write(error) | StoreError::Open(OpenError::Decide(error)) => {
            metrics::counter!(PROPOSALS_FAILED).increment(1);
            outcome(error)
        }
        StoreError::UnderReplicated(_) => EtcdError::TimedOut,
        StoreError::Open(OpenError::Play(error)) => unavailable(&error),
        StoreError::Open(_) | StoreError::Unavailable(_) => {
            EtcdError::Unavailable(format!("etcdserver: not written: {error}"))
        }
    }
}
