//! ACME orders, and the nonces that prevent replayed requests. Both are kept only in memory, so
//! clients start a new order after the agent restarts.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard},
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use quorate_host::{clock::now_ms, random, sync::Lock as _};
use ring::hmac;

/// Seconds in which a client has to complete an order.
const ORDER_LIFETIME: u64 = 3600;
/// Maximum total size of all orders, with their certificates.
const MAX_ORDER_BYTES: usize = 8 << 20;
/// The estimated size of an order without its names and its certificate.
const BYTES_PER_ORDER: usize = 2048;
/// Maximum number of used nonces that are remembered. All older nonces count as used.
const MAX_USED_NONCES: usize = 16_384;

/// The status of an order, as in RFC 8555.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Status {
    Ready,
    Processing,
    /// The certificate was issued. The value is its PEM.
    Valid(String),
    Invalid,
}

#[derive(Clone, Debug)]
pub(super) struct Order {
    /// The order's ID, made of 128 random bits.
    pub(super) id: String,
    /// The ID of the account that has placed the order.
    pub(super) account: String,
    /// The accessor ID of that account's token.
    pub(super) accessor: String,
    /// The requested DNS names, in lower case. Each has one ACME authorization.
    pub(super) names: Vec<String>,
    /// The indexes of the `names` whose authorization the client has deactivated.
    pub(super) deactivated: BTreeSet<usize>,
    /// The ID of the certificate that this order renews (RFC 9773).
    pub(super) replaces: Option<String>,
    /// When the order was placed, in seconds since 1970.
    pub(super) created: u64,
    pub(super) status: Status,
}

impl Order {
    pub(super) fn new(account: &str, accessor: &str, names: Vec<String>) -> Self {
        Self {
            id: random_id(),
            account: account.to_owned(),
            accessor: accessor.to_owned(),
            names,
            deactivated: BTreeSet::new(),
            replaces: None,
            created: now_ms() / 1000,
            status: Status::Ready,
        }
    }

    /// When the order expires, in seconds since 1970.
    pub(super) const fn expires(&self) -> u64 {
        self.created + ORDER_LIFETIME
    }

    fn bytes(&self) -> usize {
        let certificate = if let Status::Valid(pem) = &self.status { pem.len() } else { 0 };
        BYTES_PER_ORDER + self.names.iter().map(|name| name.len() + 32).sum::<usize>() + certificate
    }
}

#[derive(Debug, Default)]
struct State {
    /// All orders, the oldest first.
    orders: Vec<Order>,
    /// The sum of [`Order::bytes`].
    bytes: usize,
    next_nonce: u64,
    used_nonces: BTreeSet<u64>,
    /// All nonces below this number count as used.
    first_nonce: u64,
}

impl State {
    /// Forgets expired orders. While the rest exceed `MAX_ORDER_BYTES`, drops the oldest order of
    /// the ACL token whose orders take the most memory.
    fn trim(&mut self) {
        let now = now_ms() / 1000;
        let expired = self.orders.iter().take_while(|order| order.expires() < now).count();
        self.bytes -= self.orders.drain(..expired).map(|order| order.bytes()).sum::<usize>();
        while self.bytes > MAX_ORDER_BYTES {
            // For each token: the size of its orders, and the index of the oldest.
            let mut tokens = BTreeMap::<&str, (usize, usize)>::new();
            for (at, order) in self.orders.iter().enumerate() {
                tokens.entry(&order.accessor).or_insert((0, at)).0 += order.bytes();
            }
            let Some((_, oldest)) = tokens.into_values().max() else { return };
            self.bytes -= self.orders.remove(oldest).bytes();
        }
        debug_assert_eq!(self.orders.is_empty(), self.bytes == 0, "the byte count has drifted");
    }
}

/// The ACME orders and nonces of this agent.
#[derive(Debug)]
pub(crate) struct Orders {
    state: Mutex<State>,
    /// Signs nonces. A nonce is a counter with its MAC, so issuing one takes no memory and cannot
    /// push out another client's nonce.
    nonce_key: hmac::Key,
}

impl Default for Orders {
    fn default() -> Self {
        let nonce_key = hmac::Key::new(hmac::HMAC_SHA256, random_id().as_bytes());
        Self { state: Mutex::default(), nonce_key }
    }
}

pub(super) fn random_id() -> String {
    let mut bytes = [0_u8; 16];
    // The error is ignored, because an agent without a random source cannot work at all.
    let _ = random::fill(&mut bytes);
    URL_SAFE_NO_PAD.encode(bytes)
}

impl Orders {
    fn lock(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.locked();
        state.trim();
        state
    }

    /// A nonce for the next request of a client.
    pub(super) fn nonce(&self) -> String {
        let mut state = self.lock();
        let number = state.next_nonce.to_be_bytes();
        state.next_nonce += 1;
        URL_SAFE_NO_PAD.encode([&number, hmac::sign(&self.nonce_key, &number).as_ref()].concat())
    }

    /// Marks a nonce as used. Returns `false` if this agent has not issued it, or it was used
    /// before.
    pub(super) fn take_nonce(&self, nonce: &[u8]) -> bool {
        let Some((number, tag)) = nonce.split_first_chunk::<8>() else { return false };
        if hmac::verify(&self.nonce_key, number, tag).is_err() {
            return false;
        }
        let number = u64::from_be_bytes(*number);
        let mut state = self.lock();
        let is_new = number >= state.first_nonce && state.used_nonces.insert(number);
        if state.used_nonces.len() > MAX_USED_NONCES {
            state.first_nonce = state.used_nonces.pop_first().map_or(0, |oldest| oldest + 1);
        }
        is_new
    }

    pub(super) fn add(&self, order: Order) {
        let mut state = self.lock();
        state.bytes += order.bytes();
        state.orders.push(order);
    }

    /// Reads or changes an order. `None`: the account has none with this ID.
    pub(super) fn with<T>(
        &self,
        account: &str,
        id: &str,
        change: impl FnOnce(&mut Order) -> T,
    ) -> Option<T> {
        let State { orders, bytes, .. } = &mut *self.lock();
        let order = orders.iter_mut().rfind(|order| order.id == id && order.account == account)?;
        *bytes -= order.bytes();
        let result = change(order);
        *bytes += order.bytes();
        Some(result)
    }

    /// The IDs of an account's orders, except invalid ones.
    pub(super) fn of_account(&self, account: &str) -> Vec<String> {
        let state = self.lock();
        let own = state.orders.iter().filter(|order| order.account == account);
        own.filter(|order| order.status != Status::Invalid).map(|order| order.id.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nonce_counts_once_however_many_others_are_given() {
        let orders = Orders::default();
        let nonce = |orders: &Orders| URL_SAFE_NO_PAD.decode(orders.nonce()).unwrap();
        let first = nonce(&orders);
        let others: Vec<_> = (0..=MAX_USED_NONCES).map(|_| nonce(&orders)).collect();
        assert!(!orders.take_nonce(&nonce(&Orders::default())) && !orders.take_nonce(b""));
        assert!(orders.take_nonce(&first) && !orders.take_nonce(&first));
        assert!(others.iter().all(|nonce| orders.take_nonce(nonce)));
        assert!(!orders.take_nonce(&first));
        assert_eq!(orders.lock().used_nonces.len(), MAX_USED_NONCES);
    }

    #[test]
    fn orders_expire_and_a_token_displaces_only_its_own() {
        let orders = Orders::default();
        let add = |token: &str, age: u64| {
            let mut order = Order::new(token, token, vec!["x".repeat(253); 100]);
            order.created -= age;
            let id = order.id.clone();
            orders.add(order);
            id
        };
        let has = |account: &str, id: &str| orders.with(account, id, |_| ()).is_some();
        let expired = add("a", ORDER_LIFETIME + 1);
        let other = add("a", 0);
        let first = add("b", 0);
        assert!(!has("a", &expired) && !has("a", &first) && has("b", &first));
        for _ in 0..300 {
            orders
                .with("b", &add("b", 0), |order| order.status = Status::Valid("x".repeat(30_000)));
        }
        assert!(has("a", &other) && !has("b", &first));
        let state = orders.lock();
        assert_eq!(state.bytes, state.orders.iter().map(Order::bytes).sum::<usize>());
        assert!((MAX_ORDER_BYTES - 70_000..=MAX_ORDER_BYTES).contains(&state.bytes));
    }
}
