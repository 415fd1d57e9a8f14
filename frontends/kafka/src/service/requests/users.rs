//! Changes of the cluster's users on behalf of a client.

use milonga_frontend_server::login::{ManageError, Rights};
use milonga_objects::users::{PolicyChange, UsersError};
use milonga_store::topics::error::{AdminError, KafkaError};

use crate::service::requests::context::RequestContext;

/// The client's rights and the users, with every change that was acknowledged before this call.
pub(super) async fn read_users(context: RequestContext<'_>) -> Result<Rights, KafkaError> {
    Ok(Box::pin(context.services.logins.current_rights(context.client)).await?)
}

/// Makes a change, after adding its `user` if need be: Kafka has no request for that.
pub(super) async fn change_users(
    context: RequestContext<'_>,
    user: Option<&String>,
    change: PolicyChange,
) -> Result<(), AdminError> {
    let rights = read_users(context).await?;
    let missing = user
        .filter(|it| !rights.policy().users().contains_key(*it))
        .cloned();
    for change in [missing.map(PolicyChange::EnsureUser), Some(change)]
        .into_iter()
        .flatten()
    {
        Box::pin(context.services.logins.change(&rights, change))
            .await
            .map_err(explain)?;
    }
    Ok(())
}

pub(super) fn invalid(why: &str) -> AdminError {
    KafkaError::InvalidRequest.because(why.to_owned())
}

fn explain(error: ManageError) -> AdminError {
    let message = error.to_string();
    let error = match error {
        ManageError::Denied => KafkaError::ClusterForbidden,
        ManageError::Refused(UsersError::NotGranted | UsersError::UnknownUser) => {
            KafkaError::ResourceNotFound
        }
        ManageError::Refused(UsersError::TooLarge) => KafkaError::PolicyViolation,
        ManageError::Refused(_) => KafkaError::InvalidRequest,
        ManageError::Decide(error) => error.into(),
    };
    error.because(message)
}
