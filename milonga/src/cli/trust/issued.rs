//! The certificates that machines have issued for clients: their revocation, and their fate when
//! a machine is removed.

use std::collections::BTreeSet;
use std::path::PathBuf;

use milonga_client::Log;
use milonga_client::control::trust::{change_trust, fetch_certified_clients};
use milonga_wire::limits::ISSUED_MAX;
use milonga_wire::{FeatureLevel, IssuedCertificate, MachineEntry, ServerName};

use super::survey::{POLL_PAUSE, await_record};
use super::{connect_as_admin, read_text, step_time};
use crate::cli::context::CommandContext;
use crate::failure::{Failure, Outcome};
use crate::output::printed;

/// Clients that a message names.
const CLIENTS_SHOWN_MAX: usize = 20;

/// The certificates that `milonga certs revoke` ends.
#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub(in crate::cli) struct RevokedCertificates {
    /// Certificate file.
    file: Option<PathBuf>,
    /// The key of an issued certificate, as `milonga certs list` shows it.
    #[arg(long, value_name = "KEY")]
    key: Option<String>,
    /// All certificates that were issued on this machine, also after its removal.
    #[arg(long, value_name = "MACHINE")]
    issued_on: Option<ServerName>,
}

impl RevokedCertificates {
    pub(in crate::cli) async fn revoke(&self, context: &CommandContext) -> Outcome {
        if let Some(file) = &self.file {
            return super::revoke(context, &read_text(file)?).await;
        }

        let log = connect_as_admin(context)?;
        let newest = log.newest_layout().await?;
        let listed = newest.layout.trust.issued.iter();
        let chosen = listed.filter(|certificate| self.includes(certificate));
        let revocations: Vec<_> = chosen.map(IssuedCertificate::revocation).collect();
        if revocations.is_empty() {
            return Err(Failure::not_found(
                "the cluster lists no such certificate; see `milonga certs list`",
            ));
        }
        super::check_not_own(context, &revocations)?;

        let decided = change_trust(&log, "certificates are revoked", &|record, _| {
            let mut all = revocations.iter().cloned();
            all.try_for_each(|revocation| record.revoke(revocation))
        })
        .await?;
        await_record(&log, &decided.layout, step_time(&log)).await?;

        for revocation in &revocations {
            let (holder, key) = (&revocation.holder, revocation.key.to_string());
            let text = || format!("{holder} is revoked");
            context.output.one(&printed! { holder, key }, text)?;
        }
        Ok(())
    }

    fn includes(&self, certificate: &IssuedCertificate) -> bool {
        let machine = self.issued_on.as_ref().map(ServerName::bare);
        machine == Some(certificate.by.bare()) || self.key == Some(certificate.key.to_string())
    }
}

/// The certificates that were issued on a machine that is being removed.
pub(in crate::cli) struct MachineClients {
    /// The clients whose certificates stop working; `None` if the machine does not say.
    pub(in crate::cli) ending: Option<Vec<ServerName>>,
    /// The clients whose certificates stay valid (TRUST-11).
    pub(in crate::cli) staying: Vec<ServerName>,
}

impl MachineClients {
    /// For a machine that stays a member.
    pub(in crate::cli) const NONE: Self = Self {
        ending: Some(vec![]),
        staying: vec![],
    };

    /// Compares the cluster's list with the ledger of `machine`, if that answers, and gives it time
    /// to list its newest certificates.
    pub(in crate::cli) async fn of(log: &Log, machine: &MachineEntry) -> Outcome<Self> {
        let mut layout = log.newest_layout().await?;
        let pin = layout.layout.trust.pin_of(&machine.name);
        if pin.is_none_or(|pin| pin.authority.is_none()) {
            return Ok(Self::NONE);
        }
        let ledger = fetch_certified_clients(log, machine).await.ok();

        let clock = &log.host().clock;
        let began = clock.now();
        loop {
            let record = &layout.layout.trust;
            let own = record.issued.iter().filter(|one| one.by == machine.name);
            let staying: BTreeSet<_> = own.map(|one| one.name.clone()).collect();
            let mut ending = ledger.clone().unwrap_or_default();
            ending.retain(|name| !staying.contains(name));

            let has_room = layout.layout.level >= FeatureLevel::ISSUED_CERTIFICATES
                && record.issued.len() < ISSUED_MAX;
            if ending.is_empty() || !has_room || clock.now().since(began) >= step_time(log) {
                return Ok(Self {
                    ending: (has_room || ledger.is_some()).then_some(ending),
                    staying: staying.into_iter().collect(),
                });
            }
            clock.sleep(POLL_PAUSE).await;
            layout = log.newest_layout().await?;
        }
    }

    /// Says what the removal of `machine` does to them, if there are any.
    pub(in crate::cli) fn describe(&self, machine: &ServerName) -> Vec<String> {
        let advice = "give each a new one from `milonga certs issue` on another machine, unless one has a copy of its .pem file";
        let mut lines = vec![];
        match self.ending.as_deref() {
            None => lines.push(format!(
                "warning: certificates that were issued on {machine} stop working, and it does not say which those are; {advice}"
            )),
            Some([]) => {}
            Some(ending) => lines.push(format!(
                "warning: the certificates that {machine} has issued for {} stop working; {advice}",
                list_names(ending)
            )),
        }
        if !self.staying.is_empty() {
            lines.push(format!(
                "the certificates that {machine} has issued for {} stay valid; if others may read its disk, which may have their keys, run `milonga certs revoke --issued-on {machine}`",
                list_names(&self.staying)
            ));
        }
        lines
    }
}

fn list_names(clients: &[ServerName]) -> String {
    let shown = clients.iter().take(CLIENTS_SHOWN_MAX);
    let names = shown.map(ServerName::as_str).collect::<Vec<_>>().join(", ");
    match clients.len().saturating_sub(CLIENTS_SHOWN_MAX) {
        0 => names,
        more => format!("{names} and {more} more"),
    }
}
