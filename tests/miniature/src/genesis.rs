//! New clusters: the first servers, and the requests that `cluster init` would send them.

use std::sync::Arc;

use milonga_host::sync::Mutex;
use milonga_host::{Clock, Tasks};
use milonga_wire::{
    BootstrapPage, Chain, ClusterId, ClusterSettings, DecidedLayout, FeatureLevel, Layout,
    LayoutOrigin, LayoutRequest, Position, Request, Segment, SequencerRequest, ServerEntry, Term,
    UnitRequest, WriteMode,
};

use crate::servers::layout_server_number;
use crate::{Cluster, ClusterState, SharedCluster};

/// When all begins: some day in 2026.
const WALL_MS: u64 = 1_780_000_000_000;
const CLUSTER: ClusterId = ClusterId([9; 16]);

impl Cluster {
    /// `chains` chains of `replicas` units (`u-00` is the head of the first, `u-01` behind it), in
    /// stripes of `width`; layout servers `l-0` to `l-4` at most, sequencer `q-0`, standby `q-1`.
    pub fn new(chains: u8, replicas: u8, width: u32, layout_servers: u8) -> Self {
        Self::with_writes(chains, replicas, width, layout_servers, false)
    }

    /// Like [`Cluster::new`]. With `parallel`, clients write to all units of a chain at once.
    pub fn with_writes(
        chains: u8,
        replicas: u8,
        width: u32,
        layout_servers: u8,
        parallel: bool,
    ) -> Self {
        Self::of(CLUSTER, chains, replicas, width, layout_servers, parallel)
    }

    /// Another cluster, of one chain in parallel writes. Its servers have the same names.
    pub fn another(replicas: u8) -> Self {
        Self::of(ClusterId([8; 16]), 1, replicas, 1, 1, true)
    }

    /// Like [`Cluster::another`], with a third id and one unit.
    pub fn third() -> Self {
        Self::of(ClusterId([7; 16]), 1, 1, 1, 1, true)
    }

    fn of(
        id: ClusterId,
        chains: u8,
        replicas: u8,
        width: u32,
        layout_servers: u8,
        parallel: bool,
    ) -> Self {
        let cluster = Self(Arc::new(SharedCluster {
            id,
            clock: Clock::simulated(0, WALL_MS),
            deliveries: Tasks::new(),
            links: Mutex::default(),
            state: Mutex::new(ClusterState {
                layout_servers,
                ..ClusterState::default()
            }),
        }));
        let unit = |chain: u8, index: u8| {
            let number = 10 + chain * replicas + index;
            cluster.start_blank_unit(&format!("u-{chain}{index}"), number.into())
        };
        let layout_server =
            |index| cluster.start_layout_server(&format!("l-{index}"), layout_server_number(index));
        let units: Vec<Vec<ServerEntry>> = (0..chains)
            .map(|chain| (0..replicas).map(|index| unit(chain, index)).collect())
            .collect();
        let writes = if parallel {
            WriteMode::Parallel
        } else {
            WriteMode::Chain
        };
        let segment = Segment {
            start: Position::FIRST,
            end: None,
            stripe_width: width,
            chains: units
                .iter()
                .map(|chain| Chain {
                    writes,
                    ..Chain::new(chain.iter().map(|unit| unit.identity).collect())
                })
                .collect(),
        };
        let layout = Layout {
            cluster: id,
            term: Term::GENESIS,
            layout_servers: (0..layout_servers).map(layout_server).collect(),
            sequencer: cluster.start_sequencer("q-0", 2),
            standbys: vec![cluster.start_sequencer("q-1", 3)],
            units: units.concat(),
            segments: vec![segment],
            spares: vec![],
            placeholders: vec![],
            lost: vec![],
            found_lost: vec![],
            level: FeatureLevel::NEWEST,
            previous: None,
            incomplete_below: vec![],
            ejections: vec![],
            trust: Arc::default(),
            archive: None,
            restore: milonga_wire::RestoreState::default(),
            machines: milonga_wire::MachineTable::default(),
            removed: vec![],
            settings: ClusterSettings::new(u16::from(replicas)),
            origin: LayoutOrigin::default(),
        };
        layout.validate().unwrap();
        cluster.initialise(layout, writes);
        cluster
    }

    /// The servers queue what they must make durable, so they serve it before any client.
    fn initialise(&self, layout: Layout, writes: WriteMode) {
        for server in &layout.layout_servers {
            let layout = Box::new(layout.clone());
            let request = Request::Layout(LayoutRequest::Genesis { layout });
            self.server(server.name.as_str()).tell(request);
        }
        for unit in &layout.units {
            let start = Position::FIRST;
            let request = UnitRequest::Announce { start, writes };
            self.server(unit.name.as_str()).tell(Request::Unit(request));
        }
        self.state().genesis = Some(layout.clone());
        let page = BootstrapPage {
            decided: DecidedLayout {
                layout,
                acceptances: vec![],
            },
            complete: true,
            latest_record_ms: 0,
            driver: [0; 16],
            page: 0,
            last: true,
            tails: vec![],
        };
        let request = SequencerRequest::Bootstrap(Box::new(page));
        self.server("q-0").ask(Request::Sequencer(request));
    }
}
