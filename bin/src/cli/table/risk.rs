//! Which commands can cause an outage, and what protects their users.
//!
//! The `match` in [`Action::guard`] has no wildcard, so a new command compiles only after somebody
//! has decided that.

use super::{
    Action, Ask, ConfigCommand, IntentionCommand,
    access::{Acl, AclKind},
    migrate::Step,
};
use crate::flag::{Flag, switch};

/// The flag of every command with [`Guard::Asks`].
pub(super) const YES: &[Flag] = &[switch("yes", "Do not ask for confirmation.")];

/// What keeps a command from causing an outage by surprise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Guard {
    /// The command takes away nothing but what its arguments name.
    Unneeded,
    /// The command, or the agent, refuses the harmful uses.
    Refuses,
    /// The command passes its warnings to `cli::confirm` before it changes anything.
    Asks,
}

impl Action {
    pub(crate) const fn guard(self) -> Guard {
        match self {
            Self::Completion
            | Self::Demo
            | Self::Keygen
            | Self::Man
            | Self::MayRemove
            | Self::SnapshotInspect
            | Self::Validate
            | Self::Version => Guard::Unneeded,
            // These take over no data directory, port or file that is in use.
            Self::Agent | Self::Proxy | Self::Init | Self::CreateCa | Self::CreateCertificate => {
                Guard::Refuses
            }
            Self::Prepare => Guard::Asks,
            Self::Ask(ask) => ask.guard(),
        }
    }
}

impl Ask {
    const fn guard(self) -> Guard {
        use {ConfigCommand as Config, IntentionCommand as Intention};
        match self {
            // These only read.
            Self::Acme
            | Self::AutopilotShow
            | Self::AutopilotState
            | Self::BootstrapStatus
            | Self::CaShow
            | Self::CatalogDatacenters
            | Self::CatalogNodes
            | Self::CatalogServices
            | Self::Config(Config::List | Config::Read)
            | Self::Doctor
            | Self::Info
            | Self::Intention(Intention::Check | Intention::Get | Intention::List)
            | Self::Intention(Intention::Match | Intention::Suggest)
            | Self::KvExport
            | Self::KvGet
            | Self::Members
            | Self::Migrate(Step::Status)
            | Self::Monitor
            | Self::RaftPeers
            | Self::Rtt
            | Self::SnapshotSave
            | Self::Suggest
            | Self::Watch
            | Self::Why => Guard::Unneeded,
            // These add something, or overwrite what they name.
            Self::Certificate
            | Self::Envoy
            | Self::Event
            | Self::Invite
            | Self::KvImport
            | Self::KvPut
            | Self::KvRevert
            | Self::Lock => Guard::Unneeded,
            // The leader never removes a voter that its quorum needs.
            Self::AutopilotChange | Self::RaftRemove | Self::RaftTransfer => Guard::Refuses,
            // An invalid CA or configuration leaves the old one in effect.
            Self::CaChange | Self::Reload => Guard::Refuses,
            // These have their own checks, which `-accept` and `-force` override.
            Self::Migrate(Step::Prepare | Step::Start | Step::Host)
            | Self::Migrate(Step::Finish | Step::Cleanup | Step::Abort) => Guard::Refuses,
            Self::Adopt
            | Self::Join
            | Self::Config(Config::Delete | Config::Write)
            | Self::Deregister
            | Self::ForceLeave
            | Self::Hosts
            | Self::Intention(Intention::Create | Intention::Delete)
            | Self::History
            | Self::JournalSettings
            | Self::Keyring
            | Self::KvDelete
            | Self::Leave
            | Self::Maint
            | Self::RaftRecover
            | Self::Register
            | Self::Rekey
            | Self::SnapshotRestore => Guard::Asks,
            Self::Acl(acl) => acl.guard(),
        }
    }
}

impl Acl {
    const fn guard(self) -> Guard {
        use AclKind::{Method, Policy, Role, Rule, Token};
        match self {
            Self::Bootstrap
            | Self::Clone
            | Self::Create(_)
            | Self::List(_)
            | Self::ListTemplates
            | Self::Login
            | Self::PreviewTemplate
            | Self::Read(_)
            | Self::ReadTemplate
            | Self::Suggest
            | Self::Translate => Guard::Unneeded,
            // These affect only later logins.
            Self::Delete(Rule) | Self::Update(Method | Rule) => Guard::Unneeded,
            Self::Default
            | Self::Delete(Method | Policy | Role | Token)
            | Self::Update(Policy | Role | Token)
            | Self::Logout
            | Self::SetAgentToken => Guard::Asks,
        }
    }
}
