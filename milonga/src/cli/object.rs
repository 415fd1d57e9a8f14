//! `milonga object`: named objects of any kind.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Subcommand;
use clap::builder::NonEmptyStringValueParser;
use futures_util::future::join_all;
use milonga_client::Position;
use milonga_frontend_server::registry;
use milonga_objects::directory::DirectoryEntry;
use milonga_objects::directory::INTERNAL_PREFIX;
use milonga_objects::lock::LockState;
use milonga_objects::map::MapState;
use milonga_objects::retention::SNAPSHOT_LOCK;
use milonga_objects::{Lock, Object, Objects, PlayError, RetentionPolicy, View};
use milonga_store::topics::namespace_admin;

use super::context::CommandContext;
use crate::failure::{Failure, Outcome, describe_kind};
use crate::output::{notice, printed};

/// Objects that are checked at a time before their removal.
const CONCURRENT_CHECKS: usize = 128;

#[derive(Debug, Subcommand)]
pub(super) enum ObjectCommand {
    /// Lists all named objects, with their kinds and streams.
    #[command(after_help = "Example:
  milonga object list -o json")]
    List,
    /// Returns objects to the state that they had at an earlier position.
    ///
    /// One new record rolls back all the objects at once, so the history stays in the log.
    /// Idempotency keys that were used after that position stay used.
    #[command(after_help = "Example:
  milonga kv get stock --at 4711                      # shows the old value
  milonga object roll-back default orders --to 4711")]
    RollBack {
        /// Names of the objects; for maps, the names that `--map` takes.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Position of the last update to keep.
        #[arg(long, value_name = "POSITION")]
        to: u64,
    },
    /// Deletes Kafka's unused groups or transactional ids now, before they expire.
    ///
    /// It works on a full disk. A deleted group loses its offsets, and an idle producer with a
    /// deleted id must start again. Groups with members or with offsets that a transaction has
    /// committed stay, and so does all that an open transaction uses. Share groups are deleted only
    /// with `0s`.
    #[command(after_help = "Example:
  milonga object expire kafka --unused-for 1d                # groups
  milonga object expire kafka/transactions --unused-for 1h   # transactional ids")]
    Expire {
        /// A Kafka namespace for its groups, or `NAMESPACE/transactions` for its transactional ids.
        name: String,
        /// Least time without use, e.g. `1h`. With `0s`, all are deleted that are not in use now.
        #[arg(long, value_name = "AGE", value_parser = humantime::parse_duration)]
        unused_for: Duration,
    },
    /// Removes an object with all its content. Only a backup brings it back.
    ///
    /// A lock that is held, and a map whose changes feed a Kafka topic, are not removed.
    #[command(after_help = "Example:
  milonga object remove old-orders
  milonga object remove --prefix session-")]
    Remove {
        /// Name of the object, as in `milonga object list`.
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        name: String,
        /// Removes all objects whose names begin with NAME. Those in use stay, as do keyspaces,
        /// namespaces, topics and the cluster's own objects.
        #[arg(long, conflicts_with = "force")]
        prefix: bool,
        /// Needed for a Kafka namespace or an etcd keyspace: all its topics or keys are deleted,
        /// and its front ends lose their clients.
        #[arg(long)]
        force: bool,
    },
}

impl ObjectCommand {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        let objects = Objects::new(&context.cluster.connect()?);
        let shown = |name: String, listed: DirectoryEntry| {
            let DirectoryEntry {
                kind,
                stream,
                since,
                ..
            } = listed;
            printed! { name, kind, stream, since }
        };

        match self {
            Self::List => {
                let all: Vec<_> = objects
                    .all()
                    .await?
                    .into_iter()
                    .map(|(name, listed)| shown(name, listed))
                    .collect();
                let head = ["name", "kind", "since", "stream"];
                context.output.list(&all, &head, |one| {
                    let since = one.since.to_string();
                    vec![
                        one.name.clone(),
                        one.kind.clone(),
                        since,
                        one.stream.to_string(),
                    ]
                })
            }
            Self::RollBack { names, to } => {
                for name in &names {
                    check_user_object(&objects, name).await?;
                    check_existed(&objects, name, Position(to)).await?;
                }
                let position = Box::pin(objects.roll_back(&names, Position(to))).await?;
                context.output.one(&printed! { position, to }, || {
                    let names = names.join(", ");
                    format!("{names} rolled back to {to}, by the record at {position}")
                })
            }
            Self::Expire { name, unused_for } => {
                let expired =
                    Box::pin(namespace_admin::expire_unused(&objects, &name, unused_for)).await?;
                context.output.one(&printed! { expired }, || {
                    format!("deleted {expired} unused entries of {name}")
                })
            }
            Self::Remove {
                name, prefix: true, ..
            } => {
                let removed = Box::pin(remove_by_prefix(&objects, &name)).await?;
                context.output.one(&printed! { removed }, || {
                    format!("removed {removed} objects")
                })
            }
            Self::Remove {
                ref name, force, ..
            } => {
                check_user_object(&objects, name).await?;
                if let Some(listed) = objects.look_up(name).await? {
                    if !force {
                        check_not_served(name, &listed.kind)?;
                    }
                    let checked = check_removals(&objects, &[(name.clone(), listed)]).await?;
                    checked.into_iter().collect::<Outcome>()?;
                }

                let mut parts = namespace_admin::parts(&objects).await?;
                parts.retain(|_, namespace| namespace == name);
                let parts: Vec<_> = parts.into_keys().collect();
                let removed = objects.remove(name).await?;
                namespace_admin::remove_parts(&objects, &parts).await?;
                let Some(removed) = removed else {
                    let rest = if parts.is_empty() {
                        "see `milonga object list`"
                    } else {
                        "the topics and transactions that it had left are removed now"
                    };
                    return Err(Failure::not_found(format!(
                        "there is no object `{name}`; {rest}"
                    )));
                };

                let mut text =
                    format!("removed {name}, which was {}", describe_kind(&removed.kind));
                if !parts.is_empty() {
                    text += ", with its topics and transactions";
                }
                context.output.one(&shown(name.clone(), removed), || text)
            }
        }
    }
}

/// Opens an object for a command that writes, and creates it if there is none.
pub(super) async fn open_user_object<O: Object>(objects: &Objects, name: &str) -> Outcome<View<O>> {
    if name.starts_with(INTERNAL_PREFIX) {
        return Err(Failure::usage(
            "names that begin with `milonga/` are reserved for internal objects; choose another one",
        ));
    }
    Ok(objects.open(name).await?)
}

/// Refuses the cluster's own objects, and the parts of a Kafka namespace that exists. An object of
/// another kind under such a name is in their way, and must be removable.
async fn check_user_object(objects: &Objects, name: &str) -> Outcome {
    let own = [
        (SNAPSHOT_LOCK, LockState::KIND),
        (registry::LIST, MapState::KIND),
    ];
    if let Some((_, kind)) = own.into_iter().find(|(own, _)| *own == name)
        && objects
            .look_up(name)
            .await?
            .is_none_or(|it| it.kind == kind)
    {
        return Err(Failure::failed(format!(
            "`{name}` is an internal object of the cluster; nothing was changed; expected a user object"
        )));
    }

    if let Some(namespace) = namespace_admin::parts(objects).await?.get(name)
        && objects.look_up(namespace).await?.is_some()
    {
        return Err(Failure::conflict(format!(
            "`{name}` is part of the Kafka namespace `{namespace}`; nothing was changed; to delete one topic, run `milonga stream delete {namespace}/TOPIC`"
        )));
    }
    Ok(())
}

/// Refuses a position before the creation of an object. A roll-back would empty it, even if a
/// removed object had the name then.
async fn check_existed(objects: &Objects, name: &str, at: Position) -> Outcome {
    match objects.look_up(name).await? {
        Some(DirectoryEntry { since, kind, .. }) if at < since && kind != LockState::KIND => {
            Err(Failure::failed(format!(
                "`{name}` was created at position {since}, after {at}; nothing was changed; `--to {since}` empties it, and only a backup restores a removed object"
            )))
        }
        _ => Ok(()),
    }
}

/// Refuses the objects of front ends. The log cannot tell that none serves them: one may be
/// restarting, or unable to renew its entry on a full disk.
fn check_not_served(name: &str, kind: &str) -> Outcome {
    match kind {
        "kafka" => Err(Failure::conflict(format!(
            "`{name}` is a Kafka namespace, which front ends may be serving; nothing was changed; delete one topic with `milonga stream delete {name}/TOPIC`, or pass --force to delete all its topics and groups"
        ))),
        "etcd" => Err(Failure::conflict(format!(
            "`{name}` is an etcd keyspace, which front ends may be serving; nothing was changed; delete keys and compact with an etcd client, or pass --force to delete all its keys and leases"
        ))),
        _ => Ok(()),
    }
}

/// Removes the objects of applications whose names begin with `prefix`, and returns their number.
async fn remove_by_prefix(objects: &Objects, prefix: &str) -> Outcome<usize> {
    let mut matching = objects.all().await?;
    matching.retain(|(name, listed)| {
        let is_managed = name.starts_with(INTERNAL_PREFIX)
            || listed.parent.is_some()
            || check_not_served(name, &listed.kind).is_err();
        name.starts_with(prefix) && !is_managed
    });
    if matching.is_empty() {
        return Err(Failure::not_found(format!(
            "no object of an application begins with `{prefix}`; see `milonga object list`"
        )));
    }

    // Each batch is removed right after its checks, since a free lock may be taken.
    let mut removed = 0;
    for batch in matching.chunks(CONCURRENT_CHECKS) {
        let mut unused = vec![];
        for ((name, _), checked) in batch.iter().zip(check_removals(objects, batch).await?) {
            match checked {
                Ok(()) => unused.push(name.clone()),
                Err(failure) => notice(format_args!("kept `{name}`: {failure}")),
            }
        }
        removed += objects.remove_all(unused).await?;
    }
    Ok(removed)
}

/// Decides the transactions that depend on each object, and then checks that it is not in use.
async fn check_removals(
    objects: &Objects,
    batch: &[(String, DirectoryEntry)],
) -> Outcome<Vec<Outcome>> {
    let policy = RetentionPolicy::of(objects);
    let decided = join_all(batch.iter().map(|(name, _)| policy.decide_checks_of(name))).await;
    for ((name, _), decided) in batch.iter().zip(decided) {
        if let Err(error) = decided {
            notice(format_args!(
                "warning: transactions that checked `{name}` may be undecided ({error})"
            ));
        }
    }

    let mut feeds = BTreeMap::new();
    if batch
        .iter()
        .any(|(_, listed)| listed.kind == MapState::KIND)
    {
        feeds = namespace_admin::feeds(objects).await?;
    }

    Ok(join_all(
        batch
            .iter()
            .map(|(name, listed)| check_unused(objects, name, listed, &feeds)),
    )
    .await)
}

/// Refuses a held lock, and a map that is among the sources of `feeds`.
async fn check_unused(
    objects: &Objects,
    name: &str,
    listed: &DirectoryEntry,
    feeds: &BTreeMap<String, String>,
) -> Outcome {
    if listed.kind == LockState::KIND {
        let lock: Lock = objects.host(listed.stream);
        // A holder may have read what this client cannot read.
        let holder = match lock.holder().await {
            Ok(holder) => holder,
            Err(
                error @ (PlayError::Unavailable(_)
                | PlayError::Lost(_)
                | PlayError::Undecided { .. }),
            ) => {
                return Err(error.into());
            }
            // These last, so a removal is the only way to use the name again.
            Err(error) => {
                notice(format_args!(
                    "warning: the lock cannot be read ({error}); stop its holder, if it has one"
                ));
                None
            }
        };
        if holder.is_some() {
            return Err(Failure::conflict(format!(
                "the lock `{name}` is held, and a new one would have a second holder; nothing was changed; stop its holder first"
            )));
        }
    }

    if listed.kind == MapState::KIND
        && let Some(topic) = feeds.get(&format!("map:{name}"))
    {
        return Err(Failure::conflict(format!(
            "the Kafka topic `{topic}` has the changes of `{name}`, and would not learn that its keys were removed; nothing was changed; delete the topic first, or delete the keys instead"
        )));
    }

    Ok(())
}

/// Runs `work`, which may take long, unless the object is removed meanwhile.
pub(super) async fn unless_removed<O: Object, T>(
    object: &View<O>,
    work: impl Future<Output = Outcome<T>>,
) -> Outcome<T> {
    tokio::select! {
        biased;
        done = Box::pin(work) => done,
        () = Box::pin(object.removed()) => Err(removed::<O>()),
    }
}

/// Checks that the object was not removed before earlier writes to it.
pub(super) async fn check_not_removed<O: Object>(object: &View<O>) -> Outcome {
    if object.check_removed().await? {
        return Err(removed::<O>());
    }
    Ok(())
}

fn removed<O: Object>() -> Failure {
    Failure::not_found(format!(
        "the {} was removed, with all that was written to it; a new command uses the next one of this name",
        O::KIND
    ))
}
