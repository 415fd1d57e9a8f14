//! `milonga group`: Kafka's classic, `consumer` and share groups.

use clap::Subcommand;
use milonga_explorer::{GroupPage, GroupRow};

use super::context::CommandContext;
use super::namespace::{CommandSubject, NamespaceFlag, OffsetArgument, check_primary};
use crate::failure::{Failure, Outcome};
use crate::output::{notice, or_dash, printed, table};

const SUMMARY_COLUMNS: [&str; 5] = ["group", "kind", "state", "members", "lag"];

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  milonga group list
  milonga group reset billing --to 2h")]
pub(super) struct GroupArguments {
    #[command(flatten)]
    namespace: NamespaceFlag,
    #[command(subcommand)]
    command: GroupCommand,
}

#[derive(Debug, Subcommand)]
enum GroupCommand {
    /// Lists the groups, with the number of offsets that each has yet to consume.
    #[command(after_help = "Example:
  milonga group list -o json")]
    List,
    /// Shows the offsets and the members of a group. Exits 5 if there is none.
    #[command(
        visible_alias = "describe",
        after_help = "Example:
  milonga group show billing"
    )]
    Show {
        /// Name of the group.
        name: String,
    },
    /// Sets the offsets at which a group goes on, all at once. Exits 4 while it has members.
    #[command(visible_alias = "seek")]
    Reset(ResetArguments),
    /// Deletes a group with its offsets. Exits 4 while it has members.
    #[command(after_help = "Example:
  milonga group delete billing")]
    Delete {
        /// Name of the group.
        name: String,
    },
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  milonga group reset billing --to start --plan
  milonga group reset billing --to 4711 --topic orders --partition 2")]
struct ResetArguments {
    /// Name of the group.
    name: String,
    /// The next record in each partition: `start`, `end`, an offset, `-N` for the last N offsets,
    /// an age like `2h`, or a time like `2027-01-03T09:00:00Z`.
    #[arg(long, value_name = "PLACE", allow_negative_numbers = true, value_parser = OffsetArgument::parse)]
    to: OffsetArgument,
    /// Resets these topics, and creates the group if need be [default: all topics of the group].
    #[arg(short, long = "topic", value_name = "NAME", value_delimiter = ',')]
    topics: Vec<String>,
    /// Resets only these partitions.
    #[arg(
        short,
        long = "partition",
        value_name = "N",
        value_delimiter = ',',
        requires = "topics"
    )]
    partitions: Vec<i32>,
    /// Makes a new group a share group. Without it, only other consumers can join that.
    #[arg(long, requires = "topics")]
    share: bool,
    /// Prints the new offsets, and changes nothing.
    #[arg(long)]
    plan: bool,
}

impl GroupArguments {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        let flag = &self.namespace;
        match self.command {
            GroupCommand::List => Box::pin(list(context, flag)).await,
            GroupCommand::Show { name } => Box::pin(show(context, flag, &name)).await,
            GroupCommand::Reset(reset) => Box::pin(reset.run(context, flag)).await,
            GroupCommand::Delete { name } => Box::pin(delete(context, flag, &name)).await,
        }
    }
}

impl ResetArguments {
    async fn run(self, context: &CommandContext, flag: &NamespaceFlag) -> Outcome {
        let subject = CommandSubject::group(&self.name);
        let namespace = flag.open(context, subject).await?;
        let (topics, to) = (
            self.topics.into_iter().collect(),
            self.to.resolve(namespace.clock()),
        );
        let mut reset = namespace
            .plan_reset(&self.name, topics, &self.partitions, to)
            .await?;
        if reset.offsets.is_empty() {
            return Err(Failure::not_found(format!(
                "there is no {subject} with offsets; name its topics with --topic"
            )));
        }

        if self.share && namespace.read_stale(|it| it.groups.contains_key(&self.name)) {
            return Err(Failure::conflict(format!(
                "the {subject} is no share group; leave out --share"
            )));
        }

        if self.plan {
            notice("nothing was changed; leave out --plan for that");
        } else {
            check_primary(&namespace)?;
            reset.is_for_share_group |= self.share;
            namespace
                .reset_group(&self.name, &reset)
                .await
                .map_err(|why| subject.explain(why))?;
        }

        let rows: Vec<_> = reset
            .offsets
            .into_iter()
            .map(|((topic, partition), offset)| printed! { topic, partition, offset })
            .collect();
        context
            .output
            .list(&rows, &["topic", "partition", "offset"], |it| {
                vec![
                    it.topic.clone(),
                    it.partition.to_string(),
                    it.offset.to_string(),
                ]
            })
    }
}

async fn list(context: &CommandContext, flag: &NamespaceFlag) -> Outcome {
    let groups = flag
        .report(context)
        .await?
        .groups()
        .await
        .map_err(Failure::unavailable)?;
    context.output.list(&groups, &SUMMARY_COLUMNS, summarise)
}

fn summarise(group: &GroupRow) -> Vec<String> {
    vec![
        group.name.clone(),
        group.kind.to_owned(),
        group.state.to_owned(),
        group.members.to_string(),
        or_dash(group.lag),
    ]
}

async fn show(context: &CommandContext, flag: &NamespaceFlag, name: &str) -> Outcome {
    let found = flag.report(context).await?.group(name).await;
    let GroupPage {
        group,
        members,
        offsets,
    } = found.map_err(|why| CommandSubject::group(name).explain_query(&why))?;
    let (members, offsets) = (&members.items, &offsets.items);

    let GroupRow {
        kind, state, lag, ..
    } = group;
    context.output.one(
        &printed! { name, kind, state, lag, members, offsets },
        || {
            let rows = offsets.iter().map(|it| {
                vec![
                    it.topic.clone(),
                    it.partition.to_string(),
                    or_dash(it.offset),
                    it.end.to_string(),
                    or_dash(it.lag),
                ]
            });
            let mut tables = vec![
                table(&SUMMARY_COLUMNS, std::iter::once(summarise(&group))),
                table(&["topic", "partition", "offset", "end", "lag"], rows),
            ];

            if !members.is_empty() {
                let rows = members.iter().map(|it| {
                    vec![
                        it.id.clone(),
                        it.client.clone(),
                        it.host.clone(),
                        it.assigned.to_string(),
                    ]
                });
                tables.push(table(&["member", "client", "host", "partitions"], rows));
            }
            tables.join("\n\n")
        },
    )
}

async fn delete(context: &CommandContext, flag: &NamespaceFlag, name: &str) -> Outcome {
    let subject = CommandSubject::group(name);
    let namespace = flag.open(context, subject).await?;

    check_primary(&namespace)?;
    namespace
        .delete_group(name)
        .await
        .map_err(|why| subject.explain(why))?;
    context
        .output
        .one(&printed! { name }, || format!("deleted {name}"))
}
