//! Direct calls of a server that keeps its requests. The network has nothing at its address.

use milonga_host::sync::Mutex;
use milonga_host::{TaskPanic, Tasks};
use milonga_wire::{ArchiveQuery, Identity, Refusal, Role, Term, UnitRequest};
use miniature::Cluster;

use super::*;

#[derive(Default)]
struct SilentUnit(Mutex<Vec<Responder>>);

impl Service for SilentUnit {
    fn serve(&self, _: &Caller, request: NetworkRequest, respond: Responder) {
        assert!(
            request.head.request != Request::Unit(UnitRequest::Seal),
            "planted"
        );
        self.0.lock().push(respond);
    }
}

/// A machine with one unit, and the network of its front end.
struct Fixture {
    unit: Arc<SilentUnit>,
    peer: Peer,
    caller: Caller,
    tasks: Tasks,
    net: Arc<dyn Network>,
}

impl Fixture {
    fn new() -> Self {
        let cluster = Cluster::new(1, 1, 1, 1);
        let (host, caller) = cluster.connect(Role::Machine);
        let address = "here:1".parse().unwrap();
        let unit = Arc::new(SilentUnit::default());
        let found = Arc::clone(&unit);
        let local = LocalServers::new(&host, &caller, &address, move |_| Some(found.clone()));

        let server = MachineServer::Unit(1);
        Self {
            unit,
            peer: Peer {
                name: Some(server.name_on(&caller.name)),
                ..Peer::at(server.address_on(&address), None)
            },
            caller,
            tasks: host.tasks,
            net: local
                .for_front_ends()
                .attach(cluster.connect(Role::Machine).0)
                .net,
        }
    }

    async fn call(&self, request: Request, bytes: usize) -> CallError {
        let mut request = NetworkRequest::new(self.caller.cluster, None, Term::GENESIS, request);
        request.payload = vec![0; bytes].into();
        self.net
            .call(&self.peer, request, Duration::from_secs(1))
            .await
            .unwrap_err()
    }
}

#[tokio::test(start_paused = true)]
async fn only_requests_for_the_name_and_address_of_an_own_server_skip_the_network() {
    let probe = || Request::Unit(UnitRequest::Probe);
    let read_archive = Request::Layout(LayoutRequest::ReadArchive {
        archive: Identity([1; 16]),
        query: ArchiveQuery::Streams { after: None },
    });
    let read_layout = Request::Layout(LayoutRequest::Newest);
    for (name, address, request, expected) in [
        (None, "here:1/unit-1", read_archive, 1),
        (None, "here:1/unit-1", read_layout, 0),
        (None, "here:1/unit-1", probe(), 1),
        (None, "here:1/unit-1", Request::Describe, 0),
        (None, "here:2/unit-1", probe(), 0),
        (Some("former.unit-1"), "here:1/unit-1", probe(), 0),
    ] {
        let mut machine = Fixture::new();
        machine.peer.name = name.map(|it| it.parse().unwrap()).or(machine.peer.name);
        machine.peer.address = address.parse().unwrap();

        machine.call(request, 0).await;

        assert_eq!(machine.unit.0.lock().len(), expected, "{}", machine.peer);
    }
}

/// FLOW-1, N2.
#[tokio::test(start_paused = true)]
async fn a_request_holds_its_bytes_until_it_is_answered() {
    let machine = Fixture::new();
    let call = |bytes| machine.call(Request::Unit(UnitRequest::Probe), bytes);

    assert!(matches!(
        call(UNANSWERED_BYTES_MAX).await,
        CallError::Deadline { .. }
    ));
    assert!(matches!(call(1).await, CallError::NotSent { .. }));

    machine.unit.0.lock().remove(0).send(Err(Refusal::Draining));
    assert!(matches!(call(1).await, CallError::Deadline { .. }));
    assert_eq!(machine.unit.0.lock().len(), 1);
}

/// NODE-2: otherwise only the front end would start again.
#[tokio::test(start_paused = true)]
async fn the_panic_of_a_server_in_the_task_of_its_caller_ends_the_machine() {
    let machine = Fixture::new();
    let tasks = machine.tasks.clone();

    tokio::spawn(async move { machine.call(Request::Unit(UnitRequest::Seal), 0).await });

    let panic = Clock::real()
        .within(Duration::from_secs(60), tasks.until_panic())
        .await;
    assert_eq!(panic.unwrap(), TaskPanic("requests"));
}
