//! What tokens could do after a change of the ACLs that has not been made yet.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{AclState, Stored, StoredPolicy, Who};
use crate::access::{
    records::{Grants, NodeIdentity, Policy, Role, ServiceIdentity, Token},
    rules::Rules,
    templates::TemplatedPolicy,
};

/// The kinds of records on which the permissions of existing tokens depend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EditedKind {
    /// A token, by its accessor ID.
    Token,
    /// A policy, by its ID.
    Policy,
    /// A role, by its ID.
    Role,
    /// An auth method, by its name. Deleting it deletes the tokens of its logins.
    AuthMethod,
}

/// A planned update or deletion of a record.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct AclEdit {
    /// The kind of the record.
    pub kind: EditedKind,
    /// Which record changes.
    #[serde(rename = "ID")]
    pub id: String,
    /// The body of the update, as the HTTP API takes it. `None` for a deletion.
    pub record: Option<Value>,
}

/// A planned write of a record that can take somebody's access away.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum RecordEdit {
    /// A policy or role is updated or deleted.
    Acl(AclEdit),
    /// An intention is written or deleted.
    Intention {
        /// The service that connects.
        source: String,
        /// The service that it connects to.
        destination: String,
        /// `None` for a deletion.
        allows: Option<bool>,
    },
}

/// The fields of an update that grant permissions.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Update {
    rules: Option<String>,
    datacenters: Option<Vec<String>>,
    policies: Option<Vec<Link>>,
    roles: Option<Vec<Link>>,
    service_identities: Option<Vec<ServiceIdentity>>,
    node_identities: Option<Vec<NodeIdentity>>,
    templated_policies: Option<Vec<TemplatedPolicy>>,
}

#[derive(Deserialize)]
struct Link {
    #[serde(rename = "ID")]
    id: Option<String>,
    #[serde(rename = "Name", default)]
    name: String,
}

/// The IDs of linked records. `None` if a name is unknown.
fn resolve(
    links: Option<Vec<Link>>,
    id_of: impl Fn(&str) -> Option<String>,
) -> Option<Vec<String>> {
    links.into_iter().flatten().map(|link| link.id.or_else(|| id_of(&link.name))).collect()
}

impl AclState {
    fn depends_on(&self, token: &Token, edit: &AclEdit) -> bool {
        let mut roles = token.roles.iter().filter_map(|id| self.roles.get(id));
        let has_policy = |grants: &Grants| grants.policies.contains(&edit.id);
        match edit.kind {
            EditedKind::Token => token.accessor == edit.id,
            EditedKind::Policy => has_policy(&token.grants) || roles.any(|r| has_policy(&r.grants)),
            EditedKind::Role => roles.any(|role| role.id == edit.id),
            EditedKind::AuthMethod => !edit.id.is_empty() && token.method == edit.id,
        }
    }

    /// The accessor IDs of the tokens that depend on the edited record.
    #[doc(hidden)]
    pub fn dependents<'a>(&'a self, edit: &'a AclEdit) -> impl Iterator<Item = &'a str> {
        let all = self.tokens.iter().filter(move |(_, token)| self.depends_on(&token.peek(), edit));
        all.map(|(accessor, _)| accessor.as_str())
    }

    /// The permissions that a token would have after `edit`. `None` if the edit does not concern
    /// the token, or is invalid.
    #[doc(hidden)]
    pub fn owner_after(&self, accessor: &str, edit: &AclEdit, now: u64) -> Option<Who> {
        let token = self.tokens.get(accessor).filter(|token| self.depends_on(token, edit))?;
        let mut after = Self {
            switch: self.switch,
            tokens: [(accessor.to_owned(), token.clone())].into(),
            roles: self.roles.clone(),
            ..Self::new(&self.datacenter)
        };
        match (&edit.record, edit.kind) {
            (Some(record), _) => {
                self.update(&mut after, edit, Update::deserialize(record).ok()?)?
            }
            (None, EditedKind::Token | EditedKind::AuthMethod) => return Some(Who::default()),
            (None, EditedKind::Role) => drop(after.roles.remove(&edit.id)),
            (None, EditedKind::Policy) => {
                drop(after.policies.insert(edit.id.clone(), Stored::plain(StoredPolicy::default())))
            }
        }
        // Copy only the policies of this token, because all of them together can be large.
        let token = after.tokens.get(accessor)?;
        let roles = token.roles.iter().filter_map(|id| after.roles.get(id));
        for id in roles.flat_map(|role| &role.grants.policies).chain(&token.grants.policies) {
            if let Some(policy) = self.policies.get(id) {
                after.policies.entry(id.clone()).or_insert_with(|| policy.clone());
            }
        }
        after.owner(accessor, now)
    }

    /// Writes the updated record into `after`. `None` if the update is invalid or changes no token.
    fn update(&self, after: &mut Self, edit: &AclEdit, update: Update) -> Option<()> {
        let read_only = Policy::read_only();
        let policy_id = |name: &str| {
            let stored = self.policies.values().find(|policy| policy.peek().record.name == name);
            let mut candidates =
                stored.map(|policy| &policy.record).into_iter().chain([&read_only]);
            Some(candidates.find(|policy| policy.name == name)?.id.clone())
        };
        let role_id = |name: &str| Some(self.roles().find(|role| role.name == name)?.id.clone());
        let grants = Grants {
            policies: resolve(update.policies, policy_id)?,
            services: update.service_identities.unwrap_or_default(),
            nodes: update.node_identities.unwrap_or_default(),
            templates: update.templated_policies.unwrap_or_default(),
        };
        match edit.kind {
            EditedKind::Token => {
                let token = after.tokens.get_mut(&edit.id)?;
                let roles = resolve(update.roles, role_id)?;
                *token = Stored::plain(Token { grants, roles, ..token.peek().into_owned() });
            }
            EditedKind::Role => {
                after.roles.insert(edit.id.clone(), Role { grants, ..Role::default() });
            }
            EditedKind::Policy => {
                let rules = Rules::parse_written(&update.rules.unwrap_or_default()).ok()?;
                let datacenters = update.datacenters.unwrap_or_default();
                let policy = Policy { datacenters, ..Policy::default() };
                let policy = StoredPolicy::with_rules(policy, rules);
                after.policies.insert(edit.id.clone(), Stored::plain(policy));
            }
            EditedKind::AuthMethod => return None,
        }
        Some(())
    }
}
