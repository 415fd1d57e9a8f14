//! A network of the runner whose nodes have names. Cleans up, even when the test fails.

use std::fs::File;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicU32, Ordering};

use runner::Network;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::link::{Slow, SlowLink, device};
use super::tools::skip;

/// Namespaces that are deleted when this is dropped.
pub(crate) struct Net {
    network: Network,
    /// The names by number, beginning with the router.
    nodes: Vec<String>,
}

/// Direction of a cut.
#[derive(Clone, Copy)]
pub(crate) enum Way<'a> {
    /// From the first node to the second.
    Between(&'a str, &'a str),
    /// From a node to all others.
    From(&'a str),
    /// From all others to a node.
    To(&'a str),
}

impl Net {
    /// Creates a router and `nodes`. None, with the reason printed, if this machine or user has no
    /// namespaces.
    pub(crate) fn new(nodes: &[&str]) -> Option<Self> {
        static NETS: AtomicU32 = AtomicU32::new(0);
        let number = NETS.fetch_add(1, Ordering::Relaxed);
        let names = ["router"].iter().chain(nodes);
        let net = Self {
            network: Network(format!("{}-{number}", std::process::id())),
            nodes: names.map(|&node| node.to_owned()).collect(),
        };
        if let Err(why) = net.network.create() {
            skip(&format!(
                "no network namespaces ({why}); run as root, with iproute2"
            ));
            return None;
        }

        for number in 1..=nodes.len() {
            net.network.power_on(number).unwrap();
        }
        Some(net)
    }

    fn number(&self, node: &str) -> usize {
        let number = self.nodes.iter().position(|other| other == node);
        number.unwrap_or_else(|| panic!("{node} is no node"))
    }

    /// Address of a node.
    pub(crate) fn host(&self, node: &str) -> String {
        Network::host(self.number(node))
    }

    /// Runs `act` on this thread as if on `node`: sockets and processes that it creates stay there.
    pub(crate) fn inside<T>(&self, node: &str, act: impl FnOnce() -> T) -> T {
        struct Back(File);
        impl Drop for Back {
            fn drop(&mut self) {
                enter(&self.0);
            }
        }
        let _back = Back(File::open("/proc/thread-self/ns/net").unwrap());
        self.door(node)();
        act()
    }

    /// Returns a function that moves the calling thread to `node`.
    pub(crate) fn door(&self, node: &str) -> impl FnOnce() + Send + 'static {
        let file = File::open(self.network.namespace(self.number(node))).unwrap();
        move || enter(&file)
    }

    /// Drops all packets in this direction from now on, silently.
    pub(crate) fn cut(&self, way: Way<'_>) {
        self.set_blocked(way, true);
    }

    /// Reverts a cut.
    pub(crate) fn reconfigure(&self, way: Way<'_>) {
        self.set_blocked(way, false);
    }

    fn set_blocked(&self, way: Way<'_>, is_blocked: bool) {
        let which = match way {
            Way::Between(from, to) => format!("from {} to {}", self.host(from), self.host(to)),
            Way::From(node) => format!("from {}", self.host(node)),
            Way::To(node) => format!("to {}", self.host(node)),
        };
        self.network.set_blocked(&which, is_blocked).unwrap();
    }

    /// Makes the link of a node slow until the returned value is dropped. None, with the reason
    /// printed, if there are no TUN devices.
    pub(crate) fn slow(&self, node: &str, slow: Slow) -> Option<SlowLink> {
        let name = format!("s{}", self.number(node));
        let made = self
            .inside(node, || device(&name))
            .and_then(|near| Ok([near, self.inside("router", || device(&name))?]));
        let devices = match made {
            Ok(devices) => devices,
            Err(why) => {
                skip(&format!(
                    "no TUN devices (/dev/net/tun: {why}); run as root"
                ));
                return None;
            }
        };
        let host = self.host(node);
        let near = format!("link set {name} up\nroute add 10.201.0.0/16 dev {name} src {host}\n");
        self.network.configure(self.number(node), &near).unwrap();
        let far = format!("link set {name} up\nroute add {host}/32 dev {name}\n");
        self.network.configure(Network::ROUTER, &far).unwrap();
        Some(SlowLink::new(devices, slow))
    }

    /// Sets the link of a node up or down.
    pub(crate) fn link(&self, node: &str, up: bool) {
        self.network.set_link(self.number(node), up).unwrap();
    }
}

impl Drop for Net {
    fn drop(&mut self) {
        let _ = self.network.delete();
    }
}

fn enter(namespace: &File) {
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
}
