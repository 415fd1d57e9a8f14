//! `milonga topic`: Kafka's topics, without a Kafka tool. It uses the log, not a front end.

mod consume;
mod decoding;
mod produce;

use std::collections::BTreeMap;

use clap::Subcommand;
use indicatif::BinaryBytes;
use milonga_explorer::TopicPage;
use milonga_objects::Objects;
use milonga_store::namespace::OtherSettings;
use milonga_store::settings::{Configurable, StoreSetting};
use milonga_store::topics::catalog::folder_of;
use milonga_store::topics::config::settings::{CHANGES, SettingChange};
use milonga_store::topics::namespace_admin;
use milonga_store::topics::new_names::check_new_name;

use self::consume::ConsumeArguments;
use self::produce::ProduceArguments;
use super::context::CommandContext;
use super::namespace::{CommandSubject, NamespaceFlag, check_primary, parse_pair};
use crate::failure::{Failure, Outcome};
use crate::output::{counted, notice, or_dash, printed, table};

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  milonga topic create orders --partitions 3
  echo shoes | milonga topic produce orders
  milonga topic consume orders")]
pub(super) struct TopicArguments {
    #[command(flatten)]
    namespace: NamespaceFlag,
    #[command(subcommand)]
    command: TopicCommand,
}

#[derive(Debug, Subcommand)]
enum TopicCommand {
    /// Creates a topic. Exits 4 if it exists.
    Create(CreateArguments),
    /// Lists the topics, with the size of one copy.
    #[command(after_help = "Example:
  milonga topic list -o json")]
    List,
    /// Shows the settings and the partitions of a topic. Exits 5 if there is none.
    #[command(
        visible_alias = "describe",
        after_help = "Example:
  milonga topic show orders --defaults"
    )]
    Show {
        /// Name of the topic.
        name: String,
        /// Also shows the settings that have their default values.
        #[arg(long)]
        defaults: bool,
    },
    /// Changes settings of a topic, or gives it more partitions.
    Set(SetArguments),
    /// Deletes a topic with its records, and the offsets that groups have in it.
    #[command(after_help = "Example:
  milonga topic delete orders")]
    Delete {
        /// Name of the topic.
        name: String,
    },
    /// Writes a record for each line of stdin.
    Produce(ProduceArguments),
    /// Prints the values of committed records, one on each line. It joins no group.
    Consume(ConsumeArguments),
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  milonga topic create orders --partitions 3 --set retention.ms=-1
  milonga topic create stock --changes etcd:/stock/")]
struct CreateArguments {
    /// Name of the topic.
    name: String,
    /// Number of partitions [default: see `milonga cluster settings`; at first 1].
    #[arg(short, long, value_name = "N")]
    partitions: Option<i32>,
    /// One of Kafka's settings of topics. May be repeated.
    #[arg(short = 'c', long = "set", value_name = "NAME=VALUE", value_parser = parse_pair)]
    settings: Vec<(String, String)>,
    /// Makes it a change feed of `etcd:PREFIX` or `map:NAME`.
    #[arg(long, value_name = "SOURCE")]
    changes: Option<String>,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  milonga topic set orders retention.ms=3600000 --reset retention.bytes
  milonga topic set orders --partitions 6")]
struct SetArguments {
    /// Name of the topic.
    name: String,
    /// The new settings. They change together, and all others stay.
    #[arg(value_name = "NAME=VALUE", value_parser = parse_pair, required_unless_present_any = ["reset", "partitions"])]
    settings: Vec<(String, String)>,
    /// Gives a setting its default again. May be repeated.
    #[arg(long, value_name = "NAME")]
    reset: Vec<String>,
    /// Raises the number of partitions to N. Most keys then go to another partition.
    #[arg(short, long, value_name = "N", conflicts_with_all = ["settings", "reset"])]
    partitions: Option<i32>,
}

impl TopicArguments {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        let flag = &self.namespace;
        match self.command {
            TopicCommand::Create(create) => Box::pin(create.run(context, flag)).await,
            TopicCommand::List => Box::pin(list(context, flag)).await,
            TopicCommand::Show { name, defaults } => {
                Box::pin(show(context, flag, &name, defaults)).await
            }
            TopicCommand::Set(set) => Box::pin(set.run(context, flag)).await,
            TopicCommand::Delete { name } => Box::pin(delete(context, flag, &name)).await,
            TopicCommand::Produce(produce) => Box::pin(produce.run(context, flag)).await,
            TopicCommand::Consume(consume) => Box::pin(consume.run(context, flag)).await,
        }
    }
}

impl CreateArguments {
    async fn run(self, context: &CommandContext, flag: &NamespaceFlag) -> Outcome {
        let name = &self.name;
        let source = self.changes.map(|it| (CHANGES.to_owned(), it));
        let settings = by_name(self.settings.into_iter().chain(source))?;

        let objects = Objects::new(&context.cluster.connect()?);
        let namespace = flag.open_or_create(&objects).await?;
        check_primary(&namespace)?;

        let usual = namespace.read_stale(|it| it.settings().value(StoreSetting::Partitions));
        let partitions = self.partitions.unwrap_or(usual as i32);
        let topic = match namespace.create_topic(name, partitions, settings).await {
            Ok(topic) => topic,
            Err(refusal) => {
                // Only a refusal of the request itself has a message. It is the error to show.
                if refusal.message.is_some() && check_new_name(name).is_ok() {
                    let _ = namespace.note_refusal(name).await;
                }
                return Err(CommandSubject::topic(name).explain(refusal));
            }
        };
        namespace
            .keep_changes(name, &topic, &objects)
            .await
            .map_err(|why| {
                Failure::failed(format!(
                    "`{name}` was created, but may miss changes until a Kafka front end runs: {why}"
                ))
            })?;

        if namespace.read_stale(|it| it.brokers().next().is_none()) {
            notice(
                "note: no Kafka front end runs; retention, compaction and change feeds wait for one",
            );
        }
        context.output.one(
            &printed! { name, partitions, settings: topic.settings },
            || format!("created {name}, with {}", counted(partitions, "partition")),
        )
    }
}

impl SetArguments {
    async fn run(self, context: &CommandContext, flag: &NamespaceFlag) -> Outcome {
        let (name, subject) = (&self.name, CommandSubject::topic(&self.name));
        let values = self
            .settings
            .into_iter()
            .map(|(name, value)| (name, SettingChange::Set(value)));
        let resets = self
            .reset
            .into_iter()
            .map(|name| (name, SettingChange::Reset));
        let changes = by_name(values.chain(resets))?;

        let namespace = flag.open(context, subject).await?;
        check_primary(&namespace)?;
        let done = match self.partitions {
            Some(count) => namespace.grow_topic(name.clone(), count, false).await,
            None => {
                namespace
                    .configure_topic(name, changes, OtherSettings::Keep, false)
                    .await
            }
        };
        done.map_err(|why| subject.explain(why))?;

        let topic = namespace
            .topic(name, Clone::clone)
            .ok_or_else(|| subject.not_found())?;
        let shown = printed! { name, partitions: topic.partitions, settings: topic.settings };
        context.output.one(&shown, || format!("changed {name}"))
    }
}

fn by_name<T>(settings: impl Iterator<Item = (String, T)>) -> Outcome<BTreeMap<String, T>> {
    let mut all = BTreeMap::new();
    for (name, value) in settings {
        if all.insert(name.clone(), value).is_some() {
            return Err(Failure::usage(format!(
                "the setting `{name}` is given twice; leave one out"
            )));
        }
    }
    Ok(all)
}

async fn list(context: &CommandContext, flag: &NamespaceFlag) -> Outcome {
    let topics = flag
        .report(context)
        .await?
        .topics()
        .await
        .map_err(Failure::unavailable)?;
    context
        .output
        .list(&topics, &["topic", "partitions", "size"], |it| {
            vec![
                it.name.clone(),
                it.partitions.to_string(),
                or_dash(it.bytes.map(BinaryBytes)),
            ]
        })
}

async fn show(
    context: &CommandContext,
    flag: &NamespaceFlag,
    name: &str,
    with_defaults: bool,
) -> Outcome {
    let found = flag.report(context).await?.topic(name).await;
    let TopicPage {
        topic,
        settings,
        partitions,
    } = found.map_err(|why| CommandSubject::topic(name).explain_query(&why))?;
    let settings = settings
        .into_iter()
        .flatten()
        .filter(|it| with_defaults || !it.is_default);
    let settings: BTreeMap<_, _> = settings.map(|it| (it.name, it.value)).collect();

    let shown = printed! { name, partitions: topic.partitions, settings: &settings, offsets: &partitions.items };
    context.output.one(&shown, || {
        let rows = partitions.items.iter().map(|it| {
            vec![
                it.partition.to_string(),
                it.start.to_string(),
                it.end.to_string(),
                BinaryBytes(it.bytes).to_string(),
            ]
        });
        let mut lines: Vec<_> = settings
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        lines.push(table(&["partition", "start", "end", "size"], rows));
        lines.join("\n")
    })
}

async fn delete(context: &CommandContext, flag: &NamespaceFlag, name: &str) -> Outcome {
    let subject = CommandSubject::topic(name);
    let namespace = flag.open(context, subject).await?;
    let created = namespace
        .topic(name, |it| it.created)
        .ok_or_else(|| subject.not_found())?;

    let path = folder_of(&namespace.name, name, created);
    match namespace_admin::delete_topic(namespace.objects(), &path).await {
        Ok(true) => {}
        Ok(false) => return Err(subject.not_found()),
        Err(why) if namespace.topic(name, |it| it.created) == Some(created) => {
            return Err(why.into());
        }
        Err(why) => notice(format_args!(
            "note: a Kafka front end will free its space: {why}"
        )),
    }
    context
        .output
        .one(&printed! { name }, || format!("deleted {name}"))
}
