//! The KV store, sessions, locks and transactions.

mod journal;
mod journal_readers;
mod keys;
mod locks;
mod revert;
mod transactions;
