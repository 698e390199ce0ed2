//! The commands of a live migration from Consul.

use super::{Action, Ask, Spec, ask, run};
use crate::flag::{Flag, many, one, switch};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Prepare,
    Start,
    Host,
    Status,
    Finish,
    Cleanup,
    Abort,
}

const ACCEPT: Flag = many(
    "accept",
    "name",
    "Continue although this feature is lost. 'migrate status' lists the names. May be \
         repeated.",
);
const DRY_RUN: Flag = switch("dry-run", "Show the changes to this host, and make none.");
const UNIT: Flag =
    one("unit", "name", "Consul's systemd unit. Default: that of the running agent.");
const STOP_DEPENDENTS: Flag = switch("force", "Stop Consul although other units stop with it.");
const ABORT_ALONE: Flag =
    switch("force", "Abort although quorate has no leader, or other hosts have not gone back.");
const ALLOW_FROM: Flag = many(
    "allow-from",
    "cidr",
    "Redirect connections from other hosts only if they come from this network. May be \
         repeated.",
);
const UNDO: Flag = switch("undo", "Send this host's clients back to Consul.");
const CLEAN: Flag = switch(
    "clean",
    "Remove the redirect of Consul's ports, after 'migrate finish' and Consul's stop.",
);
const FORCE: Flag = switch(
    "force",
    "Move this host although its clients may notice a difference. With -undo: go back to \
         Consul although quorate is down.",
);
const ACCEPT_LOSSES: Flag =
    switch("force", "Finish although some of Consul's data is left out or changed.");
const TIMEOUT: Flag = one(
    "timeout",
    "duration",
    "Abort the handover if it has blocked writes for this long. Default 20s.",
);

pub(super) const ROWS: &[Spec] = &[
    ask("migrate abort", Ask::Migrate(Step::Abort), &[&[DRY_RUN, ABORT_ALONE]]),
    ask("migrate cleanup", Ask::Migrate(Step::Cleanup), &[&[DRY_RUN, STOP_DEPENDENTS]]),
    ask("migrate finish", Ask::Migrate(Step::Finish), &[&[ACCEPT, ACCEPT_LOSSES, TIMEOUT]]),
    ask("migrate host", Ask::Migrate(Step::Host), &[&[ACCEPT, ALLOW_FROM, CLEAN, FORCE, UNDO]]),
    run("migrate may-remove", Action::MayRemove, &[]),
    ask("migrate prepare", Ask::Migrate(Step::Prepare), &[&[DRY_RUN, UNIT]]),
    ask("migrate start", Ask::Migrate(Step::Start), &[]),
    ask("migrate status", Ask::Migrate(Step::Status), &[]),
];
