//! The front ends in the catalogue. Pure.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use milonga_wire::{DEFAULT_LISTENER, Listener, Position};
use serde::{Deserialize, Serialize};

use super::{Catalog, CatalogOutcome, CatalogResult};
use crate::topics::error::KafkaError;

/// Stopped front ends that are listed for clients that still wait for them. Such a client has a
/// thread for each.
const STOPPED_LISTED_MAX: usize = 8;

/// Address under which clients reach a front end.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
pub struct BrokerAddress {
    /// Its host name or IP address.
    pub host: String,
    /// The port there.
    pub port: u16,
}

/// A front end that runs, or once ran.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct BrokerEntry {
    /// The address of its listener `default`, which identifies it.
    pub address: BrokerAddress,
    /// The process that serves there.
    incarnation: u64,
    /// Position of its last heartbeat; `None` once it has stopped.
    pub renewed: Option<Position>,
    /// Position at which it last stopped, if it ever did.
    pub(super) ended: Option<Position>,
    /// `None` if its last heartbeat was at feature level 1. A snapshot has it in another place.
    #[serde(skip)]
    pub(super) description: Option<BrokerDescription>,
}

/// A listener of a front end.
pub type BrokerListener = Listener<BrokerAddress>;

/// The facts about a front end that the others tell their clients.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct BrokerDescription {
    /// All its listeners.
    pub listeners: Vec<BrokerListener>,
    /// Its zone, as `REGION` or `REGION.ZONE`.
    pub rack: Option<String>,
}

impl BrokerDescription {
    /// The address for the clients of the listener `used`, if they can use this front end.
    pub fn address_for(&self, used: &BrokerListener) -> Option<&BrokerAddress> {
        let usable = self.listeners.iter().find(|it| it.serves_clients_of(used));
        usable.map(|it| &it.address)
    }

    /// True if every client of `other` can use this front end, too.
    pub(super) fn serves_clients_of(&self, other: &Self) -> bool {
        let mut theirs = other.listeners.iter();
        theirs.all(|used| self.address_for(used).is_some())
    }
}

/// A live front end, as the clients of one listener are told of it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ListedBroker {
    /// Its address for those clients.
    pub address: BrokerAddress,
    /// Its zone.
    pub rack: Option<String>,
}

/// A text that is not a [`BrokerAddress`].
#[derive(Debug, thiserror::Error)]
#[error("`{0}` is invalid; expected HOST:PORT")]
pub struct InvalidAddress(String);

/// Reads `HOST:PORT`. An IPv6 address has brackets.
impl FromStr for BrokerAddress {
    type Err = InvalidAddress;

    fn from_str(address: &str) -> Result<Self, InvalidAddress> {
        let (host, port) = address
            .rsplit_once(':')
            .and_then(|(host, port)| Some((host, port.parse().ok()?)))
            .filter(|(host, port)| !host.is_empty() && *port > 0)
            .ok_or_else(|| InvalidAddress(address.to_owned()))?;
        let host = host.trim_matches(['[', ']']).to_owned();
        Ok(Self { host, port })
    }
}

/// Writes `HOST:PORT`.
impl fmt::Display for BrokerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') {
            write!(f, "[{host}]:{port}")
        } else {
            write!(f, "{host}:{port}")
        }
    }
}

impl Catalog {
    /// The live front ends that the clients of the listener `used` can use, by id (LISTEN-1).
    pub fn brokers_for(&self, used: &BrokerListener) -> BTreeMap<i32, ListedBroker> {
        let list = |broker: &BrokerEntry| {
            let (address, rack) = match &broker.description {
                Some(description) => (description.address_for(used)?, description.rack.clone()),
                None if used.name == DEFAULT_LISTENER => (&broker.address, None),
                None => return None,
            };
            let address = address.clone();
            Some(ListedBroker { address, rack })
        };

        let live = (0..)
            .zip(&self.brokers)
            .filter(|(_, it)| it.renewed.is_some());
        live.filter_map(|(id, it)| Some((id, list(it)?))).collect()
    }

    /// Live front ends, by broker id.
    pub fn brokers(&self) -> impl Iterator<Item = (i32, &BrokerAddress, Position)> {
        let all = (0..).zip(&self.brokers);
        all.filter_map(|(id, broker)| Some((id, &broker.address, broker.renewed?)))
    }

    /// The position at which a front end was last marked as stopped, even if it has joined since.
    pub fn last_stop_of(&self, broker: i32) -> Option<Position> {
        self.brokers.get(usize::try_from(broker).ok()?)?.ended
    }

    /// Front ends that stopped since a position, the latest first.
    pub fn stopped_brokers(&self, since: Position) -> Vec<(i32, &BrokerAddress)> {
        let all = (0..).zip(&self.brokers);
        let mut ended: Vec<_> = all
            .filter(|(_, broker)| broker.renewed.is_none() && broker.ended >= Some(since))
            .collect();
        ended.sort_unstable_by_key(|(_, broker)| std::cmp::Reverse(broker.ended));
        ended.truncate(STOPPED_LISTED_MAX);
        ended
            .into_iter()
            .map(|(id, broker)| (id, &broker.address))
            .collect()
    }

    pub(super) fn join(
        &mut self,
        at: Position,
        address: BrokerAddress,
        incarnation: u64,
        is_start: bool,
        description: Option<BrokerDescription>,
    ) -> CatalogResult {
        let known = self
            .brokers
            .iter()
            .position(|known| known.address == address);
        let number = known.unwrap_or(self.brokers.len());
        if let Some(known) = self.brokers.get(number)
            && known.incarnation != incarnation
            && known.renewed.is_some()
            && !is_start
        {
            return Err(KafkaError::NotCoordinator);
        }

        let broker = BrokerEntry {
            address,
            incarnation,
            renewed: Some(at),
            ended: None,
            description,
        };
        match self.brokers.get_mut(number) {
            Some(known) => {
                let ended = known.ended;
                *known = BrokerEntry { ended, ..broker };
            }
            None => self.brokers.push(broker),
        }

        self.divide_work();
        Ok(CatalogOutcome::Joined {
            broker: i32::try_from(number).unwrap_or(i32::MAX),
        })
    }

    pub(super) fn leave(&mut self, at: Position, broker: i32, renewed: Position) {
        let broker = usize::try_from(broker)
            .ok()
            .and_then(|number| self.brokers.get_mut(number));
        if let Some(broker) = broker.filter(|broker| broker.renewed == Some(renewed)) {
            broker.renewed = None;
            broker.ended = Some(at);
            self.divide_work();
        }
    }
}
