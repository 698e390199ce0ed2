//! OIDC logins between their first and their second step.
//!
//! Anybody can begin a login, so a table of pending logins could be filled to lock people out.
//! Instead, the leader encrypts a pending login, and the caller carries it as the OAuth `state`.
//! The key never leaves this process, so a login has to begin again if another server takes the
//! lead. The leader remembers only which states were used. Each of those has cost a request to a
//! provider, whose rate is limited, so their number is limited, too.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, OnceLock},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use quorate_host::sync::Lock as _;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep_until};

use super::error::OidcError;

/// The time that a person has for a login.
pub(super) const LOGIN_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum number of requests per second to OIDC providers.
pub(super) const MAX_STEPS_PER_SECOND: u32 = 100;
/// A step that would have to wait this long for that rate is refused.
pub(super) const MAX_STEP_WAIT: Duration = Duration::from_secs(4);

/// What the second step of a login has to know from the first.
#[derive(Serialize, Deserialize)]
pub(super) struct Pending {
    pub(super) grant: Grant,
    pub(super) meta: BTreeMap<String, String>,
}

/// `verifier` is the PKCE verifier, or empty for a login without PKCE.
#[derive(Serialize, Deserialize)]
pub(super) enum Grant {
    Code { redirect_uri: String, nonce: String, verifier: String },
    Device { code: String, verifier: String },
}

/// Identifies a state. IDs are ordered by their expiry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StateId {
    expires: Instant,
    nonce: [u8; NONCE_LEN],
}

struct StateKey {
    key: LessSafeKey,
    /// The times in states count from here.
    created: Instant,
}

#[derive(Default)]
pub(super) struct States {
    key: OnceLock<StateKey>,
    used: Mutex<BTreeSet<StateId>>,
    /// The earliest time for a request to a provider that no step has reserved.
    next_turn: Mutex<Option<Instant>>,
}

pub(super) fn random<const N: usize>() -> Result<[u8; N], OidcError> {
    let mut bytes = [0; N];
    quorate_host::random::fill(&mut bytes).map_err(|_| OidcError::Internal)?;
    Ok(bytes)
}

impl States {
    fn key(&self) -> Result<&StateKey, OidcError> {
        if let Some(key) = self.key.get() {
            return Ok(key);
        }
        let key = UnboundKey::new(&CHACHA20_POLY1305, &random::<32>()?);
        let key = LessSafeKey::new(key.map_err(|_| OidcError::Internal)?);
        Ok(self.key.get_or_init(|| StateKey { key, created: Instant::now() }))
    }

    /// Turns a pending login into a state, which opens only with the same `binding`.
    pub(super) fn seal(&self, pending: &Pending, binding: &str) -> Result<String, OidcError> {
        let StateKey { key, created } = self.key()?;
        let nonce = random::<NONCE_LEN>()?;
        let content = (created.elapsed(), pending);
        let mut bytes = postcard::to_allocvec(&content).map_err(|_| OidcError::Internal)?;
        let unique = Nonce::assume_unique_for_key(nonce);
        key.seal_in_place_append_tag(unique, Aad::from(binding), &mut bytes)
            .map_err(|_| OidcError::Internal)?;
        bytes.extend(nonce);
        Ok(URL_SAFE_NO_PAD.encode(bytes))
    }

    /// The pending login in a state. `None` if the state is not from here, has expired or was used.
    pub(super) fn open(&self, state: &str, binding: &str) -> Option<(StateId, Pending)> {
        let StateKey { key, created } = self.key.get()?;
        let mut bytes = URL_SAFE_NO_PAD.decode(state).ok()?;
        let (sealed, nonce) = bytes.split_last_chunk_mut::<NONCE_LEN>()?;
        let unique = Nonce::assume_unique_for_key(*nonce);
        let plain = key.open_in_place(unique, Aad::from(binding), sealed).ok()?;
        let (begun, pending): (Duration, Pending) = postcard::from_bytes(plain).ok()?;
        let id = StateId { expires: *created + begun + LOGIN_TIMEOUT, nonce: *nonce };
        let is_valid = Instant::now() < id.expires && !self.used.locked().contains(&id);
        is_valid.then_some((id, pending))
    }

    /// Marks a state as used. Of concurrent requests with one state, only one succeeds.
    pub(super) fn consume(&self, id: StateId) -> Result<(), OidcError> {
        let mut used = self.used.locked();
        let now = Instant::now();
        while used.first().is_some_and(|oldest| oldest.expires <= now) {
            used.pop_first();
        }
        if now < id.expires && used.insert(id) { Ok(()) } else { Err(OidcError::State) }
    }

    /// Waits until the rate limit allows another request to a provider. Fails if too many wait.
    ///
    /// Refusing what exceeds the rate would give all requests to whoever asks most often. A queue
    /// is fair, because each agent sends only a few steps at a time.
    pub(super) async fn admit(&self) -> Result<(), OidcError> {
        sleep_until(self.reserve_turn()?).await;
        Ok(())
    }

    pub(super) fn reserve_turn(&self) -> Result<Instant, OidcError> {
        let now = Instant::now();
        let mut next_turn = self.next_turn.locked();
        let turn = next_turn.unwrap_or(now).max(now);
        if turn >= now + MAX_STEP_WAIT {
            return Err(OidcError::TooFast);
        }
        *next_turn = Some(turn + Duration::from_secs(1) / MAX_STEPS_PER_SECOND);
        Ok(turn)
    }
}
