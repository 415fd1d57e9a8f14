//! `milonga certs`: the cluster's certificate authority and the certificates that it issues.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use milonga_certs::{CertificateDetails, ClusterMember, RotationPhase};
use milonga_host::certificates::CertificateError;
use milonga_host::{Clock, Random};
use milonga_wire::{Role, ServerName};

use super::context::{CommandContext, block_on};
use super::trust;
use crate::failure::{Failure, Outcome};
use crate::output::printed;

/// Default validity of an authority.
const AUTHORITY_DAYS: u32 = 3_650;

#[derive(Debug, Subcommand)]
pub(super) enum CertsCommand {
    /// Creates the certificate authority of a new cluster.
    #[command(after_help = "Example:
  milonga certs init --dir certs")]
    Init {
        /// Output directory.
        #[arg(long, default_value = "certs")]
        dir: PathBuf,
        /// Validity in days.
        #[arg(long, default_value_t = AUTHORITY_DAYS)]
        days: u32,
        /// Replaces an existing authority, which makes a new cluster. The old files are kept as
        /// `ca.pem.old-N` and `ca.key.old-N`.
        #[arg(long)]
        force: bool,
    },
    /// Issues a certificate.
    #[command(after_help = "Example:
  milonga certs issue --dir certs --role server --name unit-1 --host 10.0.0.1
  milonga certs issue --dir certs --role writer --name app --days 90
  milonga certs issue --dir certs --role writer --name shop --stream orders --stream returns")]
    Issue {
        /// Directory of the authority, and of the new certificate.
        #[arg(long, default_value = "certs")]
        dir: PathBuf,
        /// Role: user (has the grants of the user of that name), reader, writer, trusted (for front
        /// ends), control, admin, machine, server (or logunit, sequencer, layout).
        #[arg(long)]
        role: Role,
        /// Name of the server or client.
        #[arg(long)]
        name: ServerName,
        /// Host name or IP address that clients of etcd, Kafka or HTTP connect to; may be repeated.
        #[arg(long = "host", value_name = "HOST")]
        hosts: Vec<String>,
        /// Limits a reader or writer to this stream; may be repeated. Each map has a stream:
        /// `milonga object list`.
        #[arg(long = "stream", value_name = "NAME")]
        streams: Vec<String>,
        /// Validity in days.
        #[arg(long, default_value_t = milonga_certs::DAYS)]
        days: u32,
        /// Replaces an existing certificate of that name. With the same role, it keeps its streams
        /// and hosts unless others are given; delete its files first to drop them.
        #[arg(long)]
        force: bool,
    },
    /// Revokes a certificate at all servers and front ends, and closes its connections.
    #[command(after_help = "Example:
  milonga certs revoke certs/app.pem
  milonga certs revoke --key 3f9a1c20d4e87b65      # from `milonga certs list`
  milonga certs revoke --issued-on node-2          # after its disk was stolen")]
    Revoke(trust::RevokedCertificates),
    /// Lists the certificates that the machines have issued, the revoked certificates and tokens,
    /// and the authorities after a replacement.
    #[command(after_help = "Example:
  milonga certs list")]
    List,
    /// Replaces the authority on all machines, without downtime.
    ///
    /// Afterwards the former key can issue nothing, and all join tokens are void. The certificates
    /// that were issued on the machines stay valid, and clients need no change.
    #[command(after_help = "Example:
  milonga certs replace")]
    Replace {
        /// Does not wait for machines that are down. They get back in by themselves, and until then
        /// the certificates that they have issued are refused.
        #[arg(long)]
        now: bool,
    },
    /// Ends all trust in the authorities that the machines have replaced.
    ///
    /// First give each client the present ca.pem, and a certificate that was issued after the last
    /// replacement. All others stop working.
    #[command(after_help = "Example:
  milonga certs drop-former")]
    DropFormer,
    /// Replaces an authority whose key no machine holds, without downtime, in three steps.
    ///
    /// After each step, copy the files to all servers and clients, which reload them within a
    /// minute. Servers, and the TLS listeners of front ends, also reload them on SIGHUP.
    #[command(after_help = "Example:
  milonga certs rotate begin      # then copy ca.pem to all servers and clients
  milonga certs rotate reissue    # then copy ca.pem, and to each its certificate and key
  milonga certs rotate finish     # then copy ca.pem once more")]
    Rotate {
        #[command(subcommand)]
        step: RotationStep,
        /// Directory of the authority and its certificates.
        #[arg(long, global = true, default_value = "certs")]
        dir: PathBuf,
    },
    /// Shows the content of a certificate.
    #[command(after_help = "Example:
  milonga certs show certs/unit-1.pem")]
    Show {
        /// Certificate file.
        file: PathBuf,
    },
}

/// The steps of a rotation.
#[derive(Copy, Clone, Debug, Subcommand)]
pub(super) enum RotationStep {
    /// Step 1: creates the new authority. The old one stays trusted.
    #[command(after_help = "Example:
  milonga certs rotate begin      # then copy ca.pem to all servers and clients")]
    Begin {
        /// Validity of the new authority in days.
        #[arg(long, default_value_t = AUTHORITY_DAYS)]
        days: u32,
    },
    /// Step 2: reissues all certificates in the directory from the new authority.
    #[command(after_help = "Example:
  milonga certs rotate reissue    # then copy ca.pem, and to each its certificate and key")]
    Reissue,
    /// Step 3: stops trusting the old authority.
    #[command(after_help = "Example:
  milonga certs rotate finish     # then copy ca.pem once more")]
    Finish,
}

impl CertsCommand {
    pub(super) fn run(self, context: &CommandContext) -> Outcome {
        match self {
            Self::Init { dir, days, force } => {
                let clock = Clock::real();
                let random = Random::real();
                let id = milonga_certs::create_authority(&dir, &clock, &random, days, force)?;
                let made = printed! {
                    cluster: id,
                    authority: dir.join("ca.pem"),
                    key: dir.join("ca.key"),
                };
                context.output.one(&made, || {
                    format!(
                        "cluster    {id}\nauthority  {}   every server and client needs it\nkey        {}   keep it only where certificates are issued",
                        made.authority.display(),
                        made.key.display()
                    )
                })
            }
            Self::Issue {
                dir,
                role,
                name,
                hosts,
                streams,
                days,
                force,
            } => {
                let clock = Clock::real();
                let member = ClusterMember {
                    role,
                    name,
                    hosts,
                    streams,
                };
                let issued = milonga_certs::issue(&dir, &member, &clock, days, force)?;
                context.output.one(&issued, || {
                    format!(
                        "certificate  {}\nkey          {}\nauthority    {}\nvalid until  {}\nCopy all three files to where {} runs.",
                        issued.certificate.display(),
                        issued.key.display(),
                        issued.authority.display(),
                        issued.not_after,
                        member.name
                    )
                })
            }
            Self::Revoke(chosen) => block_on(context, chosen.revoke(context)),
            Self::List => block_on(context, trust::list(context)),
            Self::Replace { now } => block_on(context, trust::replace(context, now)),
            Self::DropFormer => block_on(context, trust::drop_former(context)),
            Self::Rotate { step, dir } => rotate(context, step, &dir),
            Self::Show { file } => {
                let details = milonga_certs::show(&file).map_err(|error| match error {
                    error @ (CertificateError::NotPem { .. }
                    | CertificateError::NotMilonga { .. }) => {
                        Failure::from(error).about(file.display())
                    }
                    error => error.into(),
                })?;
                context
                    .output
                    .one(&details, || format_certificate(&details))
            }
        }
    }
}

fn rotate(context: &CommandContext, step: RotationStep, dir: &Path) -> Outcome {
    let days = match step {
        RotationStep::Begin { days } => days,
        RotationStep::Reissue | RotationStep::Finish => AUTHORITY_DAYS,
    };
    let (step, next) = match step {
        RotationStep::Begin { .. } => (
            RotationPhase::Begin,
            "Copy it to every server and client. When all of them have read it (a minute later), run `milonga certs rotate reissue`.",
        ),
        RotationStep::Reissue => (
            RotationPhase::Reissue,
            "Copy it to every server and client, each with its own certificate and key. Caretakers and front ends need theirs, too. A minute later run `milonga certs rotate finish` in a copy of this folder; if all servers answer `milonga cluster status` with the files of that copy, run it here.",
        ),
        RotationStep::Finish => (
            RotationPhase::Finish,
            "Copy it to every server and client. Old certificates are refused from then on.",
        ),
    };

    let rotated = milonga_certs::rotate(dir, step, &Clock::real(), days)?;
    context.output.one(&rotated, || {
        let reissued = rotated.reissued.iter();
        let reissued = reissued.map(|path| format!("reissued     {}\n", path.display()));
        let trusted = rotated.trusted.iter();
        let trusted = trusted.map(|subject| format!("trusted      {subject}\n"));
        let lines: String = reissued.chain(trusted).collect();
        let path = rotated.authorities.display();
        format!("{lines}authorities  {path}\n{next}")
    })
}

fn format_certificate(details: &CertificateDetails) -> String {
    let name = details.name.as_deref().unwrap_or("-");
    let streams = match details.streams.as_slice() {
        [] => String::new(),
        streams => format!("writes to    {}\n", streams.join(", ")),
    };
    format!(
        "cluster      {}\nrole         {}\nname         {name}\n{streams}valid from   {}\nvalid until  {}\nissuer       {}\nfingerprint  {}",
        details.cluster,
        details.role,
        details.not_before,
        details.not_after,
        details.issuer,
        details.fingerprint
    )
}
