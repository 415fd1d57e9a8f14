//! The limits of users, and what they use.

use std::collections::BTreeMap;
use std::sync::Arc;

use indicatif::BinaryBytes;
use milonga_objects::limits::{Account, Limit, LimitUsage, LimitValue, MeteredPool};
use milonga_objects::users::{PolicyChange, Users, UsersError};
use milonga_objects::{Cursors, OpenError};
use milonga_store::limits::StoreLimits;
use milonga_store::topics::namespace_admin;
use milonga_store::{DEFAULT_KEYSPACE, DEFAULT_NAMESPACE};
use serde::Serialize;

use crate::cli::context::CommandContext;
use crate::failure::Outcome;
use crate::output::or_dash;
use crate::serve::size::parse_size;

/// Stands for all users in place of a name. No user can have it.
const ALL_USERS: &str = "*";

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct LimitArguments {
    /// Name of the user, or `*` for all users without a value of their own.
    name: String,
    /// A limit and its value: an amount, `fair`, `unlimited`, or `default` to remove the value.
    #[arg(required = true, value_name = "LIMIT=VALUE", value_parser = parse_setting)]
    values: Vec<(Limit, Option<LimitValue>)>,
}

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct UsageArguments {
    /// Name of the user.
    name: String,
    /// Name of the keyspace whose keys are counted [default: the user's own, or else etcd].
    #[arg(long, value_name = "NAME")]
    keyspace: Option<String>,
    /// Name of the namespace whose partitions and groups are counted.
    #[arg(long, value_name = "NAME", default_value = DEFAULT_NAMESPACE)]
    namespace: String,
}

#[derive(Serialize)]
struct PrintedLimit {
    limit: &'static str,
    /// `None` for a limit that each front end counts by itself.
    used: Option<u64>,
    /// `None` if there is no limit, or only the front ends know it.
    allowed: Option<u64>,
    /// `fair`, `amount` or `unlimited`.
    rule: &'static str,
    #[serde(skip)]
    is_in_bytes: bool,
}

impl LimitArguments {
    /// The change, and the words for its success.
    pub(super) fn into_change(self) -> (String, PolicyChange) {
        let user = Some(self.name).filter(|name| name != ALL_USERS);
        let done = format!(
            "set the limits of {}",
            user.as_deref().unwrap_or("all users")
        );
        let values = self.values.into_iter().collect();
        (done, PolicyChange::SetLimits(user, values))
    }
}

impl UsageArguments {
    pub(super) async fn print(self, context: &CommandContext, users: &Users) -> Outcome {
        let policy = users.read(|it| it.policy().clone()).await?;
        if !policy.users().contains_key(&self.name) {
            return Err(UsersError::UnknownUser.into());
        }
        let account = Account::measuring(Arc::from(&*self.name), &policy);
        let measured = Box::pin(self.measure(users, &account)).await?;

        let rows = Limit::ALL.map(|limit| {
            let usage = measured.get(&limit).filter(|_| !limit.is_per_front_end());
            let (rule, amount) = match account.value(limit) {
                LimitValue::FairShare => ("fair", None),
                LimitValue::Amount(amount) => ("amount", Some(amount)),
                LimitValue::Unlimited => ("unlimited", None),
            };
            PrintedLimit {
                limit: limit.name(),
                used: usage.map(|it| it.used),
                allowed: usage.map_or(amount, |it| it.allowed),
                rule,
                is_in_bytes: limit.is_in_bytes(),
            }
        });

        let columns = ["limit", "used", "allowed", "rule"];
        context.output.list(&rows, &columns, |row| {
            let shown = |amount: Option<u64>| match amount {
                Some(bytes) if row.is_in_bytes => BinaryBytes(bytes).to_string(),
                other => or_dash(other),
            };
            let (name, rule) = (row.limit.to_owned(), row.rule.to_owned());
            vec![name, shown(row.used), shown(row.allowed), rule]
        })
    }

    async fn measure(
        &self,
        users: &Users,
        account: &Account,
    ) -> Result<BTreeMap<Limit, LimitUsage>, OpenError> {
        let objects = users.objects();
        namespace_admin::register(objects);
        let own = users.read_stale(|all| all.policy().keyspace_of(&self.name).map(str::to_owned));
        let keyspace = self.keyspace.as_deref().or(own.as_deref());
        let limits = StoreLimits::new(
            objects,
            keyspace.unwrap_or(DEFAULT_KEYSPACE),
            &self.namespace,
        );
        let mut all = limits.usage(account).await?;

        let cursors = MeteredPool::of_cursors(&Cursors::of(objects));
        for pool in [cursors, MeteredPool::of_streams(users.log())] {
            all.push(pool.usage(account).await?);
        }
        Ok(all.into_iter().map(|it| (it.limit, it)).collect())
    }
}

fn parse_setting(text: &str) -> Result<(Limit, Option<LimitValue>), String> {
    let (name, value) = text.split_once('=').unwrap_or((text, ""));
    let Some(limit) = Limit::ALL.into_iter().find(|it| it.name() == name) else {
        let names = Limit::ALL.map(Limit::name).join(", ");
        return Err(format!("expected one of these limits: {names}"));
    };

    let amount = match value {
        "default" => return Ok((limit, None)),
        "fair" => return Ok((limit, Some(LimitValue::FairShare))),
        "unlimited" => return Ok((limit, Some(LimitValue::Unlimited))),
        size if limit.is_in_bytes() && size != "0" => parse_size(size).ok(),
        number => number.parse().ok(),
    };
    let example = if limit.is_in_bytes() { "10GiB" } else { "1000" };
    let amount = amount.ok_or_else(|| {
        format!("expected `{limit}={example}`, or `fair`, `unlimited` or `default` as the value")
    })?;
    Ok((limit, Some(LimitValue::Amount(amount))))
}
