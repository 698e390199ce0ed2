//! The commands of a live migration from Consul.

use super::{Ask, Spec, ask};
use crate::flag::{Flag, many, one, switch};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Start,
    Host,
    Status,
    Finish,
}

const ACCEPT: Flag =
    many("accept", "name", "Accept a loss that 'migrate status' names. May be repeated.");
const ALLOW_FROM: Flag =
    many("allow-from", "cidr", "Of other hosts, redirect only these. May be repeated.");
const UNDO: Flag = switch("undo", "Send this host's clients back to Consul.");
const CLEAN: Flag = switch("clean", "Remove the redirect, after the handover and Consul's stop.");
const FORCE: Flag =
    switch("force", "Move although clients may notice. With -undo: although quorate is down.");
const ACCEPT_LOSSES: Flag = switch("force", "Finish although records are left out or changed.");
const TIMEOUT: Flag =
    one("timeout", "duration", "Abort if writes have waited this long. Default 20s.");

pub(super) const ROWS: &[Spec] = &[
    ask("migrate finish", Ask::Migrate(Step::Finish), &[&[ACCEPT, ACCEPT_LOSSES, TIMEOUT]]),
    ask("migrate host", Ask::Migrate(Step::Host), &[&[ACCEPT, ALLOW_FROM, CLEAN, FORCE, UNDO]]),
    ask("migrate start", Ask::Migrate(Step::Start), &[]),
    ask("migrate status", Ask::Migrate(Step::Status), &[]),
];
