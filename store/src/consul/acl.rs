//! Imports Consul's tokens, policies, roles, auth methods and binding rules.
//!
//! A policy that cannot be parsed might deny what another policy allows. So a token or role with
//! such a policy loses all its grants, and gets a policy that denies everything.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use serde_json::{Value, json};

use super::{
    msgpack::{EXPIRATION_ZONE, field, strip, text},
    output::{NoteTopic, Output, derived_id},
    rules::{self, Dialect},
};
use crate::{
    access::{
        records::{ALL_RULES, ANONYMOUS, Grants, MANAGEMENT, OLD_MANAGEMENT, Policy, Role, Token},
        templates::{Template, is_identity},
        translate,
    },
    login::Method,
    manage::{binding, method},
    state::{
        import::Record,
        own::{FIRST, READ_ONLY},
    },
};

const DENY_ALL: &str = "consul-import-deny-all";

#[derive(Default)]
pub(super) struct Acls {
    pub(super) is_bootstrapped: bool,
    tokens: Vec<Token>,
    roles: Vec<Role>,
    methods: BTreeMap<String, Method>,
    refused_methods: BTreeSet<String>,
    /// The binding rules, by the name of their auth method.
    bindings: BTreeMap<String, Vec<Value>>,
    /// The IDs and lower-case names of the policies, roles and legacy tokens whose rules cannot be
    /// imported.
    unusable: BTreeSet<String>,
    /// Whether the Consul that wrote the snapshot is too old to know the ACL rule `mesh`.
    ignores_mesh: bool,
}

fn links(record: &Value, name: &str) -> io::Result<Vec<String>> {
    field::<Vec<Value>>(record, name)?.iter().map(|link| field(link, "ID")).collect()
}

fn grants(record: &Value) -> io::Result<Grants> {
    Ok(Grants {
        policies: links(record, "Policies")?,
        services: field(record, "ServiceIdentities")?,
        nodes: field(record, "NodeIdentities")?,
        templates: field(record, "TemplatedPolicies")?,
    })
}

fn convert_rules(
    title: &str,
    text: &str,
    dialect: Dialect,
    out: &mut Output<'_>,
) -> Option<String> {
    let (rules, changes) = rules::rewrite(text, dialect)?;
    changes.iter().for_each(|(topic, change)| out.note(*topic, format!("{title}: {change}")));
    Some(rules)
}

/// Merges the grants of a token and its roles as Consul does. Returns `None` unless the result is
/// valid in fewer datacenters than the unmerged grants would be in quorate.
///
/// quorate uses the union of all grants. Consul keeps only the first of two equal templated
/// policies, and joins the datacenter lists of two identities for one service. An empty list, which
/// means all datacenters, then adds nothing.
fn narrowed<'a>(all: impl Iterator<Item = &'a Grants>) -> Option<Grants> {
    let mut merged = Grants::default();
    let mut is_narrower = false;
    for grants in all {
        merged.policies.extend_from_slice(&grants.policies);
        merged.nodes.extend_from_slice(&grants.nodes);
        for new in &grants.services {
            let mut known = merged.services.iter_mut();
            if let Some(first) = known.find(|first| first.service_name == new.service_name) {
                is_narrower |= first.datacenters.is_empty() != new.datacenters.is_empty();
                first.datacenters.extend_from_slice(&new.datacenters);
            } else {
                merged.services.push(new.clone());
            }
        }
        for new in &grants.templates {
            let has_variable = Template::find(&new.template_name).is_ok_and(Template::has_variable);
            let mut known =
                merged.templates.iter().filter(|t| t.template_name == new.template_name);
            if let Some(first) = known.find(|t| !has_variable || t.variable() == new.variable()) {
                is_narrower |=
                    !first.datacenters.is_empty() && first.datacenters != new.datacenters;
            } else {
                merged.templates.push(new.clone());
            }
        }
    }
    merged.policies.sort();
    merged.policies.dedup();
    is_narrower.then_some(merged)
}

impl Acls {
    /// Imports a legacy token, from Consul before version 1.4.
    pub(super) fn legacy_token(&mut self, record: &Value, out: &mut Output<'_>) -> io::Result<()> {
        let token = json!({
            "SecretID": record["ID"], "Description": text(record, "Name"),
            "Type": record["Type"], "Rules": field::<String>(record, "Rules")?,
        });
        self.token(&token, out)
    }

    pub(super) fn token(&mut self, record: &Value, out: &mut Output<'_>) -> io::Result<()> {
        let mut token = Token {
            accessor: field(record, "AccessorID")?,
            secret: field(record, "SecretID")?,
            name: field(record, "Name")?,
            description: field(record, "Description")?,
            grants: grants(record)?,
            roles: links(record, "Roles")?,
            is_local: field(record, "Local")?,
            method: field(record, "AuthMethod")?,
            kind: field(record, "Type")?,
            created: field(record, "CreateTime")?,
            expires: field(record, "ExpirationTime")?,
            expires_zone: field(record, EXPIRATION_ZONE)?,
            ..Token::default()
        };
        if token.secret == "anonymous" {
            token.accessor = ANONYMOUS.into();
        } else if token.accessor.is_empty() {
            token.accessor = derived_id(&format!("token {}", self.tokens.len()));
        }
        // The legacy fields `Type` and `Rules` apply only to a token without policies, identities
        // or roles.
        let rules: String = field(record, "Rules")?;
        if token.grants == Grants::default() && token.roles.is_empty() {
            if token.kind == OLD_MANAGEMENT {
                token.grants = Grants::only(MANAGEMENT);
            } else if !rules.is_empty() {
                let dialect = Dialect { is_legacy: true, ..Dialect::default() };
                let title = format!("token {}", token.accessor);
                let rules = convert_rules(&title, &rules, dialect, out);
                if rules.is_none() {
                    self.unusable.insert(token.accessor.clone());
                }
                token.rules = rules.unwrap_or_default();
            }
        }
        self.is_bootstrapped |= token.accessor != ANONYMOUS;
        self.tokens.push(token);
        Ok(())
    }

    pub(super) fn policy(&mut self, record: &Value, out: &mut Output<'_>) -> io::Result<()> {
        let mut policy = Policy {
            id: field(record, "ID")?,
            name: field(record, "Name")?,
            description: field(record, "Description")?,
            rules: field(record, "Rules")?,
            datacenters: field(record, "Datacenters")?,
            written: None,
        };
        // `global-management` lists every rule that this Consul knows, so it shows whether `mesh`
        // rules had an effect. It has the lowest ID, and so comes before all other policies.
        if policy.id == MANAGEMENT {
            self.ignores_mesh = !policy.rules.is_empty() && !policy.rules.contains("mesh");
        }
        let dialect = Dialect {
            is_legacy: field::<u64>(record, "Syntax")? != 0,
            // Only Consul Enterprise writes a `Namespace` field, even for the default namespace.
            is_enterprise: [record, &record["EnterpriseMeta"]]
                .iter()
                .any(|fields| fields.get("Namespace").is_some()),
            ignores_mesh: self.ignores_mesh,
        };
        let title = format!("policy {:?}", policy.name);
        let rules = match policy.id.as_str() {
            MANAGEMENT => Some(ALL_RULES.into()),
            READ_ONLY => Some(Policy::read_only().rules),
            _ if dialect.is_legacy => convert_rules(&title, &policy.rules, dialect, out)
                .and_then(|old| translate(&old).ok()),
            _ => convert_rules(&title, &policy.rules, dialect, out),
        };
        let is_read = rules.is_some_and(|text| policy.set_text(&text).is_ok());
        if !is_read {
            out.note(
                NoteTopic::Acl,
                format!("{title}: denies everything now, because its rules cannot be read"),
            );
            self.unusable.extend([policy.id.clone(), policy.name.to_lowercase()]);
            let original = policy.rules.replace('\r', "").replace('\n', "\n# ");
            let denial = ALL_RULES.replace("write", "deny");
            policy.rules = format!("{denial}\n# In Consul:\n# {original}");
        }
        out.own("policy", &policy.id, &policy)
    }

    pub(super) fn role(&mut self, record: &Value) -> io::Result<()> {
        self.roles.push(Role {
            id: field(record, "ID")?,
            name: field(record, "Name")?,
            description: field(record, "Description")?,
            grants: grants(record)?,
        });
        Ok(())
    }

    pub(super) fn auth_method(&mut self, mut record: Value, out: &mut Output<'_>) {
        strip(&mut record);
        match method::imported(record.to_string().as_bytes()) {
            Ok(method) => {
                if method.name_format != text(&record, "TokenNameFormat") {
                    let note = format!("auth method {:?}: TokenNameFormat left out", method.name);
                    out.note(NoteTopic::Harmless, note);
                }
                self.methods.insert(method.name.clone(), method);
            }
            Err(why) => {
                let name = text(&record, "Name");
                out.note(NoteTopic::Login, format!("auth method {name:?}: left out: {why}"));
                self.refused_methods.insert(name.into());
            }
        }
    }

    pub(super) fn binding_rule(&mut self, mut record: Value) {
        strip(&mut record);
        self.bindings.entry(text(&record, "AuthMethod").into()).or_default().push(record);
    }

    /// Why the grants of a token or role cannot be imported, or `None` if they can. For a token,
    /// `others` has the IDs of its roles and its accessor ID, whose rules must be importable too.
    fn obstacle(&self, grants: &Grants, others: &[String]) -> Option<String> {
        let services = grants.services.iter().map(|s| &s.service_name);
        let mut names = services.chain(grants.nodes.iter().map(|n| &n.node_name));
        if let Some(name) = names.find(|name| !is_identity(name)) {
            return Some(format!("the identity {name:?} is invalid"));
        }
        let mut ids = grants.policies.iter().chain(others);
        if let Some(id) = ids.find(|id| self.unusable.contains(*id)) {
            return Some(format!("the rules of {id} cannot be taken over"));
        }
        grants.templates.iter().find_map(|template| Some(template.rules().err()?.to_string()))
    }

    pub(super) fn finish(mut self, out: &mut Output<'_>) -> io::Result<()> {
        let deny_all = derived_id(DENY_ALL);
        let mut needs_deny_all = false;
        let mut role_grants = BTreeMap::new();
        for mut role in std::mem::take(&mut self.roles) {
            if let Some(why) = self.obstacle(&role.grants, &[]) {
                out.note(
                    NoteTopic::Acl,
                    format!("role {:?}: denies everything now: {why}", role.name),
                );
                self.unusable.extend([role.id.clone(), role.name.to_lowercase()]);
                role.grants = Grants::only(&deny_all);
                needs_deny_all = true;
            }
            out.own("role", &role.id, &role)?;
            role_grants.insert(role.id, role.grants);
        }
        for mut token in std::mem::take(&mut self.tokens) {
            let others = [&token.roles[..], std::slice::from_ref(&token.accessor)].concat();
            if let Some(why) = self.obstacle(&token.grants, &others) {
                out.note(
                    NoteTopic::Acl,
                    format!("token {}: denies everything now: {why}", token.accessor),
                );
                token.grants = Grants::only(&deny_all);
                token.roles = Vec::new();
                needs_deny_all = true;
            }
            let of_roles = token.roles.iter().filter_map(|id| role_grants.get(id));
            if let Some(grants) = narrowed(std::iter::once(&token.grants).chain(of_roles)) {
                let change = "has the grants of its roles in place of the roles, because Consul \
                              limits a repeated identity or templated policy to some datacenters";
                out.note(NoteTopic::Acl, format!("token {}: {change}", token.accessor));
                token.grants = grants;
                token.roles.clear();
            }
            out.own("token", &token.accessor, &token)?;
        }
        if needs_deny_all {
            let rules = ALL_RULES.replace("write", "deny");
            let policy = Policy { id: deny_all, name: DENY_ALL.into(), rules, ..Policy::default() };
            out.own("policy", &policy.id, &policy)?;
        }
        if self.is_bootstrapped {
            out.write(&Record::Own(FIRST.into(), "\"consul\"".into()))?;
        }
        self.methods.iter().try_for_each(|(name, method)| out.own("method", name, method))?;
        self.bindings.iter().try_for_each(|(method, all)| self.write_bindings(method, all, out))
    }

    /// Imports all binding rules of an auth method, or none. Leaving out only one could grant more,
    /// because it may bind a policy that denies.
    fn write_bindings(&self, method: &str, all: &[Value], out: &mut Output<'_>) -> io::Result<()> {
        let missing = match self.refused_methods.contains(method) {
            true => "the method is left out",
            false => "the method is missing; older versions of Consul save only one",
        };
        let convert = |record: &Value| {
            let method = self.methods.get(method).ok_or(missing)?;
            let name = text(record, "BindName").to_lowercase();
            let next = |start: &str| self.unusable.range(start.to_owned()..).next();
            let is_unusable = match name.split_once("${") {
                Some((start, _)) => next(start).is_some_and(|next| next.starts_with(start)),
                None => self.unusable.contains(&name),
            };
            if is_unusable && matches!(text(record, "BindType"), "role" | "policy") {
                return Err(format!("{name:?} can name rules that cannot be taken over"));
            }
            binding::imported(method, record.to_string().as_bytes()).map_err(|e| e.to_string())
        };
        match all.iter().map(convert).collect::<Result<Vec<_>, String>>() {
            Ok(rules) => {
                for (record, rule) in all.iter().zip(rules) {
                    out.own("binding", text(record, "ID"), &rule)?;
                }
            }
            Err(why) => {
                let note = format!("binding rules of the auth method {method:?}: left out: {why}");
                out.note(NoteTopic::Login, note);
            }
        }
        Ok(())
    }
}
