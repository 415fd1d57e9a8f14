//! Issues of the front ends on machines: those that do not run, and listeners that do not match.

use std::collections::BTreeMap;

use milonga_client::Log;
use milonga_client::control::membership;
use milonga_host::join_all;
use milonga_wire::{
    FrontendCondition, FrontendDescription, FrontendReport, Layout, ListenerProfile, MachineReply,
    MachineRequest, ServerName,
};

use super::issues::{ClusterIssue, issue};

/// The front ends of all machines that answer.
pub(super) struct FrontendSurvey(Vec<(ServerName, FrontendReport)>);

impl FrontendSurvey {
    /// Asks the machines of `layout`.
    pub(super) async fn of(log: &Log, layout: &Layout) -> Self {
        let machines = layout.machines.members();
        let replies = join_all(machines.map(|machine| async move {
            let request = MachineRequest::ListFrontEnds;
            let reply = membership::ask_machine(log, &machine.address, request).await;
            let Ok(MachineReply::FrontEnds(reports)) = reply else {
                return vec![];
            };
            let named = reports.into_iter().map(|it| (machine.name.clone(), it));
            named.collect()
        }));
        Self(replies.await.concat())
    }

    /// The front ends that have failed, and are being started again.
    pub(super) fn failures(&self) -> Vec<ClusterIssue> {
        let failed = self.0.iter().filter_map(|(machine, report)| {
            let FrontendCondition::Down(why) = &report.condition else {
                return None;
            };
            let protocol = &report.description.protocol;
            let text = format!("does not serve {protocol}: {why}");
            let fix = "remove the cause; the machine keeps starting that front end";
            Some(issue("front-end-down", machine.as_str(), text, fix))
        });
        failed.collect()
    }

    /// The front ends for `protocol` whose listeners differ from those of most others, or that
    /// share an address with another.
    pub(super) fn mismatches(&self, protocol: &str) -> Vec<ClusterIssue> {
        let all = self.0.iter().map(|(name, it)| (name, &it.description));
        let all: Vec<_> = all.filter(|(_, it)| it.protocol == protocol).collect();

        let found = all.iter().filter_map(|&(machine, own)| {
            let peers = all.iter().filter(|(_, other)| own.is_peer_of(other));
            let peers: Vec<_> = peers.copied().collect();
            other_profile(machine, own, &peers).or_else(|| shared_address(machine, own, &peers))
        });
        found.collect()
    }
}

/// `peers` includes the front end itself.
fn other_profile(
    machine: &ServerName,
    own: &FrontendDescription,
    peers: &[(&ServerName, &FrontendDescription)],
) -> Option<ClusterIssue> {
    let mut holders: BTreeMap<ListenerProfile, Vec<&str>> = BTreeMap::new();
    for (name, peer) in peers {
        holders
            .entry(peer.profile())
            .or_default()
            .push(name.as_str());
    }

    let (protocol, profile) = (&own.protocol, own.profile());
    let (usual, names) = holders.into_iter().max_by_key(|(_, names)| names.len())?;
    (usual != profile).then(|| {
        let names = names.join(", ");
        let text = format!("serves {protocol} as {profile}, unlike {names} with {usual}");
        let fix = "give all machines the same listeners; until then, clients are sent only to some";
        issue("listeners-differ", machine.as_str(), text, fix)
    })
}

/// etcd's front ends may share a load balancer. Kafka's clients must reach a particular one.
fn shared_address(
    machine: &ServerName,
    own: &FrontendDescription,
    peers: &[(&ServerName, &FrontendDescription)],
) -> Option<ClusterIssue> {
    let mut earlier = peers.iter().take_while(|(name, _)| *name != machine);
    let (other, shared) = earlier.find_map(|(name, peer)| {
        let shared = own
            .listeners
            .iter()
            .find(|it| peer.listeners.contains(it))?;
        // Port 0 stands for the one that the system has chosen.
        (own.protocol == "kafka" && !shared.address.ends_with(":0")).then_some((name, shared))
    })?;

    let (name, address) = (&shared.name, &shared.address);
    let text = format!("advertises {address} for Kafka's listener {name}, as {other} does");
    let fix = "give each machine an address of its own, with `advertise=HOST:PORT`";
    Some(issue("listeners-differ", machine.as_str(), text, fix))
}

#[cfg(test)]
mod tests {
    use milonga_wire::Listener;

    use super::*;

    fn subjects(listeners: [(&str, bool); 3]) -> Vec<String> {
        let reports = (1..).zip(listeners).map(|(number, (address, tls))| {
            let mut listener = Listener::open(address.to_owned());
            listener.security.tls = tls;
            let report = FrontendReport {
                description: FrontendDescription {
                    protocol: "kafka".to_owned(),
                    serves: Some("kafka".to_owned()),
                    listeners: vec![listener],
                },
                condition: FrontendCondition::Serving,
            };
            (format!("node-{number}").parse().unwrap(), report)
        });

        let issues = FrontendSurvey(reports.collect()).mismatches("kafka");
        issues.into_iter().map(|it| it.subject).collect()
    }

    #[test]
    fn the_machine_that_differs_or_repeats_an_address_is_named() {
        assert!(subjects([("a:1", true), ("b:1", true), ("c:1", true)]).is_empty());
        assert_eq!(
            subjects([("a:1", false), ("b:1", true), ("c:1", true)]),
            ["node-1"]
        );
        assert_eq!(
            subjects([("a:1", true), ("b:1", true), ("a:1", true)]),
            ["node-3"]
        );
    }
}
