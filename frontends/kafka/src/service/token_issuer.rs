//! The issuer of bearer tokens, and this front end's copy of its keys.

use std::sync::Arc;
use std::time::Duration;

use milonga_host::sync::Mutex;
use milonga_host::{Clock, Moment, run_blocking};

use crate::protocol::sasl::jwt::{ExpectedClaims, KeySet, SignedToken};

/// Age of the keys at which a login loads them again.
const REFRESH_AFTER: Duration = Duration::from_secs(300);
/// Age at which they no longer count, if the issuer cannot be reached.
const KEYS_AGE_MAX: Duration = Duration::from_hours(24);
/// Pause between two loads. Any client can cause one, by naming an unknown key.
const LOAD_PAUSE: Duration = Duration::from_secs(10);

/// Returns the text of a JWKS, or the reason why not. It may block for a few seconds.
pub type LoadKeySet = Box<dyn Fn() -> Result<String, String> + Send + Sync>;

/// The identity provider whose tokens are accepted by OAUTHBEARER.
pub struct TokenIssuer {
    pub(crate) expected: ExpectedClaims,
    load: LoadKeySet,
    clock: Clock,
    /// The keys, and the time at which they were loaded.
    keys: Mutex<Option<(Arc<KeySet>, Moment)>>,
    /// The earliest time of the next load. It is locked during one.
    next_load: Arc<tokio::sync::Mutex<Moment>>,
}

impl TokenIssuer {
    /// Loads the keys. A failure is logged, and later logins try again: an outage of the issuer
    /// must not keep a front end from serving its other clients.
    pub async fn open(expected: ExpectedClaims, load: LoadKeySet, clock: &Clock) -> Arc<Self> {
        let issuer = Arc::new(Self {
            expected,
            load,
            clock: clock.clone(),
            keys: Mutex::default(),
            next_load: Arc::new(clock.now().into()),
        });
        issuer.reload().await;
        issuer
    }

    /// The keys with which to check a token; `None` if they cannot be loaded.
    pub(crate) async fn keys_for(self: &Arc<Self>, token: &SignedToken<'_>) -> Option<Arc<KeySet>> {
        if self
            .keys_within(REFRESH_AFTER)
            .is_none_or(|it| it.candidates(token).next().is_none())
        {
            self.reload().await;
        }
        self.keys_within(KEYS_AGE_MAX)
    }

    fn keys_within(&self, age_max: Duration) -> Option<Arc<KeySet>> {
        let (keys, loaded) = self.keys.lock().clone()?;
        (self.clock.now().since(loaded) < age_max).then_some(keys)
    }

    async fn reload(self: &Arc<Self>) {
        let mut next_load = self.next_load.clone().lock_owned().await;
        if *next_load > self.clock.now() {
            return;
        }

        let issuer = self.clone();
        // The closure stores the keys itself, so the load counts even if the client disconnects.
        let work = move || {
            let loaded = (issuer.load)().and_then(|text| Ok(KeySet::parse(&text)?));
            let now = issuer.clock.now();
            *next_load = now.plus(LOAD_PAUSE);
            match loaded {
                Ok(keys) => *issuer.keys.lock() = Some((Arc::new(keys), now)),
                Err(why) => tracing::warn!(why, "the keys for bearer tokens cannot be loaded"),
            }
        };
        run_blocking(&self.clock, work).await;
    }
}
