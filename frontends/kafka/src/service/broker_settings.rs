//! The limits and defaults of a front end, under the names of Kafka's broker settings.
//!
//! - KAFKA-47 A setting of a broker is shown only if it applies, with the value that the front end
//!   uses. Tools compute their own timeouts and sizes from them.

use std::fmt::Display;

use milonga_store::settings::StoreSetting;
use milonga_store::topics::catalog::METADATA_BYTES_MAX;
use milonga_store::topics::config::setting_codes::{
    SOURCE_STATIC_BROKER, TYPE_BOOLEAN, TYPE_INT, TYPE_LONG, TYPE_SHORT, TYPE_STRING,
};
use milonga_store::topics::config::shown_settings::{ShownSetting, show_defaults};
use milonga_store::topics::groups::classic_group::{INITIAL_DELAY, SESSION_TIMEOUTS};

use crate::service::cleaner::UNUSED_ID_MS;
use crate::service::options::IDLE_TIMEOUT;
use crate::service::services::Services;
use crate::service::transactions::TIMEOUT_MS_MAX;

/// The settings of this front end, in the order of their names.
pub(crate) async fn show(services: &Services) -> Vec<ShownSetting> {
    let id = services.membership.broker_id();
    let copies = services.namespace.replica_counts().await.factor();
    let offset_minutes = services
        .topics
        .setting(StoreSetting::OffsetsRetentionMinutes);
    #[rustfmt::skip] // One row for each.
    let mut all = vec![
        fixed("auto.create.topics.enable", TYPE_BOOLEAN, &services.topics.creates_on_use(),
            "A topic is created on first use, unless a request for it was refused."),
        fixed("broker.id", TYPE_INT, &id, "The id of this front end."),
        fixed("connections.max.idle.ms", TYPE_LONG, &IDLE_TIMEOUT.as_millis(),
            "A connection without requests is closed after this time."),
        fixed("default.replication.factor", TYPE_INT, &copies,
            "The copies that the log makes of all topics."),
        fixed("delete.topic.enable", TYPE_BOOLEAN, &true, "Topics can be deleted."),
        fixed("group.initial.rebalance.delay.ms", TYPE_INT, &INITIAL_DELAY.as_millis(),
            "An empty classic group waits so long for more members."),
        fixed("group.max.session.timeout.ms", TYPE_INT, &SESSION_TIMEOUTS.1.as_millis(),
            "The longest session timeout in a classic group."),
        fixed("group.min.session.timeout.ms", TYPE_INT, &SESSION_TIMEOUTS.0.as_millis(),
            "The shortest session timeout in a classic group."),
        fixed("node.id", TYPE_INT, &id, "The id of this front end."),
        fixed("num.partitions", TYPE_INT, &services.topics.default_partitions(),
            "The default number of partitions of a topic."),
        fixed("offset.metadata.max.bytes", TYPE_INT, &METADATA_BYTES_MAX,
            "The longest text that can be committed with an offset."),
        fixed("offsets.retention.minutes", TYPE_INT, &offset_minutes,
            "A group without members is deleted with its offsets after this time."),
        fixed("offsets.topic.replication.factor", TYPE_SHORT, &copies,
            "The copies that the log makes of committed offsets."),
        fixed("transaction.max.timeout.ms", TYPE_INT, &TIMEOUT_MS_MAX,
            "The longest timeout of a transaction."),
        fixed("transaction.state.log.replication.factor", TYPE_SHORT, &copies,
            "The copies that the log makes of the state of transactions."),
        fixed("transactional.id.expiration.ms", TYPE_INT, &UNUSED_ID_MS,
            "A transactional id expires after this time without use."),
    ];
    let rack = services.membership.rack();
    all.extend(rack.map(|it| {
        fixed(
            "broker.rack",
            TYPE_STRING,
            &it,
            "The zone of this front end.",
        )
    }));
    all.extend(show_defaults());
    all.sort_by_key(|it| it.name);
    all
}

fn fixed(name: &'static str, value_type: i8, value: &dyn Display, meaning: &str) -> ShownSetting {
    let value = value.to_string();
    ShownSetting::fixed(name, value, SOURCE_STATIC_BROKER, value_type, meaning)
}
