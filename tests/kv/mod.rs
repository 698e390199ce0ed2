//! The KV store, sessions, locks and transactions.

mod keys;
mod locks;
mod revert;
mod transactions;
