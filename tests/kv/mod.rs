//! The KV store, sessions, locks and transactions.

mod journal;
mod keys;
mod locks;
mod revert;
mod transactions;
