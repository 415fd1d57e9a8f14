//! Requests that list and set the quotas of users.
//!
//! Source: KIP-546.

use std::collections::BTreeMap;

use milonga_frontend_server::login::RatesError;
use milonga_objects::users::{ByteRates, PolicyChange};
use milonga_objects::{DecideError, TransactError};
use milonga_store::topics::error::{AdminError, KafkaError};

use crate::protocol::messages::security::{
    AlterClientQuotasRequest, AlterClientQuotasResponse, AlteredQuota, DescribeClientQuotasRequest,
    DescribeClientQuotasResponse, QuotaAlteration, QuotaEntity, QuotaEntry, QuotaFilter,
    QuotaValue,
};
use crate::service::requests::context::RequestContext;
use crate::service::requests::users::{change_users, invalid, read_users};
use crate::service::user_quotas::Direction;

const USER: &str = "user";
const KEYS: [(&str, Direction); 2] = [
    ("producer_byte_rate", Direction::Write),
    ("consumer_byte_rate", Direction::Read),
];
/// Types of filters: for one name, for the default, and for all.
const MATCH_NAME: i8 = 0;
const MATCH_DEFAULT: i8 = 1;
const MATCH_ANY: i8 = 2;

/// Like a broker's static settings, the flags of a front end are not listed.
pub(super) async fn describe(
    context: RequestContext<'_>,
    request: DescribeClientQuotasRequest,
) -> DescribeClientQuotasResponse {
    let is_asked = |name| match &request.components[..] {
        [] => !request.strict,
        [filter] => filter.entity_type == USER && matches(filter, name),
        [..] => false,
    };

    let rights = read_users(context).await;
    let all = rights.iter().flat_map(|it| {
        let own = it
            .policy()
            .users()
            .iter()
            .map(|(name, user)| (Some(name), user.rates));
        own.chain([(None, it.policy().default_rates())])
    });
    let asked = all.filter(|(name, rates)| *rates != ByteRates::default() && is_asked(*name));
    DescribeClientQuotasResponse {
        error_code: KafkaError::code_of(&rights),
        entries: asked.map(describe_entry).collect(),
        ..Default::default()
    }
}

fn matches(filter: &QuotaFilter, name: Option<&String>) -> bool {
    match filter.match_type {
        MATCH_NAME => name == filter.name.as_ref(),
        MATCH_DEFAULT => name.is_none(),
        other => other == MATCH_ANY,
    }
}

#[allow(clippy::cast_precision_loss, reason = "rates arrive in this type")]
fn describe_entry((name, mut rates): (Option<&String>, ByteRates)) -> QuotaEntry {
    let values = KEYS.into_iter().filter_map(|(key, direction)| {
        direction.rate_in(&mut rates).map(|rate| QuotaValue {
            key: key.to_owned(),
            value: rate as f64,
        })
    });
    QuotaEntry {
        entity: vec![QuotaEntity {
            entity_type: USER.to_owned(),
            entity_name: name.cloned(),
        }],
        values: values.collect(),
    }
}

pub(super) async fn alter(
    context: RequestContext<'_>,
    request: AlterClientQuotasRequest,
) -> AlterClientQuotasResponse {
    let mut response = AlterClientQuotasResponse::default();
    for entry in request.entries {
        let (error_code, error_message) =
            AdminError::code_and_message(alter_entry(context, &entry, request.validate_only).await);
        response.entries.push(AlteredQuota {
            error_code,
            error_message,
            entity: entry.entity,
        });
    }
    response
}

async fn alter_entry(
    context: RequestContext<'_>,
    entry: &QuotaAlteration,
    validate_only: bool,
) -> Result<(), AdminError> {
    let user = match &entry.entity[..] {
        [only] if only.entity_type == USER => only.entity_name.as_deref(),
        _ => {
            return Err(invalid(
                "only users have quotas, not client ids or addresses",
            ));
        }
    };

    let mut changes = BTreeMap::new();
    for change in &entry.changes {
        let found = KEYS.into_iter().find(|(key, _)| *key == change.key);
        let (_, direction) = found
            .ok_or_else(|| invalid("the quotas are producer_byte_rate and consumer_byte_rate"))?;
        let rate = (!change.remove).then(|| parse_rate(change.value));
        changes.insert(direction, rate.transpose()?);
    }
    let edit = |mut rates: ByteRates| {
        for (direction, rate) in &changes {
            *direction.rate_in(&mut rates) = *rate;
        }
        rates
    };

    let rights = read_users(context).await?;
    let before = rights.policy().own_rates(user);
    if validate_only || edit(before) == before {
        return Ok(());
    }

    if let Some(name) = user
        && !rights.policy().users().contains_key(name)
    {
        change_users(context, None, PolicyChange::EnsureUser(name.to_owned())).await?;
    }
    let changed = context.services.logins.change_rates(&rights, user, edit);
    Box::pin(changed).await.map_err(explain)
}

fn explain(error: RatesError) -> AdminError {
    let message = error.to_string();
    let error = match error {
        RatesError::UnknownUser => KafkaError::ResourceNotFound,
        RatesError::Denied => KafkaError::ClusterForbidden,
        RatesError::Transact(TransactError::Update(error)) => DecideError::from(error).into(),
        RatesError::Transact(_) => KafkaError::TimedOut,
    };
    error.because(message)
}

fn parse_rate(value: f64) -> Result<u64, AdminError> {
    let is_valid = value >= 1.0 && value.fract() == 0.0;
    is_valid
        .then_some((value as i64).cast_unsigned())
        .ok_or_else(|| invalid("a rate must be a whole number above 0"))
}
