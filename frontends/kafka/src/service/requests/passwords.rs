//! Requests that list, set and delete the passwords of users. No response has a hash (AUTH-4).
//!
//! Source: KIP-554.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use milonga_frontend_server::login::passwords::scram_hash_of_salted;
use milonga_objects::users::{PolicyChange, ScramMechanism, User};
use milonga_store::topics::error::{AdminError, KafkaError};

use crate::protocol::messages::security::{
    AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse, AlteredCredentials,
    DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse, ScramCredential,
    ScramUpsertion, UserCredentials,
};
use crate::service::requests::context::RequestContext;
use crate::service::requests::users::{change_users, read_users};
use crate::state::topic_rules::count_each;

const MECHANISMS: [(i8, ScramMechanism); 2] =
    [(1, ScramMechanism::Sha256), (2, ScramMechanism::Sha512)];
/// As in Kafka.
const ITERATIONS: RangeInclusive<i32> = 4_096..=16_384;
const SALT_BYTES: RangeInclusive<usize> = 1..=256;

/// The changes of one user: the code of a mechanism, and its new password unless it is deleted.
type PasswordChanges = Vec<(i8, Option<ScramUpsertion>)>;

pub(super) async fn describe(
    context: RequestContext<'_>,
    request: DescribeUserScramCredentialsRequest,
) -> DescribeUserScramCredentialsResponse {
    let rights = read_users(context).await;
    let mut response = DescribeUserScramCredentialsResponse {
        error_code: KafkaError::code_of(&rights),
        ..Default::default()
    };
    let Ok(rights) = rights else {
        return response;
    };

    let users = rights.policy().users();
    let mut names: Vec<_> = request.users.into_iter().map(|it| it.name).collect();
    if names.is_empty() {
        let with_hashes = users
            .iter()
            .filter(|(_, it)| !credentials_of(it).is_empty());
        names.extend(with_hashes.map(|(name, _)| name.clone()));
    }

    for (user, count) in count_each(names, String::clone) {
        let found = users
            .get(&user)
            .map(|it| credentials_of(it))
            .filter(|it| !it.is_empty());
        let found = if count > 1 {
            Err(KafkaError::DuplicateResource)
        } else {
            found.ok_or(KafkaError::ResourceNotFound)
        };
        response.results.push(UserCredentials {
            user,
            error_code: KafkaError::code_of(&found),
            error_message: None,
            credentials: found.unwrap_or_default(),
        });
    }
    response
}

fn credentials_of(user: &User) -> Vec<ScramCredential> {
    let describe = |(mechanism, kind)| {
        let hash = user.password.iter().find_map(|it| it.as_scram(kind))?;
        Some(ScramCredential {
            mechanism,
            iterations: hash.iterations.cast_signed(),
        })
    };
    MECHANISMS.into_iter().filter_map(describe).collect()
}

pub(super) async fn alter(
    context: RequestContext<'_>,
    request: AlterUserScramCredentialsRequest,
) -> AlterUserScramCredentialsResponse {
    let mut asked: BTreeMap<_, PasswordChanges> = BTreeMap::new();
    for it in request.deletions {
        asked.entry(it.name).or_default().push((it.mechanism, None));
    }
    for it in request.upsertions {
        asked
            .entry(it.name.clone())
            .or_default()
            .push((it.mechanism, Some(it)));
    }

    let mut response = AlterUserScramCredentialsResponse::default();
    for (user, changes) in asked {
        let (error_code, error_message) =
            AdminError::code_and_message(alter_user(context, &user, changes).await);
        response.results.push(AlteredCredentials {
            user,
            error_code,
            error_message,
        });
    }
    response
}

async fn alter_user(
    context: RequestContext<'_>,
    user: &String,
    asked: PasswordChanges,
) -> Result<(), AdminError> {
    let mut changes = vec![];
    for ((code, password), count) in count_each(asked, |it| it.0) {
        let found = MECHANISMS.into_iter().find(|it| it.0 == code);
        let (_, mechanism) = found.ok_or(KafkaError::UnsupportedMechanism)?;
        if count > 1 {
            return Err(KafkaError::DuplicateResource.into());
        }
        changes.push(match password {
            Some(password) => (Some(user), set_password(context, mechanism, password)?),
            None => (None, PolicyChange::RemoveScramHash(user.clone(), mechanism)),
        });
    }

    // Deletions come last: a user without a password loses its connections, perhaps this one.
    changes.sort_by_key(|(added, _)| added.is_none());
    let mut has_new_password = false;
    for (added, change) in changes {
        match change_users(context, added, change).await {
            // The new password has replaced all hashes if `milonga user` had set them.
            Err(refusal) if has_new_password && refusal.error == KafkaError::ResourceNotFound => {}
            other => other?,
        }
        has_new_password |= added.is_some();
    }
    Ok(())
}

fn set_password(
    context: RequestContext<'_>,
    mechanism: ScramMechanism,
    asked: ScramUpsertion,
) -> Result<PolicyChange, AdminError> {
    let fault = if !context.may_send_secrets {
        "a password cannot be set over a connection without encryption; use TLS"
    } else if !ITERATIONS.contains(&asked.iterations) {
        "the iterations must be 4096 to 16384"
    } else if asked.name.is_empty()
        || asked.salted_password.is_empty()
        || !SALT_BYTES.contains(&asked.salt.len())
    {
        "a credential needs a name, a password, and a salt of at most 256 bytes"
    } else {
        let hash = scram_hash_of_salted(
            mechanism,
            &asked.salted_password,
            asked.salt.to_vec(),
            asked.iterations.cast_unsigned(),
        );
        return Ok(PolicyChange::SetScramHash(asked.name, hash));
    };
    Err(KafkaError::UnacceptableCredential.because(fault.to_owned()))
}
