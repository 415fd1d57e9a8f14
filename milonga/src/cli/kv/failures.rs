//! Failures that several `milonga kv` commands end with.

use milonga_client::Position;
use milonga_objects::map::KEY_BYTES_MAX;
use milonga_objects::{Map, Objects};

use crate::cli::context::CommandContext;
use crate::failure::{Failure, FailureKind, Outcome};
use crate::output::printed;

/// Added where a key or a map is missing, since users of etcd expect their own keys in `kv`.
const NOT_ETCD: &str = "`milonga kv` reads maps, not etcd's keys: use `etcdctl get` for those";

pub(super) fn missing_key(key: &str) -> Failure {
    Failure::not_found(format!("there is no key `{key}`; {NOT_ETCD}"))
}

/// Finds an existing map; reads do not create one.
pub(super) async fn find_map(objects: &Objects, name: &str) -> Outcome<Map> {
    let found = objects.find(name).await?;
    found.ok_or_else(|| {
        Failure::not_found(format!(
            "there is no map `{name}`; the first write creates it; {NOT_ETCD}"
        ))
    })
}

pub(super) fn check_key(key: &[u8]) -> Outcome {
    if key.len() <= KEY_BYTES_MAX {
        return Ok(());
    }
    let text = format!("a key of {} bytes; the limit is {KEY_BYTES_MAX}", key.len());
    Err(Failure::failed(text))
}

/// Prints a conflict as JSON, if asked for, and returns the failure to exit with.
pub(super) fn report_conflict(
    context: &CommandContext,
    key: &str,
    position: Option<Position>,
) -> Failure {
    let conflict = printed! { key, position };
    context.output.detail(&printed! { conflict });
    let is = match position {
        Some(at) => format!("was written at {at}"),
        None => "does not exist".to_owned(),
    };
    let text = format!(
        "`{key}` {is}, which was not expected; nothing was changed; read it, then try again"
    );
    Failure::conflict(text)
}

/// Prints an expired lease as JSON, if asked for, and returns the failure to exit with.
pub(super) fn report_ended_lease(context: &CommandContext, key: &str, lease: Position) -> Failure {
    let conflict = printed! { key, position: None::<Position>, lease };
    context.output.detail(&printed! { conflict });
    ended_lease(FailureKind::Conflict, lease)
}

pub(super) fn ended_lease(code: FailureKind, lease: Position) -> Failure {
    let text = format!(
        "there is no lease {lease}, or it has ended; nothing was changed; try `milonga kv lease grant`"
    );
    Failure::new(code, text)
}

pub(super) fn reused_key(first: Position) -> Failure {
    Failure::conflict(format!(
        "this idempotency key belongs to another write, at {first}; nothing was changed; use another key"
    ))
}
