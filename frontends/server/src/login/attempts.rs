//! Checks passwords and other proofs, with a rate limit on failures (AUTH-6).
//!
//! An attempt passes three queues, one attempt at a time: that of its name at its address, that of
//! its address, and, if it needs a hash, that of the processor. A failure holds each of them up for
//! a while. So a flood delays only new logins, and mostly those from its own address.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use milonga_host::sync::Mutex;
use milonga_host::{BoxFuture, Clock, Host, Moment, run_blocking};
use milonga_objects::users::{
    AccessPolicy, HashBytes, PasswordHash, ScramHash, ScramMechanism, User, UsersState, UsersUpdate,
};
use ring::hmac;
use subtle::ConstantTimeEq;
use tokio::sync::{OwnedMutexGuard, oneshot};

use super::passwords::{SCRAM_ITERATIONS, scram_hash_of_salted, verify};
use super::queues::{AttemptQueue, AttemptQueues, QueueKey, is_free};
use super::{LoginError, Logins, Principal, UserLogin};

/// Pauses after a failure: for the same name from the same address, and for any name from there.
pub(super) const NAME_PAUSE: Duration = Duration::from_millis(200);
pub(super) const ADDRESS_PAUSE: Duration = Duration::from_millis(20);
/// A hash that fails is followed by a pause of so many times its duration.
const HASH_PAUSE_FACTOR: u32 = 19;
/// Longest wait of an attempt.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// Most waiting attempts from one address. Further ones are refused unless they need no wait.
const WAITING_MAX: usize = 1_024;
/// Users whose last right password is remembered.
const REMEMBERED_MAX: usize = 20_000;

/// The turn of an attempt in a queue. It counts as a failure until it passes, so a client gains
/// nothing by leaving before the answer.
struct QueueTurn {
    next_at: OwnedMutexGuard<Moment>,
    began: Moment,
}

impl QueueTurn {
    fn pass(mut self) {
        *self.next_at = self.began;
    }
}

pub(super) struct LoginPace {
    clock: Clock,
    /// Known only to this process.
    key: hmac::Key,
    queues: Mutex<AttemptQueues>,
    processor: AttemptQueue,
    /// A fast hash of each user's last right password. HTTP's clients send it with each request.
    remembered: Mutex<BTreeMap<String, hmac::Tag>>,
}

impl LoginPace {
    pub(super) fn new(host: &Host) -> Self {
        Self {
            clock: host.clock.clone(),
            key: hmac::Key::new(
                hmac::HMAC_SHA256,
                &[host.random.id(), host.random.id()].concat(),
            ),
            queues: Mutex::default(),
            processor: Arc::new(host.clock.now().into()),
            remembered: Mutex::default(),
        }
    }

    async fn turn_of_name(&self, name: &str, address: IpAddr) -> Result<QueueTurn, LoginError> {
        let key = QueueKey::new(address, Some(name));
        let queue = self.queues.lock().open(key, self.clock.now());
        let queue = queue.ok_or(LoginError::Throttled)?;
        // A cached password skips the address's queue, which other names may have filled.
        let has_to_wait = !is_free(&queue, self.clock.now());
        let _place = has_to_wait.then(|| self.take_place(address)).transpose()?;
        Ok(self.turn(queue, NAME_PAUSE).await)
    }

    async fn turn_of_address(&self, address: IpAddr) -> Result<QueueTurn, LoginError> {
        Ok(self.turn(self.take_place(address)?, ADDRESS_PAUSE).await)
    }

    /// The queue of an address. Each reference to it, beside the table's, is a waiting attempt.
    fn take_place(&self, address: IpAddr) -> Result<AttemptQueue, LoginError> {
        let key = QueueKey::new(address, None);
        let queue = self.queues.lock().open(key, self.clock.now());
        let queue = queue.ok_or(LoginError::Throttled)?;
        let waiting = Arc::strong_count(&queue) - 1;
        (waiting <= WAITING_MAX)
            .then_some(queue)
            .ok_or(LoginError::Throttled)
    }

    async fn turn(&self, queue: AttemptQueue, pause: Duration) -> QueueTurn {
        let mut next_at = queue.lock_owned().await;
        if *next_at > self.clock.now() {
            self.clock.sleep_until(*next_at).await;
        }
        let began = self.clock.now();
        *next_at = began.plus(pause);
        QueueTurn { next_at, began }
    }

    fn sign(&self, number: u64, bytes: &[u8]) -> hmac::Tag {
        hmac::sign(&self.key, &[&number.to_le_bytes(), bytes].concat())
    }

    /// Checks a password on another thread, which keeps its turn even if the client leaves.
    async fn verify(&self, hash: PasswordHash, password: Vec<u8>) -> bool {
        let mut turn = self.turn(self.processor.clone(), Duration::ZERO).await;
        let clock = self.clock.clone();
        let (answer, answered) = oneshot::channel();
        let work = move || {
            let began = clock.now();
            let is_right = verify(&hash, &password);
            if !is_right {
                let now = clock.now();
                *turn.next_at = now.plus(now.since(began) * HASH_PAUSE_FACTOR);
            }
            let _ = answer.send(is_right);
        };

        run_blocking(&self.clock, work).await;
        answered.await.unwrap_or(false)
    }

    fn remembers(&self, name: &str, user: &User, password: &[u8]) -> bool {
        let given = self.sign(user.password_set.0, password);
        let known = self.remembered.lock().get(name).copied();
        known.is_some_and(|it| it.as_ref().ct_eq(given.as_ref()).into())
    }

    fn remember(&self, name: &str, user: &User, password: &[u8]) {
        let mut remembered = self.remembered.lock();
        if remembered.len() >= REMEMBERED_MAX {
            remembered.pop_first();
        }
        remembered.insert(name.to_owned(), self.sign(user.password_set.0, password));
    }
}

impl Logins {
    /// Checks a password that has arrived in plain text. An empty one is never right.
    ///
    /// # Errors
    /// [`LoginError`].
    pub fn check_password<'a>(
        &'a self,
        name: &'a str,
        password: &'a [u8],
        address: IpAddr,
    ) -> BoxFuture<'a, Result<Principal, LoginError>> {
        Box::pin(async move {
            let pace = &self.pace;
            let attempt = async {
                let of_name = pace.turn_of_name(name, address).await?;
                let known = self.users.read_within(super::POLICY_AGE_MAX, |it| {
                    it.policy().users().get(name).cloned()
                });
                if let Some(user) = known.await?.filter(|it| pace.remembers(name, it, password)) {
                    of_name.pass();
                    return Ok(password_login(name, &user));
                }

                let of_address = pace.turn_of_address(address).await?;
                let user = self.policy().await?.users().get(name).cloned();

                // Unknown names are hashed too, so that timing does not reveal which users exist.
                let hash = user
                    .as_ref()
                    .and_then(|user| user.password.first().cloned());
                let hash = hash.unwrap_or_else(|| {
                    PasswordHash::Scram(self.decoy(vec![], ScramMechanism::Sha256))
                });
                let is_right = pace.verify(hash, password.to_vec()).await && !password.is_empty();
                let user = user.filter(|_| is_right).ok_or(LoginError::Invalid)?;

                pace.remember(name, &user, password);
                of_name.pass();
                of_address.pass();
                Ok(password_login(name, &user))
            };
            self.conclude(name, address, Box::pin(attempt)).await
        })
    }

    /// The hash with which a login by SCRAM begins. A name without one gets a decoy.
    ///
    /// # Errors
    /// [`LoginError`], if the log cannot be read, or at the first such login cannot be written.
    pub async fn scram_hash(
        &self,
        name: &str,
        mechanism: ScramMechanism,
    ) -> Result<ScramHash, LoginError> {
        let policy = self.policy().await?;
        let mut hashes = policy
            .users()
            .get(name)
            .into_iter()
            .flat_map(|it| &it.password);
        let found = hashes.find_map(|it| it.as_scram(mechanism).cloned());

        // It is made for users, too, so that neither time nor failures tell them apart.
        let decoy = self.decoy(Box::pin(self.decoy_salt(name, mechanism)).await?, mechanism);
        Ok(found.unwrap_or(decoy))
    }

    /// Ends a login by SCRAM. `is_proved` checks the client's proof against `hash`, which must
    /// still be the user's.
    ///
    /// # Errors
    /// [`LoginError`].
    pub async fn check_scram(
        &self,
        name: &str,
        hash: &ScramHash,
        address: IpAddr,
        is_proved: impl FnOnce() -> bool,
    ) -> Result<Principal, LoginError> {
        let check = |policy: &AccessPolicy| {
            let user = is_proved().then(|| policy.users().get(name))??;
            let is_current = user
                .password
                .iter()
                .any(|it| it.as_scram(hash.mechanism) == Some(hash));
            is_current.then(|| password_login(name, user))
        };
        self.check_proof(name, address, check).await
    }

    /// Runs a quick check of another proof, such as a bearer token, under the rate limit of `name`.
    ///
    /// # Errors
    /// [`LoginError::Invalid`] if `check` returns `None`.
    pub async fn check_proof<T>(
        &self,
        name: &str,
        address: IpAddr,
        check: impl FnOnce(&AccessPolicy) -> Option<T>,
    ) -> Result<T, LoginError> {
        let attempt = async {
            let of_name = self.pace.turn_of_name(name, address).await?;
            let of_address = self.pace.turn_of_address(address).await?;
            let policy = self
                .users
                .read_within(super::POLICY_AGE_MAX, |it| it.policy().clone())
                .await?;
            let proved = check(&policy).ok_or(LoginError::Invalid)?;
            of_name.pass();
            of_address.pass();
            Ok(proved)
        };
        self.conclude(name, address, Box::pin(attempt)).await
    }

    /// Bounds the wait of an attempt, and audits it unless it succeeds.
    async fn conclude<T>(
        &self,
        name: &str,
        address: IpAddr,
        attempt: impl Future<Output = Result<T, LoginError>>,
    ) -> Result<T, LoginError> {
        let began = self.clock().now();
        let mut failure = FailedLogin {
            logins: self,
            name,
            address,
            why: Some("the client left before the answer".to_owned()),
        };

        let outcome = self
            .clock()
            .within(WAIT_MAX, attempt)
            .await
            .unwrap_or(Err(LoginError::Throttled));
        failure.why = outcome.as_ref().err().map(ToString::to_string);
        drop(failure);

        if outcome.is_err() {
            // The time of the answer would show the kind of hash.
            self.clock().sleep_until(began.plus(NAME_PAUSE)).await;
        }
        outcome
    }

    /// The salt for a name without a hash. It is the same at all front ends, and at all times.
    async fn decoy_salt(
        &self,
        name: &str,
        mechanism: ScramMechanism,
    ) -> Result<Vec<u8>, LoginError> {
        let find = |users: &UsersState| users.decoy_key().cloned();
        let mut key = self.users.read_local(find)?;
        if key.is_none() {
            let new = HashBytes([self.random().id(), self.random().id()].concat());
            let _ = self.users.update(&UsersUpdate::EnsureDecoyKey(new)).await?;
            key = self.users.read(find).await?;
        }

        // It is missing only if all users were lost just now.
        let key = hmac::Key::new(hmac::HMAC_SHA256, &key.ok_or(LoginError::Invalid)?.0);
        let salt = hmac::sign(&key, &[&[mechanism as u8], name.as_bytes()].concat());
        Ok(salt.as_ref()[..16].into())
    }

    /// A hash that no password has.
    fn decoy(&self, salt: Vec<u8>, mechanism: ScramMechanism) -> ScramHash {
        scram_hash_of_salted(mechanism, &self.random().id(), salt, SCRAM_ITERATIONS)
    }
}

/// Audits a login when it is dropped with a reason.
struct FailedLogin<'a> {
    logins: &'a Logins,
    name: &'a str,
    address: IpAddr,
    why: Option<String>,
}

impl Drop for FailedLogin<'_> {
    fn drop(&mut self) {
        if self.why.is_some() {
            metrics::counter!("milonga_failed_logins_total").increment(1);
            let exists = self
                .logins
                .users
                .read_stale(|it| it.policy().users().contains_key(self.name));
            self.logins.audit(
                exists.then_some(self.name),
                self.address,
                "log in".to_owned(),
                self.why.take(),
            );
        }
    }
}

pub(super) fn password_login(name: &str, user: &User) -> Principal {
    Principal::User(UserLogin {
        name: name.into(),
        created: Some(user.created),
        password_set: Some(user.password_set),
    })
}
