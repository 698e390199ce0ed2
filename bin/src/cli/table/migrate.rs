//! The commands of a live migration from Consul.

use super::{Action, Ask, Operands, Spec, client::CLIENT};
use crate::flag::{Flag, many, one, switch};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Start,
    Host,
    Status,
    Finish,
}

const fn spec(name: &'static str, step: Step, flags: &'static [&'static [Flag]]) -> Spec {
    Spec { name, action: Action::Ask(Ask::Migrate(step)), operands: Operands::None, flags }
}

const ALLOW_FROM: Flag =
    many("allow-from", "cidr", "Of other hosts, redirect only these. May be repeated.");
const UNDO: Flag = switch("undo", "Send this host's clients back to Consul.");
const CLEAN: Flag = switch("clean", "Remove the redirect, after the handover and Consul's stop.");
const FORCE: Flag =
    switch("force", "Move although clients may notice. With -undo: although quorate is down.");
const ACCEPT_LOSSES: Flag = switch("force", "Finish although records are left out or changed.");
const TIMEOUT: Flag =
    one("timeout", "duration", "Abort if writes have waited this long. Default 20s.");

pub(super) const START: Spec = spec("migrate start", Step::Start, &[CLIENT]);
pub(super) const HOST: Spec =
    spec("migrate host", Step::Host, &[&[ALLOW_FROM, CLEAN, FORCE, UNDO], CLIENT]);
pub(super) const STATUS: Spec = spec("migrate status", Step::Status, &[CLIENT]);
pub(super) const FINISH: Spec =
    spec("migrate finish", Step::Finish, &[&[ACCEPT_LOSSES, TIMEOUT], CLIENT]);
