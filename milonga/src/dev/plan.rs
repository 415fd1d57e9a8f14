//! The plan of a dev cluster: its servers and ports, chosen at the first start and kept in its
//! directory.
//!
//! ```text
//! DIR/dev.json        the plan: names, roles, ports        DIR/NAME/          a server's own directory
//! DIR/certs/          the cluster's authority and leaves   DIR/logs/NAME.log  its stderr
//! DIR/config/*.toml   one file per server                  DIR/milonga.toml   for clients
//! ```

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::Path;

use indicatif::BinaryBytes;
use milonga_client::control::Genesis;
use milonga_host::Random;
use milonga_logunit::store::FIRST_FILE_BYTES;
use milonga_wire::limits::{STRIPE_WIDTH_MAX, STRIPE_WIDTH_MIN};
use milonga_wire::{Address, Spread, UnreadableFormat, WriteMode};
use serde::{Deserialize, Serialize};

use super::folder::{plan_file, write_file};
use crate::dev::write_mode::DEFAULT_WRITES;
use crate::failure::{Failure, Outcome};
use crate::output::counted;
use crate::serve::ServerRole;

/// Range of default ports, below the system's ephemeral ports, so that no other program takes the
/// port of a server while it is down.
const PORTS: std::ops::Range<u16> = 17_000..32_000;
const PORT_TRIES: u32 = 100;

/// Initial disk space of a log unit: the current file, the next one, and two in reserve.
const UNIT_BYTES: u64 = 4 * FIRST_FILE_BYTES;

/// Size of a dev cluster.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Serialize, Deserialize, clap::Args)]
#[command(next_help_heading = "Size of a new cluster")]
pub(crate) struct ClusterShape {
    /// Number of chains.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=64))]
    #[arg(default_value_t = Self::default().chains)]
    pub(crate) chains: u16,
    /// Log units per chain.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=16))]
    #[arg(default_value_t = Self::default().replicas)]
    pub(crate) replicas: u16,
    /// Number of layout servers: 1, 3 or 5.
    #[arg(long, value_name = "N", value_parser = parse_quorum)]
    #[arg(default_value_t = Self::default().layout_servers)]
    pub(crate) layout_servers: u16,
    /// Number of standby sequencers.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(0..=8))]
    #[arg(default_value_t = Self::default().standbys)]
    pub(crate) standbys: u16,
    /// Number of spare log units.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(0..=64))]
    #[arg(default_value_t = Self::default().spares)]
    pub(crate) spares: u16,
    /// Consecutive positions that go to one chain.
    #[arg(long, value_name = "N", default_value_t = Self::default().stripe_width)]
    pub(crate) stripe_width: u32,
}

fn parse_quorum(text: &str) -> Result<u16, String> {
    match text.parse() {
        Ok(count @ (1 | 3 | 5)) => Ok(count),
        Ok(_) | Err(_) => Err("expected 1, 3 or 5".to_owned()),
    }
}

impl Default for ClusterShape {
    fn default() -> Self {
        Self {
            chains: 2,
            replicas: 3,
            layout_servers: 3,
            standbys: 1,
            spares: 1,
            stripe_width: 256,
        }
    }
}

/// Format of the folder. It rises when the servers cannot read their earlier directories.
const FOLDER_FORMAT: u32 = 5;

/// A server of the plan. It uses one port for calls (UDP) and for its admin endpoint (TCP).
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub(crate) struct PlannedServer {
    pub(crate) name: String,
    pub(crate) role: ServerRole,
    pub(crate) port: u16,
}

impl PlannedServer {
    pub(crate) fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }
}

#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub(crate) struct DevPlan {
    /// Always [`FOLDER_FORMAT`].
    format: u32,
    pub(crate) shape: ClusterShape,
    pub(crate) servers: Vec<PlannedServer>,
    /// Write mode of the first layout. Only the cluster knows the present one.
    pub(crate) first_writes: WriteMode,
    /// The first layout has been decided.
    pub(crate) initialised: bool,
}

/// Refuses a folder of another format, before anything in it is changed. [`DevPlan::open`] deals
/// with a plan that is missing or malformed.
pub(super) fn check_format(dir: &Path) -> Outcome {
    #[derive(Deserialize)]
    struct PlanHead {
        /// Plans of format 1 do not name it.
        format: Option<u32>,
    }
    let text = milonga_host::fs::read_regular(&plan_file(dir)).unwrap_or_default();
    match serde_json::from_str(&text).map(|head: PlanHead| head.format.unwrap_or(1)) {
        Ok(FOLDER_FORMAT) | Err(_) => Ok(()),
        Ok(found) => Err(Failure::failed(UnreadableFormat {
            found,
            known: FOLDER_FORMAT,
        })
        .about(dir.display())),
    }
}

impl DevPlan {
    /// Opens the plan in `dir`, or creates one that fits into `free` bytes. An existing plan must
    /// match `wanted`.
    pub(crate) fn open(
        dir: &Path,
        wanted: Option<ClusterShape>,
        port_base: Option<u16>,
        free: u64,
        random: &Random,
    ) -> Outcome<Self> {
        match milonga_host::fs::read_regular(&plan_file(dir)) {
            Ok(text) => {
                let plan: Self = serde_json::from_str(&text).map_err(|why| {
                    Failure::file(
                        &plan_file(dir),
                        format!("{why}; expected a plan of `milonga dev`"),
                    )
                })?;
                plan.agrees(wanted, port_base, dir)?;
                Ok(plan)
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                let plan = Self::new(wanted.unwrap_or_default(), port_base, random)?;
                plan.fits(dir, free)?;
                plan.save(dir)?;
                Ok(plan)
            }
            Err(why) => Err(Failure::file(&plan_file(dir), why)),
        }
    }

    fn new(shape: ClusterShape, port_base: Option<u16>, random: &Random) -> Outcome<Self> {
        let width = shape.stripe_width;
        if !(STRIPE_WIDTH_MIN..=STRIPE_WIDTH_MAX).contains(&width) {
            return Err(Failure::usage(format!(
                "stripes of {width} positions; expected {STRIPE_WIDTH_MIN} to {STRIPE_WIDTH_MAX}; try --stripe-width 256"
            )));
        }

        let named = |role: ServerRole, word: &'static str, count: u16| {
            (1..=count).map(move |number| (role, format!("{word}-{number}")))
        };
        let units = shape.chains * shape.replicas + shape.spares;
        let all: Vec<(ServerRole, String)> =
            named(ServerRole::Layout, "layout", shape.layout_servers)
                .chain(named(
                    ServerRole::Sequencer,
                    "sequencer",
                    1 + shape.standbys,
                ))
                .chain(named(ServerRole::LogUnit, "unit", units))
                .collect();

        let count = all.len() as u16;
        let ports = match port_base {
            Some(base) => given_ports(base, count)?,
            None => free_ports(count, random)?,
        };
        let servers = all
            .into_iter()
            .zip(ports)
            .map(|((role, name), port)| PlannedServer { name, role, port });

        Ok(Self {
            format: FOLDER_FORMAT,
            shape,
            servers: servers.collect(),
            first_writes: DEFAULT_WRITES,
            initialised: false,
        })
    }

    fn fits(&self, dir: &Path, free: u64) -> Outcome {
        let needed = self.of(ServerRole::LogUnit).len() as u64 * UNIT_BYTES;
        if needed <= free {
            return Ok(());
        }
        Err(Failure::failed(format!(
            "the disk of {} has {} free, and a new cluster takes {}; free some space, try another --dir, or fewer log units: `--chains 1 --spares 0`",
            dir.display(),
            BinaryBytes(free),
            BinaryBytes(needed)
        )))
    }

    fn agrees(&self, wanted: Option<ClusterShape>, port_base: Option<u16>, dir: &Path) -> Outcome {
        let base = self.servers.first().map(|server| server.port);
        if let (Some(asked), Some(base)) = (port_base, base)
            && asked != base
        {
            return Err(Failure::failed(format!(
                "{} holds a cluster on ports from {base}, not from {asked}; omit --port-base, or use another --dir",
                dir.display()
            )));
        }

        match wanted {
            Some(wanted) if wanted != self.shape => Err(Failure::failed(format!(
                "{} holds a cluster of {}, not of {}; omit the flags, or use another --dir",
                dir.display(),
                self.shape,
                wanted
            ))),
            Some(_) | None => Ok(()),
        }
    }

    pub(crate) fn save(&self, dir: &Path) -> Outcome {
        write_file(&plan_file(dir), &(crate::output::json(self) + "\n"))
    }

    fn of(&self, role: ServerRole) -> Vec<Address> {
        let servers = self.servers.iter().filter(|server| server.role == role);
        servers
            .map(|server| {
                let address = server.address();
                address.parse().expect("a host and a port make an address")
            })
            .collect()
    }

    pub(crate) fn layout_servers(&self) -> Vec<Address> {
        self.of(ServerRole::Layout)
    }

    pub(crate) fn genesis(&self) -> Genesis {
        let mut sequencers = self.of(ServerRole::Sequencer);
        let mut units = self.of(ServerRole::LogUnit);
        let in_chains = usize::from(self.shape.chains * self.shape.replicas);
        let spares = units.split_off(in_chains);
        let chains = units.chunks(usize::from(self.shape.replicas));
        Genesis {
            layout_servers: self.layout_servers(),
            sequencer: sequencers.remove(0),
            standbys: sequencers,
            chains: chains.map(<[Address]>::to_vec).collect(),
            spares,
            stripe_width: self.shape.stripe_width,
            writes: self.first_writes,
            spread: Spread::default(),
        }
    }
}

impl std::fmt::Display for ClusterShape {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} of {}, {}, {} and {} with stripes of {}",
            counted(self.chains, "chain"),
            self.replicas,
            counted(self.layout_servers, "layout server"),
            counted(self.standbys, "standby"),
            counted(self.spares, "spare"),
            self.stripe_width
        )
    }
}

/// The `count` ports from `base` on, if all are free: a plan keeps its ports.
fn given_ports(base: u16, count: u16) -> Outcome<std::ops::Range<u16>> {
    let highest = u16::MAX - count;
    if !(1..=highest).contains(&base) {
        return Err(Failure::usage(format!(
            "{count} servers need ports from {base} on; expected --port-base 1 to {highest}; try --port-base {}",
            PORTS.start
        )));
    }

    let ports = base..base + count;
    match ports.clone().find(|port| !is_free(*port)) {
        None => Ok(ports),
        Some(port) => Err(Failure::failed(format!(
            "port {port} of 127.0.0.1 is in use by another program; expected {count} free ports from {base} on; \
             try another --port-base, or none"
        ))),
    }
}

/// Finds `count` consecutive free ports.
fn free_ports(count: u16, random: &Random) -> Outcome<std::ops::Range<u16>> {
    let room = u64::from(PORTS.end - PORTS.start - count);
    for _ in 0..PORT_TRIES {
        let base = PORTS.start + random.below(room) as u16;
        if (base..base + count).all(is_free) {
            return Ok(base..base + count);
        }
    }
    Err(Failure::failed(format!(
        "no {count} free ports in a row from {} to {}; try --port-base",
        PORTS.start, PORTS.end
    )))
}

fn is_free(port: u16) -> bool {
    let here = (Ipv4Addr::LOCALHOST, port);
    UdpSocket::bind(here).is_ok() && TcpListener::bind(here).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_is_kept_and_another_shape_on_it_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let random = Random::seeded(1);
        let ports = free_ports(12, &random).unwrap();
        let tight = DevPlan::open(dir.path(), None, None, UNIT_BYTES, &random);
        assert!(tight.unwrap_err().to_string().contains("--chains 1"));
        let first = DevPlan::open(dir.path(), None, Some(ports.start), u64::MAX, &random).unwrap();
        let again = DevPlan::open(dir.path(), None, Some(ports.start), u64::MAX, &random).unwrap();
        let smaller = ClusterShape {
            chains: 1,
            ..ClusterShape::default()
        };

        assert_eq!(first, again);
        assert_eq!(first.servers.len(), 3 + 2 + 7);
        let genesis = first.genesis();
        assert_eq!(genesis.chains.len(), 2);
        assert_eq!(
            genesis.spares[0].as_str(),
            format!("127.0.0.1:{}", ports.end - 1)
        );
        assert!(DevPlan::open(dir.path(), Some(smaller), None, u64::MAX, &random).is_err());
        let moved = DevPlan::open(dir.path(), None, Some(ports.start + 1), u64::MAX, &random);
        assert!(moved.unwrap_err().to_string().contains("on ports from"));
    }

    /// An impossible cluster is refused before its plan is written, so that the next attempt starts
    /// afresh.
    #[test]
    fn ports_that_are_none_or_taken_and_stripes_of_nothing_leave_no_plan() {
        let dir = tempfile::tempdir().unwrap();
        let random = Random::seeded(1);
        let held = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let taken = held.local_addr().unwrap().port().min(u16::MAX - 12);
        let _held = UdpSocket::bind((Ipv4Addr::LOCALHOST, taken));
        let flat = ClusterShape {
            stripe_width: 0,
            ..ClusterShape::default()
        };
        for (shape, base, word) in [
            (None, Some(0), "--port-base 1 to"),
            (None, Some(65_530), "--port-base 1 to 65523"),
            (None, Some(taken), "in use"),
            (Some(flat), None, "expected 1 to"),
        ] {
            let refused = DevPlan::open(dir.path(), shape, base, u64::MAX, &random).unwrap_err();
            assert!(refused.to_string().contains(word), "{refused}");
        }
        assert!(!plan_file(dir.path()).exists());
    }
}
