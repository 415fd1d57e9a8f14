//! `milonga cluster settings`, and the part of `cluster set` that concerns the front ends.

use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use milonga_objects::users::Users;
use milonga_objects::{Objects, View};
use milonga_store::keys::keyspace::Keyspace;
use milonga_store::settings::{
    Configurable, SettingSource, SettingTable, SettingUpdate, StoreSetting,
};
use milonga_store::topics::catalog::Catalog;
use milonga_store::topics::namespace_admin;
use milonga_store::{DEFAULT_KEYSPACE, DEFAULT_NAMESPACE};
use milonga_wire::FeatureLevel;
use milonga_wire::{Layout, Role};
use serde::Serialize;
use serde_json::{Value, json};

use super::context::CommandContext;
use crate::failure::{Failure, Outcome};
use crate::output::notice;
use crate::serve::front_ends::store_settings::{parse_value, show_value};

/// The objects that hold the settings.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "For settings of front ends")]
pub(super) struct SettingScope {
    /// The `--name` of the Kafka front ends.
    #[arg(long, value_name = "NAME", default_value = DEFAULT_NAMESPACE, value_parser = NonEmptyStringValueParser::new())]
    namespace: String,
    /// The `--keyspace` of the etcd front ends.
    #[arg(long, value_name = "NAME", default_value = DEFAULT_KEYSPACE, value_parser = NonEmptyStringValueParser::new())]
    keyspace: String,
}

#[derive(Serialize)]
struct SettingRow {
    name: &'static str,
    /// A switch, a number of things or of bytes, or a text.
    value: Value,
    /// `default`, `flag` or `admin`; `cluster` where the origin of the value is not kept.
    source: &'static str,
    #[serde(skip)]
    shown: String,
}

impl SettingRow {
    fn new(setting: StoreSetting, value: u64, source: Option<SettingSource>) -> Self {
        Self {
            name: setting.name(),
            value: match setting {
                StoreSetting::AutoCreateTopics => json!(value == 1),
                _ => json!(value),
            },
            source: match source {
                None => "default",
                Some(SettingSource::Flag) => "flag",
                Some(SettingSource::Admin) => "admin",
            },
            shown: match (setting, source) {
                (StoreSetting::QuotaBytes, None) => {
                    format!("{} or more, by the disk", show_value(setting, value))
                }
                _ => show_value(setting, value),
            },
        }
    }
}

/// The settings in `layout`, and the requirement to log in.
fn cluster_rows(layout: &Layout, requires_login: bool) -> Vec<SettingRow> {
    let settings = &layout.settings;
    let rebuild_after = Duration::from_secs(settings.rebuild_after_seconds.into());
    let archive = layout.archive.as_ref().map(|archive| &archive.url);
    let values = [
        ("writes", json!(layout.writes())),
        ("replicas", json!(settings.replicas)),
        ("min-replicas", json!(settings.needed())),
        ("stripe-width", json!(layout.open_segment().stripe_width)),
        ("spread", json!(settings.spread.to_string())),
        ("trust-restarted", json!(settings.trust_restarted)),
        (
            "rebuild-after",
            json!(humantime::format_duration(rebuild_after).to_string()),
        ),
        ("archive", json!(archive)),
        ("require-login", json!(requires_login)),
    ];

    let rows = values.map(|(name, value)| SettingRow {
        name,
        shown: match &value {
            Value::String(text) => text.clone(),
            Value::Null => "none".to_owned(),
            other => other.to_string(),
        },
        value,
        source: "cluster",
    });
    rows.into()
}

/// Parses `KEY=VALUE`; `None` if the key names no setting of the front ends.
pub(super) fn parse_update(text: &str) -> Outcome<Option<SettingUpdate>> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    let Some(setting) = StoreSetting::ALL.into_iter().find(|it| it.name() == key) else {
        return Ok(None);
    };

    let value =
        parse_value(setting, value).map_err(|why| Failure::usage(format!("`{key}`: {why}")))?;
    Ok(Some(SettingUpdate {
        setting,
        value,
        source: SettingSource::Admin,
    }))
}

impl SettingScope {
    pub(super) async fn list(&self, context: &CommandContext) -> Outcome {
        let objects = open_objects(context)?;
        let of_topics = read_table::<Catalog>(&objects, &self.namespace).await?;
        let of_keys = read_table::<Keyspace>(&objects, &self.keyspace).await?;

        let newest = objects.log().newest_layout().await?;
        let users = Users::of(&objects);
        let requires_login = users.read(|users| users.policy().requires_login()).await?;

        let stored = StoreSetting::ALL.map(|setting| {
            let table = if setting.is_of_topics() {
                &of_topics
            } else {
                &of_keys
            };
            let source = table.find(setting).map(|(_, source)| source);
            SettingRow::new(setting, table.value(setting), source)
        });
        let mut rows = Vec::from(stored);
        rows.extend(cluster_rows(&newest.layout, requires_login));
        context
            .output
            .list(&rows, &["SETTING", "VALUE", "SOURCE"], |row| {
                [row.name, &row.shown, row.source].map(str::to_owned).into()
            })
    }

    /// Stores a setting. With `is_plan`, it only checks that it could.
    pub(super) async fn change(
        &self,
        context: &CommandContext,
        update: SettingUpdate,
        is_plan: bool,
    ) -> Outcome {
        let objects = open_objects(context)?;
        let log = objects.log();
        if !log.caller().may(Role::Control) {
            return Err(Failure::failed(
                "settings need a certificate of the role `control` or `admin`",
            ));
        }
        require_level(log, update.setting.level()).await?;

        let (name, usual) = if update.setting.is_of_topics() {
            (&self.namespace, DEFAULT_NAMESPACE)
        } else {
            (&self.keyspace, DEFAULT_KEYSPACE)
        };
        if objects.look_up(name).await?.is_none() {
            let why = format!("no front end has served `{name}` yet");
            if name != usual {
                return Err(Failure::not_found(format!(
                    "{why}; check the name, or start one"
                )));
            }
            notice(format_args!(
                "note: {why}; for others, pass `--namespace` or `--keyspace`"
            ));
        }

        match (is_plan, update.setting.is_of_topics()) {
            (true, _) => {}
            (false, true) => store::<Catalog>(&objects, name, update).await?,
            (false, false) => store::<Keyspace>(&objects, name, update).await?,
        }

        let row = SettingRow::new(update.setting, update.value, Some(update.source));
        let verb = if is_plan { "would be" } else { "is" };
        let text = || format!("{} {verb} {} at all front ends", row.name, row.shown);
        context.output.one(&row, text)
    }
}

fn open_objects(context: &CommandContext) -> Outcome<Objects> {
    let objects = Objects::new(&context.cluster.connect()?);
    namespace_admin::register(&objects);
    Ok(objects)
}

async fn read_table<O: Configurable + Default>(
    objects: &Objects,
    name: &str,
) -> Outcome<SettingTable> {
    let Some(view) = objects.find::<O>(name).await? else {
        return Ok(SettingTable::EMPTY);
    };
    Ok(view.read(|it| it.settings().clone()).await?)
}

/// Creates the object if no front end has yet. It does not load the object, which may be large.
async fn store<O: Configurable + Default>(
    objects: &Objects,
    name: &str,
    update: SettingUpdate,
) -> Outcome {
    let view: View<O> = objects.open(name).await?;
    view.append(&O::update_for(update)).await?;
    Ok(())
}

/// Refuses a change that older programs of the cluster could not read.
pub(super) async fn require_level(log: &milonga_client::Log, needed: FeatureLevel) -> Outcome {
    if needed > FeatureLevel::OLDEST && log.newest_layout().await?.layout.level < needed {
        return Err(Failure::conflict(format!(
            "this needs feature level {needed}; run `milonga cluster upgrade` first"
        )));
    }
    Ok(())
}
