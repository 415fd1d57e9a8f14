//! One request of each kind, for tests of all of them.

use crate::layout::tests::{layout, server};
use crate::{
    Backpointers, BatchSlice, BootstrapPage, ConfirmedEnd, DecidedLayout, FillRequest, Frame,
    HealthReport, Identity, JoinRequest, LayoutRequest, MachineRequest, Payload, Position, Rank,
    Request, SecretText, SequencerRequest, ServerKind, Session, Span, Stamp, StreamId, StreamTail,
    StreamTrim, Term, TraceId, UnitRequest, WriteKind, WriteMode,
};

const POSITION: Position = Position(7);
const STAMP: Stamp = Stamp {
    session: Session([4; 16]),
    request: 5,
    record: 0,
};
const SPAN: Span = Span {
    start: POSITION,
    end: Position(8),
};

/// One request of each kind, for any server.
pub(crate) fn every_request() -> Vec<Request> {
    let units = to_a_unit()
        .into_iter()
        .chain(about_streams())
        .map(Request::Unit);
    let sequencers = to_a_sequencer().into_iter().map(Request::Sequencer);
    let layouts = to_a_layout_server().into_iter().map(Request::Layout);
    let seal = Request::Unit(UnitRequest::Seal);
    let others = [
        Request::Describe,
        Request::Metrics,
        seal.traced(TraceId([7; 16])),
        Request::Machine(MachineRequest::Describe),
        Request::Machine(MachineRequest::OpenUnit { number: 2 }),
        Request::Machine(MachineRequest::IssueToken { valid_seconds: 60 }),
        Request::Machine(MachineRequest::Join(Box::new(JoinRequest {
            name: None,
            zone: Some("eu.a".to_owned()),
            address: "m:1".parse().unwrap(),
            secret: SecretText("s".to_owned()),
        }))),
        Request::Machine(MachineRequest::DescribeTrust),
        Request::Machine(MachineRequest::FetchAuthorityKeys),
        Request::Machine(MachineRequest::ListCertifiedClients),
    ];
    let all = others.into_iter().chain(units);
    all.chain(sequencers).chain(layouts).collect()
}

fn to_a_unit() -> Vec<UnitRequest> {
    let stripes = layout().segments[0].stripes(1);
    let stream = StreamId::of_name("s");
    let write = |kind| UnitRequest::Write {
        kind,
        slices: vec![],
    };
    let end = ConfirmedEnd {
        end: POSITION,
        term: Term(1),
    };
    vec![
        write(WriteKind::Decide),
        write(WriteKind::Follow),
        write(WriteKind::Copy),
        write(WriteKind::DecideEssential),
        write(WriteKind::DecideInReserve),
        UnitRequest::Fill(FillRequest {
            kind: WriteKind::Copy,
            decided: Term(1),
            spans: vec![SPAN],
            end,
        }),
        UnitRequest::Read {
            spans: vec![SPAN],
            bytes_max: 1,
            waits: false,
        },
        UnitRequest::Seal,
        UnitRequest::Announce {
            start: POSITION,
            writes: WriteMode::Chain,
        },
        UnitRequest::Watermark { stripes },
        UnitRequest::Trim {
            to: POSITION,
            watermark: POSITION,
        },
        UnitRequest::StreamTails {
            after: Some(stream),
            count_max: 5,
        },
        UnitRequest::StreamPositions {
            stream,
            span: SPAN,
            count_max: 5,
        },
        UnitRequest::Probe,
        UnitRequest::Lacking {
            stripes,
            from: POSITION,
            count_max: 5,
        },
        UnitRequest::Reset {
            of: Identity([1; 16]),
        },
        UnitRequest::Outline {
            span: SPAN,
            count_max: 5,
        },
        UnitRequest::CheckDirectory {
            sealed_in: crate::Term(1),
        },
        UnitRequest::Rewind {
            of: Identity([1; 16]),
            to: POSITION,
        },
        UnitRequest::LearnStreams {
            tails: vec![(stream, Backpointers::Unknown)],
            last: true,
        },
        UnitRequest::Fence {
            spans: vec![SPAN],
            end,
        },
        UnitRequest::Missing {
            spans: vec![SPAN],
            waits: false,
        },
        UnitRequest::Post { stamp: STAMP },
        UnitRequest::Place {
            by: "c".parse().unwrap(),
            slice: slice(),
            content: None,
        },
        UnitRequest::WriteVouched(Box::new(crate::VouchedWrite {
            slice: slice(),
            chain: layout().segments[0].chains[0].clone(),
            space: crate::SpaceClass::Bulk,
            voucher: crate::Voucher([0; 32]),
        })),
        UnitRequest::Unused { spans: vec![SPAN] },
    ]
}

fn slice() -> BatchSlice {
    BatchSlice {
        first: POSITION,
        term: Term(1),
        stamp: STAMP,
        time_ms: 0,
        run: POSITION,
        streams: vec![],
        lengths: vec![1],
    }
}

/// The request of an untrusted client for one position in `streams`.
pub(crate) fn vouched_tokens(streams: Vec<StreamId>) -> SequencerRequest {
    SequencerRequest::VouchedTokens {
        stamp: STAMP,
        streams,
        lengths: vec![1],
        digests: vec![crate::ContentDigest([0; 32])],
        above: None,
    }
}

fn about_streams() -> [UnitRequest; 8] {
    let stream = StreamId::of_name("s");
    let trim = StreamTrim {
        stream,
        to: POSITION,
    };
    [
        UnitRequest::TrimStreams {
            trims: vec![trim],
            watermark: POSITION,
        },
        UnitRequest::StreamTrims {
            from: 1,
            count_max: 2,
        },
        UnitRequest::LearnTrims {
            trims: vec![(trim, Backpointers::Unknown)],
        },
        UnitRequest::CopyTombstones { spans: vec![SPAN] },
        UnitRequest::ForgetStreams {
            trims: vec![trim],
            check_only: true,
        },
        UnitRequest::StreamUsage {
            from: stream,
            count_max: 2,
            span: SPAN,
        },
        UnitRequest::StreamShares {
            yielding: vec![stream],
            from: stream,
            count_max: 2,
            span: SPAN,
        },
        UnitRequest::StreamBytes {
            stream,
            stripes: layout().segments[0].stripes(0),
        },
    ]
}

fn decided() -> DecidedLayout {
    DecidedLayout {
        layout: layout(),
        acceptances: vec![],
    }
}

fn to_a_sequencer() -> Vec<SequencerRequest> {
    let page = BootstrapPage {
        decided: decided(),
        complete: true,
        latest_record_ms: 0,
        driver: [3; 16],
        page: 0,
        last: true,
        tails: vec![StreamTail {
            stream: StreamId::of_name("s"),
            last: Backpointers::Known(vec![POSITION]),
        }],
    };
    vec![
        SequencerRequest::Tokens {
            count: 1,
            streams: vec![],
            bytes: 0,
        },
        SequencerRequest::End {
            streams: vec![StreamId::of_name("s")],
        },
        SequencerRequest::Tail {
            streams: vec![StreamId::of_name("s")],
        },
        SequencerRequest::Moves(crate::MovesRequest {
            id: crate::SubscriptionId([1; 16]),
            changes_before: 0,
            changes: vec![crate::SubscriptionChange::Add(StreamId::of_name("s"))],
            since: POSITION,
            timing: crate::AnswerTiming::OnMove,
        }),
        SequencerRequest::WaitFor { position: POSITION },
        vouched_tokens(vec![StreamId::of_name("s")]),
        SequencerRequest::VoucherKey,
        SequencerRequest::Seal,
        SequencerRequest::Bootstrap(Box::new(page)),
        SequencerRequest::Probe,
        SequencerRequest::Issued { position: POSITION },
        SequencerRequest::Advance {
            from: POSITION,
            to: POSITION,
            streams: vec![],
        },
        SequencerRequest::PlacedTokens {
            above: POSITION,
            stamp: STAMP,
            streams: vec![],
            lengths: vec![1],
        },
    ]
}

fn to_a_layout_server() -> Vec<LayoutRequest> {
    let rank = Rank {
        number: 1,
        proposer: [2; 16],
    };
    let layout = Box::new(layout());
    vec![
        LayoutRequest::Newest,
        LayoutRequest::At,
        LayoutRequest::Confirm,
        LayoutRequest::Prepare { rank },
        LayoutRequest::Propose {
            rank,
            layout: layout.clone(),
        },
        LayoutRequest::Learn {
            decided: Box::new(decided()),
        },
        LayoutRequest::Genesis { layout },
        LayoutRequest::Report(HealthReport::Holes {
            spans: vec![SPAN],
            end: POSITION,
        }),
        LayoutRequest::ProbeSuspect {
            of: Box::new(server(10)),
            kind: ServerKind::LogUnit,
        },
        LayoutRequest::Progress {
            unit: Identity([1; 16]),
        },
        LayoutRequest::NameStreams {
            names: vec!["s".to_owned()],
        },
        LayoutRequest::StreamNames {
            after: String::new(),
        },
        LayoutRequest::Lease { ms: 1 },
        LayoutRequest::Archiver(crate::ArchiverRequest::Status),
        LayoutRequest::ReadArchive {
            archive: crate::Identity([1; 16]),
            query: crate::ArchiveQuery::Records(crate::RecordsQuery {
                stream: Some(StreamId::of_name("s")),
                spans: vec![],
                bytes_max: 1,
                wait_ms: 1,
            }),
        },
        LayoutRequest::Grants {
            user: "c".parse().unwrap(),
            access: crate::StreamAccess::Read,
            streams: vec![],
        },
        LayoutRequest::AwaitLater,
    ]
}

/// W1.
#[test]
fn requests_come_out_as_they_went_in() {
    for request in every_request() {
        let frame = Frame::new(&request, Payload::new()).unwrap();
        assert_eq!(frame.decode::<Request>(), Ok(request));
    }
}
