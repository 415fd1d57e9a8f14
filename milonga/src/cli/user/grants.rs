//! The grants for which `read`, `write` and `admin` stand. Pure.

use std::collections::BTreeSet;

use milonga_objects::users::{
    AccessPolicy, DEFAULT_KEYSPACE, Grant, Grantee, NamePattern, Operation, PolicyChange, ROOT,
    Resource, ResourceKind, UsersError,
};

use crate::failure::{Failure, Outcome};

const KEYSPACE_BYTES_MAX: usize = 200;

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct GrantArguments {
    /// Name of the holder.
    pub(super) name: String,
    /// Level of access. Each P below is a name, or a prefix that ends in `*`, and may be repeated.
    access: AccessLevel,
    /// Topics of Kafka.
    #[arg(long, value_name = "P", value_parser = parse_pattern)]
    topic: Vec<NamePattern>,
    /// Groups of Kafka's consumers, and cursors over HTTP.
    #[arg(long, value_name = "P", value_parser = parse_pattern)]
    group: Vec<NamePattern>,
    /// Ids of Kafka's transactional producers.
    #[arg(long, value_name = "P", value_parser = parse_pattern)]
    transactional_id: Vec<NamePattern>,
    /// Keys of etcd.
    #[arg(long, value_name = "P", value_parser = parse_pattern)]
    key: Vec<NamePattern>,
    /// The only keyspace in which the keys are granted; without --key, all its keys. For all of
    /// them, `admin` includes its compaction and its snapshots [default: that of the user].
    #[arg(long, value_name = "NAME", value_parser = parse_keyspace)]
    keyspace: Option<String>,
    /// Objects, such as the map behind a change feed.
    #[arg(long, value_name = "P", value_parser = parse_pattern)]
    object: Vec<NamePattern>,
    /// Streams of the log, over HTTP and for native clients.
    #[arg(long, value_name = "P", value_parser = parse_pattern)]
    stream: Vec<NamePattern>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
enum AccessLevel {
    /// Reads data and settings, and consumes in groups.
    Read,
    /// Also writes, creates topics, and deletes groups.
    Write,
    /// Does everything to these resources. Without any, it is the role `root`.
    Admin,
}

impl AccessLevel {
    fn operations(self, kind: ResourceKind) -> &'static [Operation] {
        use Operation::{All, Create, Delete, Describe, DescribeConfigs, Read, Write};
        use ResourceKind::{Group, Topic, TransactionalId};
        match (self, kind) {
            (Self::Admin, _) => &[All],
            (Self::Read, Topic | Group) => &[Read, DescribeConfigs],
            (Self::Read, TransactionalId) => &[Describe],
            (Self::Read, _) => &[Read],
            (Self::Write, Topic) => &[Read, DescribeConfigs, Write, Create],
            (Self::Write, Group) => &[Read, DescribeConfigs, Delete],
            (Self::Write, TransactionalId) => &[Describe, Write],
            (Self::Write, _) => &[Read, Write],
        }
    }
}

impl GrantArguments {
    pub(super) fn grant(&self, holder: fn(String) -> Grantee) -> Outcome<PolicyChange> {
        let grantee = holder(self.name.clone());
        if self.means_root(&grantee)? {
            return Ok(PolicyChange::AssignRole(self.name.clone(), ROOT.to_owned()));
        }
        Ok(PolicyChange::ChangeGrants {
            grantee,
            revoked: BTreeSet::new(),
            granted: self.grants().flatten().collect(),
        })
    }

    pub(super) fn revoke(
        &self,
        holder: fn(String) -> Grantee,
        policy: &AccessPolicy,
    ) -> Outcome<PolicyChange> {
        let grantee = holder(self.name.clone());
        if self.means_root(&grantee)? {
            return Ok(PolicyChange::UnassignRole(
                self.name.clone(),
                ROOT.to_owned(),
            ));
        }

        // A misspelt name must not pass along with the others.
        if let Some(held) = policy.grants_of(&grantee)
            && self.grants().any(|it| it.is_disjoint(held.all()))
        {
            return Err(UsersError::NotGranted.into());
        }
        Ok(PolicyChange::ChangeGrants {
            grantee,
            revoked: self.grants().flatten().collect(),
            granted: BTreeSet::new(),
        })
    }

    /// True if the user may read or write all names of one of the patterns.
    pub(super) fn is_still_usable(&self, policy: &AccessPolicy) -> bool {
        let keyspace = self.keyspace.as_deref().or(policy.keyspace_of(&self.name));
        let keyspace = keyspace.unwrap_or(DEFAULT_KEYSPACE);
        self.resources().any(|(kind, pattern)| {
            let (start, end) = pattern.bounds();
            let names = Resource::Range(kind, start, end.as_deref());
            [Operation::Read, Operation::Write]
                .into_iter()
                .any(|operation| policy.allows_in(keyspace, (&self.name, None), operation, names))
        })
    }

    fn means_root(&self, grantee: &Grantee) -> Outcome<bool> {
        match (self.resources().next(), self.access, grantee) {
            (Some(_), ..) => Ok(false),
            (None, AccessLevel::Admin, Grantee::User(_)) => Ok(true),
            (None, ..) => Err(Failure::usage(
                "expected at least one of --topic, --group, --transactional-id, --key, --keyspace, --object and --stream; '*' stands for all names",
            )),
        }
    }

    /// The grants for each resource.
    fn grants(&self) -> impl Iterator<Item = BTreeSet<Grant>> {
        self.resources().map(|(kind, pattern)| {
            self.access
                .operations(kind)
                .iter()
                .map(|operation| Grant::allow(*operation, kind, pattern.clone()))
                .map(|grant| match &self.keyspace {
                    Some(keyspace) => grant.in_keyspace(keyspace),
                    None => grant,
                })
                .collect()
        })
    }

    fn resources(&self) -> impl Iterator<Item = (ResourceKind, &NamePattern)> {
        static ALL_KEYS: NamePattern = NamePattern::Prefix(vec![]);
        let is_whole_keyspace = self.keyspace.is_some() && self.key.is_empty();
        [
            (ResourceKind::Topic, &self.topic),
            (ResourceKind::Group, &self.group),
            (ResourceKind::TransactionalId, &self.transactional_id),
            (ResourceKind::Key, &self.key),
            (ResourceKind::Object, &self.object),
            (ResourceKind::Stream, &self.stream),
        ]
        .into_iter()
        .flat_map(|(kind, patterns)| patterns.iter().map(move |pattern| (kind, pattern)))
        .chain(is_whole_keyspace.then_some((ResourceKind::Key, &ALL_KEYS)))
    }
}

pub(super) fn parse_keyspace(text: &str) -> Result<String, &'static str> {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
    let is_valid = (1..=KEYSPACE_BYTES_MAX).contains(&text.len()) && text.chars().all(is_allowed);
    (is_valid.then(|| text.to_owned())).ok_or("expected 1 to 200 letters, digits, `-`, `_` and `.`")
}

fn parse_pattern(text: &str) -> Result<NamePattern, &'static str> {
    match text.strip_suffix('*') {
        Some(prefix) if !prefix.contains('*') => Ok(NamePattern::Prefix(prefix.into())),
        None if !text.is_empty() && !text.contains('*') => Ok(NamePattern::Name(text.into())),
        Some(_) | None => Err("expected a name, or a prefix with one `*` at its end"),
    }
}
