//! The commands for the services of this host.

use super::{
    Action, Ask, Operands, Spec,
    client::{CLIENT, DEREGISTER as DEREGISTER_FLAGS, READ, REGISTER as REGISTER_FLAGS},
};
use crate::flag::{Flag, many, switch};

pub(super) const DEREGISTER: Spec = Spec {
    name: "services deregister",
    action: Action::Ask(Ask::Deregister),
    operands: Operands::Any("[file...]"),
    flags: &[DEREGISTER_FLAGS, READ, CLIENT],
};

pub(super) const REGISTER: Spec = Spec {
    name: "services register",
    action: Action::Ask(Ask::Register),
    operands: Operands::Any("[file...]"),
    flags: &[REGISTER_FLAGS, READ, CLIENT],
};

const SUGGEST_FLAGS: &[Flag] = &[
    many(
        "config-dir",
        "path",
        "Skip the services that this directory or file defines. May be repeated. Default \
         /etc/quorate.d, if it exists.",
    ),
    switch("loopback", "Include ports on the loopback address, for the host proxy."),
];

pub(super) const SUGGEST: Spec = Spec {
    name: "services suggest",
    action: Action::Ask(Ask::Suggest),
    operands: Operands::None,
    flags: &[SUGGEST_FLAGS, CLIENT],
};
