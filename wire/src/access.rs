//! Access control: the role table, and the checks that every request passes first.
//!
//! Pure. The transport has verified the caller's certificate; this module says what it permits.

use crate::{
    ArchiverRequest, ClusterId, FillRequest, HealthReport, Identity, Incarnation, KeyDigest,
    LayoutRequest, MachineRequest, Refusal, Request, RequestHead, Role, SequencerRequest,
    ServerKind, ServerName, UnitRequest, WriteKind,
};

/// Client or server that a certificate names.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Caller {
    /// The cluster.
    pub cluster: ClusterId,
    /// The role.
    pub role: Role,
    /// The name.
    pub name: ServerName,
    /// Streams that it may read and write, by name or id. Empty: all that its role permits.
    pub streams: Vec<String>,
    /// The key that it has proved in a handshake, if it is the peer of a connection.
    pub key: Option<KeyDigest>,
}

impl Caller {
    /// A caller that may write to any stream, if its role permits writes.
    pub fn new(cluster: ClusterId, role: Role, name: ServerName) -> Self {
        Self {
            cluster,
            role,
            name,
            streams: vec![],
            key: None,
        }
    }

    /// Checks whether this client's certificate allows what `role` may do.
    pub fn may(&self, role: Role) -> bool {
        self.role.includes(role)
    }

    /// Checks whether this certificate proves the server `name`: its own, or that of a server of
    /// the machine that it names.
    pub fn proves(&self, name: &ServerName) -> bool {
        self.name == *name || self.role == Role::Machine && name.is_on(&self.name)
    }
}

/// Access that a request requires.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub enum RequiredRole {
    /// Any member of the cluster.
    Anyone,
    /// A client of at least this role.
    AtLeast(Role),
    /// A client of at least this role, or a server.
    AtLeastOrServer(Role),
    /// A server of any kind.
    Server,
    /// A server of this kind.
    ServerOf(ServerKind),
    /// An admin, or a machine, which begins a cluster by itself.
    AdminOrMachine,
    /// The holder of a join token.
    Token,
    /// Any member of the cluster, or the holder of a join token.
    AnyoneOrToken,
}

impl RequiredRole {
    /// The role table.
    pub fn of(request: &Request) -> Self {
        match request {
            Request::Describe | Request::Metrics => Self::Anyone,
            // The transport unwraps these; a service never receives one.
            Request::Traced(_) => Self::AtLeast(Role::Admin),
            Request::Unit(request) => match request {
                UnitRequest::Read { .. }
                | UnitRequest::Watermark { .. }
                | UnitRequest::Missing { .. }
                | UnitRequest::StreamTails { .. }
                | UnitRequest::StreamTrims { .. }
                | UnitRequest::StreamUsage { .. }
                | UnitRequest::StreamShares { .. }
                | UnitRequest::StreamBytes { .. }
                | UnitRequest::StreamPositions { .. } => Self::AtLeastOrServer(Role::Reader),
                UnitRequest::Write { kind, .. } | UnitRequest::Fill(FillRequest { kind, .. }) => {
                    match kind {
                        WriteKind::Decide
                        | WriteKind::DecideEssential
                        | WriteKind::DecideInReserve
                        | WriteKind::Follow => Self::AtLeast(Role::Trusted),
                        WriteKind::Copy => Self::AtLeast(Role::Control),
                    }
                }
                UnitRequest::Fence { .. } => Self::AtLeast(Role::Trusted),
                // The sequencer has checked the streams of these batches.
                UnitRequest::WriteVouched(_) | UnitRequest::Post { .. } => {
                    Self::AtLeast(Role::Writer)
                }
                UnitRequest::Unused { .. } => Self::Server,
                UnitRequest::Seal
                | UnitRequest::Announce { .. }
                | UnitRequest::Trim { .. }
                | UnitRequest::Lacking { .. }
                | UnitRequest::Outline { .. }
                | UnitRequest::Reset { .. }
                | UnitRequest::Rewind { .. }
                | UnitRequest::CheckDirectory { .. }
                | UnitRequest::TrimStreams { .. }
                | UnitRequest::LearnTrims { .. }
                | UnitRequest::CopyTombstones { .. }
                | UnitRequest::ForgetStreams { .. }
                | UnitRequest::LearnStreams { .. } => Self::AtLeast(Role::Control),
                UnitRequest::Probe => Self::AtLeastOrServer(Role::Control),
                UnitRequest::Place { .. } => Self::ServerOf(ServerKind::Sequencer),
            },
            Request::Sequencer(request) => match request {
                SequencerRequest::End { .. }
                | SequencerRequest::Tail { .. }
                | SequencerRequest::Moves(_)
                | SequencerRequest::WaitFor { .. }
                | SequencerRequest::Issued { .. } => Self::AtLeastOrServer(Role::Reader),
                SequencerRequest::Tokens { .. } | SequencerRequest::PlacedTokens { .. } => {
                    Self::AtLeast(Role::Trusted)
                }
                SequencerRequest::VouchedTokens { .. } => Self::AtLeast(Role::Writer),
                SequencerRequest::VoucherKey => Self::ServerOf(ServerKind::LogUnit),
                SequencerRequest::Seal
                | SequencerRequest::Bootstrap(_)
                | SequencerRequest::Advance { .. } => Self::AtLeast(Role::Control),
                SequencerRequest::Probe => Self::AtLeastOrServer(Role::Control),
            },
            Request::Layout(request) => match request {
                LayoutRequest::Newest
                | LayoutRequest::At
                | LayoutRequest::Confirm
                | LayoutRequest::Progress { .. }
                | LayoutRequest::Findings
                | LayoutRequest::Archiver(ArchiverRequest::Status)
                | LayoutRequest::StreamNames { .. } => Self::Anyone,
                LayoutRequest::ReadArchive { .. } => Self::AtLeast(Role::Reader),
                LayoutRequest::NameStreams { .. } => Self::AtLeast(Role::Writer),
                LayoutRequest::Report(
                    report @ (HealthReport::Restarting { .. } | HealthReport::Progress(_)),
                ) => Self::AtLeastOrServer(report.needs()),
                LayoutRequest::Report(report) => Self::AtLeast(report.needs()),
                LayoutRequest::Prepare { .. }
                | LayoutRequest::Propose { .. }
                | LayoutRequest::Learn { .. }
                | LayoutRequest::SetAside { .. }
                | LayoutRequest::AwaitLater
                | LayoutRequest::ProbeSuspect { .. } => Self::AtLeast(Role::Control),
                LayoutRequest::Lease { .. } => Self::AtLeastOrServer(Role::Control),
                LayoutRequest::Grants { .. } => Self::Server,
                LayoutRequest::Archiver(ArchiverRequest::CopyNow) => Self::AtLeast(Role::Trusted),
                LayoutRequest::Archiver(ArchiverRequest::Verify(_)) => Self::AtLeast(Role::Admin),
                LayoutRequest::Genesis { .. } => Self::AdminOrMachine,
            },
            Request::Machine(request) => match request {
                MachineRequest::Describe
                | MachineRequest::FindSetAside
                | MachineRequest::DescribeTrust => Self::Anyone,
                MachineRequest::ListFrontEnds => Self::AnyoneOrToken,
                MachineRequest::OpenUnit { .. } | MachineRequest::FetchAuthorityKeys => {
                    Self::AtLeast(Role::Control)
                }
                MachineRequest::IssueToken { .. } | MachineRequest::ListCertifiedClients => {
                    Self::AtLeast(Role::Admin)
                }
                MachineRequest::Join(_) => Self::Token,
            },
        }
    }

    /// True if the request and its outcome belong in the audit log: it changes more than a trusted
    /// client may.
    pub fn is_audited(request: &Request) -> bool {
        let exempt = matches!(
            request,
            Request::Unit(
                UnitRequest::Probe | UnitRequest::Lacking { .. } | UnitRequest::Place { .. }
            ) | Request::Sequencer(SequencerRequest::Probe)
                | Request::Layout(
                    LayoutRequest::ProbeSuspect { .. }
                        | LayoutRequest::AwaitLater
                        | LayoutRequest::Lease { .. }
                        | LayoutRequest::Report(HealthReport::Progress(_))
                )
        );
        let required = Self::of(request);
        required.needs() >= Role::Control && required != Self::Server && !exempt
    }

    /// True if `role` is sufficient.
    pub fn allows(self, role: Role) -> bool {
        match self {
            Self::Anyone => role != Role::Token,
            Self::AtLeast(least) => role.includes(least),
            Self::AtLeastOrServer(least) => role.is_server() || role.includes(least),
            Self::Server => role.is_server(),
            Self::ServerOf(kind) => role.may_serve(kind),
            Self::AdminOrMachine => matches!(role, Role::Admin | Role::Machine),
            Self::Token => role == Role::Token,
            Self::AnyoneOrToken => true,
        }
    }

    fn needs(self) -> Role {
        match self {
            Self::Anyone | Self::AnyoneOrToken => Role::Reader,
            Self::Server | Self::ServerOf(_) => Role::Server,
            Self::AdminOrMachine => Role::Admin,
            Self::Token => Role::Token,
            Self::AtLeast(least) | Self::AtLeastOrServer(least) => least,
        }
    }
}

/// Checks the caller's cluster and role, and that the request is meant for this server.
///
/// `incarnation` is none for a layout server: it keeps everything on disk, so a restart changes
/// nothing. A probe tests whether a log unit can write, so any incarnation of the unit answers it.
/// Only [`Request::Describe`], [`Request::Metrics`], requests to machines and some to layout
/// servers may omit the target.
///
/// # Errors
/// The first check that fails.
pub fn admit(
    caller: &Caller,
    head: &RequestHead,
    cluster: ClusterId,
    identity: Identity,
    incarnation: Option<Incarnation>,
) -> Result<(), Refusal> {
    for asked in [caller.cluster, head.cluster] {
        if asked != cluster {
            return Err(Refusal::WrongCluster {
                asked,
                here: cluster,
            });
        }
    }

    let access = RequiredRole::of(&head.request);
    if !access.allows(caller.role) {
        let verb = match &head.request {
            // The message is for users, who know this request as the first step of an append.
            Request::Sequencer(SequencerRequest::VouchedTokens { .. }) => "append",
            request => request.verb(),
        };
        return Err(Refusal::WrongRole {
            has: caller.role,
            needs: access.needs(),
            verb: verb.to_owned(),
        });
    }
    caller.check_streams(&head.request)?;

    let open = matches!(
        head.request,
        Request::Describe
            | Request::Metrics
            | Request::Machine(_)
            | Request::Layout(
                LayoutRequest::Newest
                    | LayoutRequest::At
                    | LayoutRequest::AwaitLater
                    | LayoutRequest::Report(_)
                    | LayoutRequest::Grants { .. }
                    | LayoutRequest::Progress { .. }
            )
    );
    let any_incarnation = matches!(head.request, Request::Unit(UnitRequest::Probe));
    match head.to {
        None if open => Ok(()),
        None => Err(Refusal::malformed("the request does not name its server")),
        Some(target) if target.identity != identity => Err(Refusal::WrongServer {
            asked: target.identity,
            here: identity,
        }),
        Some(target) => match incarnation {
            Some(here) if target.incarnation != here && !any_incarnation => {
                Err(Refusal::WrongIncarnation {
                    asked: target.incarnation,
                    here,
                })
            }
            Some(_) | None => Ok(()),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::tests::{every_request, vouched_tokens};
    use crate::{RequestTarget, ServerKind, StreamId, Term, WriteMode};

    fn head(request: Request) -> RequestHead {
        RequestHead {
            id: 1,
            cluster: ClusterId([1; 16]),
            to: Some(RequestTarget {
                identity: Identity([2; 16]),
                incarnation: Incarnation(3),
            }),
            term: Term(0),
            request,
        }
    }

    fn asked_by(role: Role, head: &RequestHead) -> Result<(), Refusal> {
        let caller = Caller::new(ClusterId([1; 16]), role, "c".parse().unwrap());
        admit(
            &caller,
            head,
            ClusterId([1; 16]),
            Identity([2; 16]),
            Some(Incarnation(3)),
        )
    }

    #[test]
    fn a_reader_cannot_append_and_a_writer_cannot_seal() {
        let token = head(Request::Sequencer(vouched_tokens(vec![])));
        let seal = head(Request::Unit(UnitRequest::Seal));

        assert_eq!(
            asked_by(Role::Reader, &token).unwrap_err().to_string(),
            "a reader certificate may not append; use one of role writer"
        );
        assert_eq!(asked_by(Role::Writer, &token), Ok(()));
        assert!(matches!(
            asked_by(Role::Writer, &seal),
            Err(Refusal::WrongRole { .. })
        ));
        assert_eq!(asked_by(Role::Control, &seal), Ok(()));
        for server in [Role::LogUnit, Role::Sequencer] {
            assert!(asked_by(server, &seal).is_err() && asked_by(server, &token).is_err());
        }
    }

    /// Tokens lie around in shell histories, also after their use.
    #[test]
    fn a_token_can_only_ask_to_join() {
        for request in every_request() {
            let joins = matches!(request, Request::Machine(MachineRequest::Join(_)));

            assert_eq!(RequiredRole::of(&request).allows(Role::Token), joins);
        }
    }

    #[test]
    fn a_machine_proves_the_names_of_its_own_servers_only() {
        let caller = |role| Caller::new(ClusterId([1; 16]), role, "a@eu".parse().unwrap());
        let proves = |role, name: &str| caller(role).proves(&name.parse().unwrap());

        assert!(proves(Role::Machine, "a.unit-2@eu"));
        assert!(!proves(Role::Machine, "a.unit-2@us"));
        assert!(!proves(Role::Machine, "b.unit-2@eu"));
        assert!(!proves(Role::Server, "a.unit-2@eu"));
    }

    /// Servers vote, confirm and probe, and begin no term.
    #[test]
    fn no_server_seals_another() {
        let sealing = |request: &Request| {
            matches!(
                request,
                Request::Unit(UnitRequest::Seal | UnitRequest::Announce { .. })
                    | Request::Sequencer(SequencerRequest::Seal | SequencerRequest::Bootstrap(_))
            )
        };
        for request in every_request().iter().filter(|one| sealing(one)) {
            let only_serves = |role: &Role| role.is_server() && *role != Role::Machine;
            let mut roles = Role::ALL.into_iter().filter(only_serves);
            assert!(
                !roles.any(|role| RequiredRole::of(request).allows(role)),
                "{request:?}"
            );
        }
    }

    /// Everything that needs the control role is audited, except read-only checks, leases and the
    /// positions of appends.
    #[test]
    fn cluster_changes_are_audited_and_routine_requests_are_not() {
        for request in every_request() {
            let access = RequiredRole::of(&request);
            let exempt = [
                "probe",
                "lacking",
                "place",
                "confirm a failure",
                "await a layout",
                "lease the end",
            ];
            let changes = !access.allows(Role::Trusted)
                && access != RequiredRole::Server
                && !exempt.contains(&request.verb());
            assert_eq!(RequiredRole::is_audited(&request), changes, "{request:?}");
        }
    }

    /// Regression: with either, the key of a layout server could choose where records go.
    #[test]
    fn only_sequencers_place_records_and_only_units_get_the_key_of_vouchers() {
        for request in every_request() {
            let needs = match request {
                Request::Unit(UnitRequest::Place { .. }) => Role::Sequencer,
                Request::Sequencer(SequencerRequest::VoucherKey) => Role::LogUnit,
                _ => continue,
            };

            for role in [Role::Layout, Role::LogUnit, Role::Sequencer, Role::Machine] {
                let is_allowed = role == needs || role == Role::Machine;
                assert_eq!(is_admitted(role, &[], request.clone()), is_allowed);
            }
        }
    }

    fn is_admitted(role: Role, streams: &[&str], request: Request) -> bool {
        let mut caller = Caller::new(ClusterId([1; 16]), role, "c".parse().unwrap());
        caller.streams = streams.iter().map(ToString::to_string).collect();
        admit(
            &caller,
            &head(request),
            caller.cluster,
            Identity([2; 16]),
            None,
        )
        .is_ok()
    }

    #[test]
    fn a_writer_that_has_streams_of_its_own_writes_to_no_other() {
        let own = ["a", &StreamId::of_name("b").to_string()];
        for (names, is_allowed) in [
            (&["a"][..], true),
            (&["a", "b"], true),
            (&["c"], false),
            (&["a", "c"], false),
            (&[], false),
        ] {
            let request = vouched_tokens(names.iter().copied().map(StreamId::of_name).collect());

            assert_eq!(
                is_admitted(Role::Writer, &own, Request::Sequencer(request)),
                is_allowed,
                "{names:?}"
            );
        }
    }

    /// Every request about the stream `s`, from a writer of another stream, a reader of `s` and a
    /// writer of `s`. A request that is not listed here must be refused to all three.
    #[test]
    fn untrusted_clients_may_send_only_the_listed_requests() {
        use {LayoutRequest as L, SequencerRequest as S, UnitRequest as U};
        for request in every_request() {
            let expected = match &request {
                // These show positions, sizes and names. The guard filters the records of a read.
                Request::Describe
                | Request::Metrics
                | Request::Machine(MachineRequest::Describe | MachineRequest::DescribeTrust)
                | Request::Unit(
                    U::Read { .. }
                    | U::Watermark { .. }
                    | U::Missing { .. }
                    | U::StreamTails { .. }
                    | U::StreamTrims { .. }
                    | U::StreamUsage { .. }
                    | U::StreamShares { .. }
                    | U::StreamBytes { .. },
                )
                | Request::Sequencer(S::WaitFor { .. } | S::Issued { .. })
                | Request::Layout(
                    L::Newest
                    | L::At
                    | L::Confirm
                    | L::Progress { .. }
                    | L::StreamNames { .. }
                    | L::Archiver(ArchiverRequest::Status)
                    | L::Report(HealthReport::Holes { .. }),
                ) => [true; 3],
                Request::Unit(U::StreamPositions { .. })
                | Request::Layout(L::ReadArchive { .. })
                | Request::Sequencer(S::End { .. } | S::Tail { .. } | S::Moves(_)) => {
                    [false, true, true]
                }
                Request::Sequencer(S::VouchedTokens { .. })
                | Request::Layout(L::NameStreams { .. }) => [false, false, true],
                // These store nothing without a token.
                Request::Unit(U::WriteVouched(_) | U::Post { .. }) => [true, false, true],
                _ => [false; 3],
            };

            let admitted = [
                (Role::Writer, "other"),
                (Role::Reader, "s"),
                (Role::Writer, "s"),
            ]
            .map(|(role, stream)| is_admitted(role, &[stream], request.clone()));

            assert_eq!(admitted, expected, "{request:?}");
            assert_eq!(is_admitted(Role::User, &[], request), expected[2]);
        }
    }

    /// H17: every request names cluster, server and incarnation.
    #[test]
    fn a_request_for_another_server_or_incarnation_is_refused() {
        let right = head(Request::Unit(UnitRequest::Seal));
        let mut wrong = right.clone();
        wrong.cluster = ClusterId([4; 16]);
        assert!(matches!(
            asked_by(Role::Admin, &wrong),
            Err(Refusal::WrongCluster { .. })
        ));
        wrong = right.clone();
        wrong.to = Some(RequestTarget {
            identity: Identity([5; 16]),
            incarnation: Incarnation(3),
        });
        assert!(matches!(
            asked_by(Role::Admin, &wrong),
            Err(Refusal::WrongServer { .. })
        ));
        wrong.to = Some(RequestTarget {
            identity: Identity([2; 16]),
            incarnation: Incarnation(4),
        });
        assert!(matches!(
            asked_by(Role::Admin, &wrong),
            Err(Refusal::WrongIncarnation { .. })
        ));
        wrong.to = None;
        assert!(matches!(
            asked_by(Role::Admin, &wrong),
            Err(Refusal::Malformed { .. })
        ));
        assert_eq!(
            asked_by(
                Role::Reader,
                &RequestHead {
                    to: None,
                    ..head(Request::Describe)
                }
            ),
            Ok(())
        );
    }

    /// H29: a restarted unit that writes is alive, so the probe must reach it. H17 holds for all
    /// other requests, also for probes of a sequencer, whose answer is about one incarnation.
    #[test]
    fn a_probe_of_a_unit_may_name_an_earlier_incarnation_and_no_other_server() {
        let earlier = |request| {
            let mut head = head(request);
            head.to.as_mut().unwrap().incarnation = Incarnation(2);
            head
        };
        let probe = earlier(Request::Unit(UnitRequest::Probe));
        for role in [Role::Layout, Role::Control] {
            assert_eq!(asked_by(role, &probe), Ok(()));
        }
        let mut other = probe.clone();
        other.to.as_mut().unwrap().identity = Identity([5; 16]);
        assert!(matches!(
            asked_by(Role::Layout, &other),
            Err(Refusal::WrongServer { .. })
        ));
        for request in [
            Request::Sequencer(SequencerRequest::Probe),
            Request::Unit(UnitRequest::Announce {
                start: crate::Position::FIRST,
                writes: WriteMode::Chain,
            }),
        ] {
            assert!(matches!(
                asked_by(Role::Control, &earlier(request)),
                Err(Refusal::WrongIncarnation { .. })
            ));
        }
    }

    /// It makes a server call another one, so only clients that may act on the result may ask.
    #[test]
    fn only_control_has_a_suspect_probed() {
        let server = crate::ServerEntry {
            name: "u-1".parse().unwrap(),
            address: "host:1".parse().unwrap(),
            identity: Identity([7; 16]),
            incarnation: Incarnation(1),
        };
        let request = head(Request::Layout(LayoutRequest::ProbeSuspect {
            of: Box::new(server),
            kind: ServerKind::LogUnit,
        }));
        for role in [Role::Reader, Role::Writer, Role::Layout, Role::Server] {
            assert!(matches!(
                asked_by(role, &request),
                Err(Refusal::WrongRole { .. })
            ));
        }
        assert_eq!(asked_by(Role::Control, &request), Ok(()));
    }
}
