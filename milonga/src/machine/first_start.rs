//! The way from a directory to a certificate: the machine begins a cluster, joins one, brings a
//! certificate from outside, or carries on. Each step is noted first, so that a start which was
//! interrupted can be repeated.
//!
//! - JOIN-2 A new cluster has a new authority, so no client with a certificate of another accepts
//!   it. A machine with a certificate from outside never begins one by itself.
//! - JOIN-3 A start that may be repeated without a person begins a cluster only after a command has
//!   asked for that, and only once. Its directory may be empty because a disk is not mounted.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use milonga_certs::CertificatePair;
use milonga_client::control::membership::ask_machine;
use milonga_client::{Log, Options, ServerFailure};
use milonga_host::quic::{BindError, Transport, TransportOptions};
use milonga_host::tls::{CredentialTexts, CredentialsError};
use milonga_host::{CallError, Clock, CredentialFiles, Credentials, Host, Random, Tasks, join_all};
use milonga_node::JoinToken;
use milonga_wire::{
    Address, ClusterId, Identity, JoinRequest, MachineReply, MachineRequest, Refusal, SecretText,
    ServerName,
};
use tokio::net::UdpSocket;

use super::certificates::{ADMIN, AUTHORITY_DAYS, OwnCertificates};
use super::directory::{FOUNDING_REQUEST, MachineDirectory, Stage};
use super::listeners;
use super::settings::{MachineSettings, bare_host};
use crate::dev::write_mode::DEFAULT_WRITES;
use crate::failure::{Failure, Outcome};
use crate::serve::front_ends::plan::PlannedFrontends;
use crate::serve::front_ends::restore::RestorePlan;

/// Time for which a machine listens for its former cluster before it begins a new one. Caretakers
/// call a silent machine more often.
const LISTEN_TIME: Duration = Duration::from_secs(2);
/// The first datagram of a QUIC connection has at least this size (RFC 9000, section 14.1).
const FIRST_DATAGRAM_BYTES: usize = 1_200;
/// Timeout of a request to join: it makes a term.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// Rounds in which all machines of a token are asked.
const JOIN_ROUNDS: u32 = 2;

/// Gives the machine a certificate, and returns its files.
pub(super) async fn prepare(
    settings: &MachineSettings,
    address: &Address,
    front_ends: &PlannedFrontends,
    directory: &mut MachineDirectory,
) -> Outcome<CredentialFiles> {
    let outside = settings.outside_files();
    let token = settings.join.as_deref().filter(|text| !text.is_empty());
    let token = token
        .map(JoinToken::decode)
        .transpose()
        .map_err(Failure::usage)?;
    check_flags(settings, directory, outside.is_some(), token.as_ref())?;

    // Before a token is used up.
    let socket = bind(&settings.listen).await?;
    check_ports(front_ends.ports().into_iter().chain(settings.admin))?;
    if let Some(files) = outside {
        return Ok(files);
    }

    let clock = Clock::real();
    let (cluster, name) = match (directory.state().member.clone(), token) {
        (Some(member), _) => member,
        (None, Some(token)) => join(settings, address, front_ends, directory, &token).await?,
        (None, None) if settings.join.is_some() && !settings.new_cluster => {
            return Err(Failure::usage(
                "the token is empty; pass one from `milonga node token`, or leave out `--join` and MILONGA_JOIN to begin a new cluster",
            ));
        }
        (None, None) => found(settings, directory, &socket, &clock).await?,
    };
    directory.update(|state| state.member = Some((cluster, name.clone())))?;

    let mut hosts = vec![bare_host(address).to_owned()];
    hosts.extend(front_ends.hosts());
    hosts.extend(["localhost", "127.0.0.1"].map(str::to_owned));
    hosts.sort();
    hosts.dedup();

    let dir = directory.certs();
    let certificates = OwnCertificates { dir, name, hosts };
    let files = certificates.files();
    directory.keep_current(certificates, &clock)?;
    Ok(files)
}

/// Opens the backup that a new cluster begins with. A log that is partly restored is never served,
/// and `--restore` never passes without effect.
pub(super) async fn open_backup(
    settings: &MachineSettings,
    directory: &MachineDirectory,
) -> Outcome<Option<RestorePlan>> {
    let path = directory.path().display();
    let stage = &directory.state().stage;
    let is_restoring = matches!(stage, Stage::Founding { restores: true, .. });
    if !settings.backup.is_given() {
        if is_restoring {
            return Err(Failure::conflict(format!(
                "{path} has begun to restore a backup; pass `--restore` again, or use an empty directory"
            )));
        }
    } else if settings.join.as_deref().is_some_and(|it| !it.is_empty())
        || settings.outside_files().is_some()
    {
        return Err(Failure::usage(
            "`--restore` begins a new cluster with an authority of its own; leave out `--join`, `--certs` and `--cert`, or start all machines with those certificates and run `milonga node init --restore`",
        ));
    } else if !is_restoring && directory.state().member.is_some() {
        return Err(Failure::conflict(format!(
            "{path} belongs to a cluster already; start it without `--restore`, or restore into an empty directory"
        )));
    }
    settings.backup.open().await
}

/// Refuses flags that contradict the directory.
fn check_flags(
    settings: &MachineSettings,
    directory: &MachineDirectory,
    is_outside: bool,
    token: Option<&JoinToken>,
) -> Outcome {
    let path = directory.path().display();
    let state = directory.state();
    let wanted = settings.name_or("node-1")?;
    if [ADMIN, "ca"].contains(&wanted.as_str()) {
        return Err(Failure::usage(format!(
            "the name `{wanted}` is reserved; choose another one"
        )));
    }

    let Some((cluster, name)) = &state.member else {
        return Ok(());
    };
    if let Some(token) = token {
        let other = milonga_certs::cluster_of(&token.authorities)?;
        if other != *cluster {
            return Err(Failure::conflict(format!(
                "{path} belongs to cluster {cluster}, and the token to cluster {other}; to join that one, use an empty directory"
            )));
        }
    }

    if state.has_outside_certificate != is_outside {
        let how = if is_outside { "without" } else { "with" };
        return Err(Failure::conflict(format!(
            "{path} belongs to cluster {cluster}, and was started {how} a certificate from outside; start it so again, or use an empty directory"
        )));
    }

    let is_renamed = settings.name.is_some() && wanted.bare() != name.bare();
    if is_renamed || settings.zone.is_some() && wanted.place() != name.place() {
        return Err(Failure::conflict(format!(
            "{path} belongs to {name}, whose name and zone cannot change; remove this machine, and join with an empty directory"
        )));
    }
    Ok(())
}

async fn bind(listen: &Address) -> Result<UdpSocket, BindError> {
    let address = listen.to_string();
    UdpSocket::bind(listen.as_str())
        .await
        .map_err(|why| match why.kind() {
            ErrorKind::AddrInUse => BindError::Occupied { address },
            _ => BindError::Address { address, why },
        })
}

/// Binds all at the same time, so that two flags with one port fail, too.
fn check_ports(addresses: impl Iterator<Item = SocketAddr>) -> Outcome {
    let bound = addresses.map(|address| {
        TcpListener::bind(address).map_err(|why| {
            Failure::failed(format!(
                "cannot listen at {address} (TCP): {why}; choose another address"
            ))
        })
    });
    bound.collect::<Outcome<Vec<_>>>().map(drop)
}

/// Makes the authority of a new cluster (JOIN-2).
async fn found(
    settings: &MachineSettings,
    directory: &mut MachineDirectory,
    socket: &UdpSocket,
    clock: &Clock,
) -> Outcome<(ClusterId, ServerName)> {
    let path = directory.path().display();
    if matches!(directory.state().stage, Stage::Joining { .. }) && !settings.new_cluster {
        return Err(Failure::conflict(format!(
            "{path} has begun to join a cluster; pass `--join TOKEN` again, or `--new-cluster` for a cluster of its own"
        )));
    }
    if !settings.peers.is_empty() {
        return Err(Failure::usage(
            "`--peers` lets no machine in; pass `--join TOKEN`, or `--certs` with a certificate of that cluster",
        ));
    }

    let request = directory.path().join(FOUNDING_REQUEST);
    let is_requested = request.exists();
    // A machine refuses `--restore` at its next start, so that flag cannot stay in its settings.
    let is_begun = matches!(directory.state().stage, Stage::Founding { .. });
    if settings.is_unattended() && !(is_requested || is_begun || settings.backup.is_given()) {
        return Err(Failure::conflict(format!(
            "{path} is empty, and a start as a service, from a file or from variables begins no cluster by itself; \
             if its disk is not mounted, mount it; to join a cluster, set `--join` or MILONGA_JOIN to a token from `milonga node token`; \
             on the first machine of a new cluster, run `milonga node init --dir {path}` once"
        )));
    }

    // Clients of front ends in plain text would not notice the new authority.
    if !(settings.new_cluster || is_requested)
        && let Ok(caller) = clock.within(LISTEN_TIME, await_caller(socket)).await
    {
        return Err(Failure::conflict(format!(
            "{path} is empty, but {} calls {}, so this machine seems to belong to a cluster; if its disk is not mounted, mount it; \
             if it was replaced, pass `--join` with a token from `milonga node token` on another machine; \
             to begin a new cluster all the same, pass `--new-cluster`",
            caller.ip().to_canonical(),
            settings.listen
        )));
    }

    if settings.front_ends.plaintext {
        tracing::warn!(
            "beginning a new, empty cluster; clients in plain text cannot tell it from an earlier one"
        );
    }

    let writes = settings.writes.unwrap_or(DEFAULT_WRITES);
    let restores = settings.backup.is_given();
    directory.update(|state| state.stage = Stage::Founding { writes, restores })?;
    if is_requested {
        std::fs::remove_file(&request).map_err(|why| Failure::file(&request, why))?;
    }
    // An attempt to join may have left the record of another cluster.
    directory.save_trust(&Arc::default())?;
    let certs = directory.certs();
    let cluster =
        milonga_certs::create_authority(&certs, clock, &Random::real(), AUTHORITY_DAYS, true)?;
    Ok((cluster, settings.name_or("node-1")?))
}

/// Waits for an attempt to connect, and returns its source.
async fn await_caller(socket: &UdpSocket) -> SocketAddr {
    let mut datagram = [0; FIRST_DATAGRAM_BYTES];
    loop {
        if let Ok((FIRST_DATAGRAM_BYTES, from)) = socket.recv_from(&mut datagram).await {
            return from;
        }
    }
}

/// Uses `token`, and stores the authority that the cluster sends.
async fn join(
    settings: &MachineSettings,
    address: &Address,
    front_ends: &PlannedFrontends,
    directory: &mut MachineDirectory,
    token: &JoinToken,
) -> Outcome<(ClusterId, ServerName)> {
    let (log, transport) = connect_with(token)?;
    // Before the token is used up.
    listeners::check_change(settings, front_ends, directory, &log, &token.addresses).await?;

    let secret = match &directory.state().stage {
        Stage::Joining { secret } => secret.clone(),
        Stage::New | Stage::Founding { .. } | Stage::Member => {
            Identity(log.host().random.id()).to_string()
        }
    };
    directory.update(|state| {
        state.stage = Stage::Joining {
            secret: secret.clone(),
        };
        state.peers.clone_from(&token.addresses);
    })?;

    let request = MachineRequest::Join(Box::new(JoinRequest {
        name: settings.name.clone(),
        zone: settings.zone.clone(),
        address: address.clone(),
        secret: SecretText(secret),
    }));
    let reply = ask_any(&log, &token.addresses, &request).await;
    transport.close().await;

    let name = store_admission(directory, reply?)?;

    if settings.writes.is_some() {
        tracing::warn!("`--writes` is for a new cluster; see `milonga cluster set writes=MODE`");
    }
    tracing::info!(%name, "joined the cluster");
    Ok((log.caller().cluster, name))
}

/// Stores the authorities and the trust record in the `reply` to a request to join, and returns the
/// machine's name.
fn store_admission(directory: &mut MachineDirectory, reply: MachineReply) -> Outcome<ServerName> {
    let MachineReply::JoinedWithTrust(grant) = reply else {
        return Err(Failure::failed(
            "the cluster runs another version; use one on all machines",
        ));
    };

    let certs = directory.certs();
    let authority = CertificatePair {
        certificate: grant.authorities,
        key: grant.authority_key.0,
    };
    milonga_certs::store_authority(&certs, &authority)?;
    if !grant.trust.authorities.is_empty() {
        milonga_certs::store_keys(&certs, &grant.listed_keys.0)?;
    }
    directory.save_trust(&Arc::new(grant.trust))?;
    Ok(grant.name)
}

/// A client with the certificate in `token`, which trusts only the authority in it.
fn connect_with(token: &JoinToken) -> Outcome<(Log, Transport)> {
    let clock = Clock::real();
    let texts = CredentialTexts {
        certificate: &token.pair.certificate,
        key: &token.pair.key,
        authorities: &token.authorities,
    };
    let credentials = Credentials::from_pem(texts, &clock).map_err(|error| match error {
        CredentialsError::Expired { not_after, .. } => Failure::failed(format!(
            "the token expired {not_after}; get a new one with `milonga node token`, or check this machine's clock"
        )),
        error => Failure::failed(error).about("the token cannot be used"),
    })?;

    let caller = credentials.identity();
    let random = Random::real();
    let tasks = Tasks::new();
    let options = TransportOptions::default();
    let transport = Transport::bind(options, credentials, clock.clone(), random.clone(), &tasks)?;
    let host = Host {
        net: Arc::new(transport.clone()),
        clock,
        random,
        tasks,
        cache: None,
    };

    let options = Options::default().with_call(JOIN_TIMEOUT);
    Ok((Log::new(host, caller, vec![], options), transport))
}

/// Sends `request` to one machine after another, until one decides about it.
async fn ask_any(
    log: &Log,
    machines: &[Address],
    request: &MachineRequest,
) -> Outcome<MachineReply> {
    let mut last = None;
    for _ in 0..JOIN_ROUNDS {
        // A token may not ask for a description, but a refusal shows that the machine runs. The
        // probes run together, so all dead machines cost one timeout.
        let probes = machines
            .iter()
            .map(|it| ask_machine(log, it, MachineRequest::Describe));
        for (machine, probed) in machines.iter().zip(join_all(probes).await) {
            let answer = match probed {
                Err(silent @ ServerFailure::Call(_)) => Err(silent),
                Ok(_) | Err(_) => ask_machine(log, machine, request.clone()).await,
            };
            match answer {
                Ok(reply) => return Ok(reply),
                Err(ServerFailure::Refused(_, Refusal::Declined { why })) => {
                    return Err(Failure::conflict(why));
                }
                Err(ServerFailure::Call(
                    CallError::NotSent { .. } | CallError::PortClosed { .. },
                )) => {}
                Err(failure) => last = Some(failure),
            }
        }
    }

    let all: Vec<&str> = machines.iter().map(Address::as_str).collect();
    Err(match last {
        None => Failure::unavailable(format!(
            "no machine of the cluster answers at {}; check that they run, and that firewalls let UDP through to these ports",
            all.join(", ")
        )),
        Some(failure @ ServerFailure::Call(CallError::Untrusted { .. })) => {
            Failure::failed(format!(
                "the token is not accepted; it may be of another cluster, have expired, or have been revoked; get a new one with `milonga node token` ({failure})"
            ))
        }
        Some(failure) => Failure::unavailable(format!(
            "the cluster cannot admit a machine now; see `milonga cluster status` there, then repeat this command ({failure})"
        )),
    })
}
