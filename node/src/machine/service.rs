//! Answers the requests to the machine itself, and leads other connections to its servers.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use milonga_certs::certificate_text;
use milonga_client::Log;
use milonga_client::control::membership::admit_machine;
use milonga_host::certificates::digest;
use milonga_host::net::NetworkRequest;
use milonga_host::{Responder, Service};
use milonga_wire::limits::TOKEN_SECONDS_MAX;
use milonga_wire::{
    Address, Caller, DecidedLayout, Identity, JoinGrant, JoinRequest, Layout, LayoutReply,
    LayoutRequest, MachineDescription, MachineReply, MachineRequest, MachineServer, MachineState,
    Refusal, Reply, Request, Role, SecretText, TermProgress, TrustRecord, admit,
};
use tokio::sync::Semaphore;

use super::servers::MachineServers;
use super::token::JoinToken;
use super::trust::check_recipient;
use crate::config::MachineConfig;
use crate::error::NodeError;
use crate::front_end::SupervisedFrontend;
use crate::platform::{MachineFiles, MachineTrust, Platform};

/// Deadline of the term that admits a machine.
const ADMISSION_DEADLINE: Duration = Duration::from_secs(8);
/// Requests that may wait for the disk or for a term.
const WAITING_MAX: usize = 64;
/// Other machines that are remembered, and that the cluster file names.
const PEERS_MAX: usize = 5;

pub(super) struct MachineService {
    /// Weak reference to this service, for its tasks.
    service: Weak<Self>,
    log: Log,
    address: Address,
    servers: Arc<MachineServers>,
    files: Arc<dyn MachineFiles>,
    trust: Option<Arc<dyn MachineTrust>>,
    is_new: AtomicBool,
    is_serving: AtomicBool,
    was_reached: AtomicBool,
    room: Arc<Semaphore>,
    /// Set once the machine has entered its cluster.
    pub(super) front_ends: OnceLock<Vec<SupervisedFrontend>>,
}

/// All that answers at the machine's port.
struct MachinePort {
    machine: Arc<dyn Service>,
    servers: Arc<MachineServers>,
}

impl Service for MachinePort {
    fn serve(&self, caller: &Caller, request: NetworkRequest, respond: Responder) {
        self.machine.serve(caller, request, respond);
    }

    fn route(&self, server: MachineServer) -> Option<Arc<dyn Service>> {
        self.servers.route(server)
    }
}

impl MachineService {
    pub(super) fn new(
        log: &Log,
        config: &MachineConfig,
        servers: &Arc<MachineServers>,
    ) -> Arc<Self> {
        Arc::new_cyclic(|service| Self {
            service: Weak::clone(service),
            log: log.with_deadline(ADMISSION_DEADLINE),
            address: config.address.clone(),
            servers: Arc::clone(servers),
            files: Arc::clone(&config.files),
            trust: config.files.trust(),
            is_new: config.files.is_new().into(),
            is_serving: false.into(),
            was_reached: false.into(),
            room: Arc::new(Semaphore::new(WAITING_MAX)),
            front_ends: OnceLock::new(),
        })
    }

    /// The service for the machine's port.
    pub(super) fn port(
        self: &Arc<Self>,
        platform: &dyn Platform,
    ) -> Result<Arc<dyn Service>, NodeError> {
        let machine = platform.observe(&self.log.caller().name, self.clone())?;
        let servers = Arc::clone(&self.servers);
        Ok(Arc::new(MachinePort { machine, servers }))
    }

    pub(super) fn set_serving(&self, is_serving: bool) {
        self.is_new.store(false, Ordering::Relaxed);
        self.is_serving.store(is_serving, Ordering::Relaxed);
    }

    pub(super) fn is_serving(&self) -> bool {
        self.is_serving.load(Ordering::Relaxed)
    }

    /// True if another machine has called this one since its start.
    pub(super) fn was_reached(&self) -> bool {
        self.was_reached.load(Ordering::Relaxed)
    }

    pub(super) fn describe(&self) -> MachineDescription {
        let (units, next_unit) = self.servers.units();
        MachineDescription {
            name: self.log.caller().name.clone(),
            is_new: self.is_new.load(Ordering::Relaxed),
            is_serving: self.is_serving(),
            units,
            next_unit,
            space: self.servers.space(),
        }
    }

    fn newest(&self) -> Result<Reply, Refusal> {
        let Some(decided) = self.servers.layout() else {
            let how = if self.is_new.load(Ordering::Relaxed) {
                "; a new cluster begins with `milonga node init`"
            } else {
                ""
            };
            return Err(Refusal::declined(format!(
                "the machine has not found its cluster yet{how}"
            )));
        };
        Ok(Reply::Layout(LayoutReply::Newest {
            decided: Some(Box::new(DecidedLayout::clone(&decided))),
            progress: TermProgress::default(),
        }))
    }

    /// Answers a request that has arrived while the machine `applied` this trust record.
    async fn answer(
        &self,
        caller: &Caller,
        applied: &TrustRecord,
        request: MachineRequest,
    ) -> Result<MachineReply, Refusal> {
        match request {
            MachineRequest::Describe => Ok(MachineReply::Described(self.describe())),
            MachineRequest::OpenUnit { number } => {
                self.servers
                    .open_unit(number)
                    .await
                    .map_err(Refusal::declined)?;
                Ok(MachineReply::Opened)
            }
            MachineRequest::IssueToken { valid_seconds } => {
                self.confirm_recipient(caller, applied).await?;
                self.issue_token(valid_seconds, applied)
            }
            MachineRequest::Join(request) => {
                let newest = self.confirm_recipient(caller, applied).await?;
                self.admit(caller, &request, &newest.layout).await
            }
            MachineRequest::DescribeTrust => Ok(MachineReply::Trust(Box::new(applied.clone()))),
            MachineRequest::FetchAuthorityKeys if caller.role == Role::Machine => {
                self.confirm_recipient(caller, applied).await?;
                Ok(MachineReply::AuthorityKeys(self.listed_keys()?))
            }
            MachineRequest::FetchAuthorityKeys => {
                Err(Refusal::declined("only machines get the authority's key"))
            }
            MachineRequest::ListCertifiedClients => {
                let Some(trust) = self.trust.clone() else {
                    return Ok(MachineReply::CertifiedClients(vec![]));
                };
                let read = self.servers.on_disk(move || trust.client_certificates());
                let issued = read.await.map_err(Refusal::declined)?;
                let now = (self.log.host().clock.wall_ms() / 1_000).cast_signed();
                let valid = issued.iter().filter(|one| applied.accepts_issued(one, now));
                let names: BTreeSet<_> = valid.map(|one| one.name.clone()).collect();
                Ok(MachineReply::CertifiedClients(names.into_iter().collect()))
            }
            MachineRequest::FindSetAside => {
                Ok(MachineReply::HasSetAside(self.files.has_set_aside()))
            }
            MachineRequest::ListFrontEnds => {
                let all = self.front_ends.get().into_iter().flatten();
                let reports = all.map(SupervisedFrontend::report);
                Ok(MachineReply::FrontEnds(reports.collect()))
            }
        }
    }

    /// Checks `caller` against the newest layout (TRUST-9), and returns that.
    async fn confirm_recipient(
        &self,
        caller: &Caller,
        applied: &TrustRecord,
    ) -> Result<Arc<DecidedLayout>, Refusal> {
        let newest = self.log.newest_layout().await;
        let newest = newest.map_err(|_| Refusal::busy("reads of the layout"))?;
        check_recipient(caller, applied, &newest.layout.trust)?;

        // A machine that lags would pass a retired authority on.
        let current = newest.layout.trust.current().map(|it| it.key);
        let held = self.trust.as_ref().and_then(|trust| trust.pin().authority);
        if current.is_some() && held != current {
            return Err(Refusal::busy("changes of the trust record"));
        }
        Ok(newest)
    }

    fn listed_keys(&self) -> Result<SecretText, Refusal> {
        let trust = self.trust.as_ref();
        let trust = trust.ok_or_else(|| Refusal::declined("this machine has no certificates"))?;
        trust.load_keys().map_err(Refusal::declined)
    }

    fn authority(&self) -> Result<milonga_certs::CertificatePair, Refusal> {
        let loaded = self.files.authority().ok_or_else(|| {
            Refusal::declined(
                "this machine has a certificate from outside, and no tokens; issue a certificate with `--role machine`, and start the new machine with `--certs` and `--peers`",
            )
        })?;
        loaded.map_err(Refusal::declined)
    }

    fn issue_token(
        &self,
        valid_seconds: u32,
        record: &TrustRecord,
    ) -> Result<MachineReply, Refusal> {
        let allowed = 1..=TOKEN_SECONDS_MAX as usize;
        Refusal::check_count("seconds of validity", valid_seconds as usize, allowed)?;
        let authority = self.authority()?;
        let host = self.log.host();
        let name = format!("token-{}", Identity(host.random.id()));
        let name = name.parse().expect("it is a name");
        let pair = milonga_certs::new_token(&authority, name, host.clock.wall_ms(), valid_seconds);
        let mut addresses = vec![self.address.clone()];
        if let Some(newest) = self.servers.layout() {
            addresses.extend(entry_points(&newest.layout, &self.address));
        }
        // With a former authority in the token, its key could pose as the cluster.
        let current = record.current().map(|it| certificate_text(&it.certificate));
        let token = JoinToken {
            addresses,
            authorities: current.unwrap_or(authority.certificate),
            pair: pair.map_err(Refusal::declined)?,
        };
        Ok(MachineReply::Token(SecretText(token.encode())))
    }

    async fn admit(
        &self,
        token: &Caller,
        request: &JoinRequest,
        layout: &Layout,
    ) -> Result<MachineReply, Refusal> {
        let authority = self.authority()?;
        let listed_keys = self.listed_keys()?;
        let claim = digest(request.secret.0.as_bytes());
        let admitted = admit_machine(&self.log, &token.name, claim, request).await;
        let name = admitted.map_err(|error| {
            tracing::warn!(%error, address = %request.address, "a machine was not admitted");
            if error.is_retryable() {
                Refusal::busy("changes of the layout")
            } else {
                Refusal::declined(error)
            }
        })?;

        Ok(MachineReply::JoinedWithTrust(Box::new(JoinGrant {
            name,
            authorities: authority.certificate,
            authority_key: SecretText(authority.key),
            listed_keys,
            trust: TrustRecord::clone(&layout.trust),
        })))
    }
}

impl Service for MachineService {
    fn serve(&self, caller: &Caller, request: NetworkRequest, respond: Responder) {
        let own = self.log.caller();
        let head = request.head;
        let identity = Identity::of_name(own.cluster, &own.name);
        if let Err(refusal) = admit(caller, &head, own.cluster, identity, None) {
            return respond.send(Err(refusal));
        }
        if caller.role == Role::Machine && caller.name != own.name {
            self.was_reached.store(true, Ordering::Relaxed);
        }
        let request = match head.request {
            Request::Layout(LayoutRequest::Newest) => return respond.send(self.newest()),
            Request::Machine(MachineRequest::Describe) => {
                return respond.send(Ok(Reply::Machine(MachineReply::Described(self.describe()))));
            }
            Request::Machine(request) => request,
            _ => {
                let why = "this is the address of a machine; its servers have a path, as in `HOST:PORT/unit-1`";
                return respond.send(Err(Refusal::declined(why)));
            }
        };
        let room = Arc::clone(&self.room).try_acquire_owned();
        let (Ok(room), Some(service)) = (room, self.service.upgrade()) else {
            return respond.send(Err(Refusal::busy("requests to the machine")));
        };
        let caller = caller.clone();
        let applied = self.trust.as_ref().map_or_default(|it| it.record());
        self.log.host().tasks.spawn(async move {
            let answer = service.answer(&caller, &applied, request).await;
            respond.send(answer.map(Reply::Machine));
            drop(room);
        });
    }
}

/// A few machines of `layout` besides the one at `own`, those that vote first.
pub(super) fn entry_points(layout: &Layout, own: &Address) -> Vec<Address> {
    let table = &layout.machines;
    let voting = layout
        .layout_servers
        .iter()
        .filter_map(|it| table.host_of(it));
    let active = table
        .members()
        .filter(|it| it.state == MachineState::Active);
    let mut peers: Vec<Address> = vec![];
    for machine in voting.chain(active) {
        if machine.address != *own && !peers.contains(&machine.address) && peers.len() < PEERS_MAX {
            peers.push(machine.address.clone());
        }
    }
    peers
}
