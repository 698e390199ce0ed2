//! Tokens, policies, roles, auth methods and binding rules.
//!
//! A policy that cannot be read may deny what another one allows. So a token or role that has it
//! loses all its grants, and gets a policy that denies everything.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use serde_json::{Value, json};

use super::{
    msgpack::{field, strip, text},
    output::{NoteTopic, Output, derived_id},
    rules,
};
use crate::{
    access::{
        Access, Rules, Whole,
        records::{ALL_RULES, ANONYMOUS, Grants, MANAGEMENT, OLD_MANAGEMENT, Policy, Role, Token},
        templates::is_identity,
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
    /// By the name of their method.
    bindings: BTreeMap<String, Vec<Value>>,
    /// The IDs and lower-case names of what cannot be taken over.
    unusable: BTreeSet<String>,
    /// What policies and roles say about `mesh` and `operator`, by ID.
    mesh_rules: BTreeMap<String, [Option<Access>; 2]>,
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

fn convert_rules(title: &str, text: &str, is_legacy: bool, out: &mut Output<'_>) -> Option<String> {
    let (rules, changes) = rules::convert(text, is_legacy)?;
    changes.iter().for_each(|(topic, change)| out.note(*topic, format!("{title}: {change}")));
    Some(rules)
}

impl Acls {
    /// A token of Consul before version 1.4.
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
            description: field(record, "Description")?,
            grants: grants(record)?,
            roles: links(record, "Roles")?,
            is_local: field(record, "Local")?,
            method: field(record, "AuthMethod")?,
            kind: field(record, "Type")?,
            created: field(record, "CreateTime")?,
            expires: field(record, "ExpirationTime")?,
            ..Token::default()
        };
        if token.secret == "anonymous" {
            token.accessor = ANONYMOUS.into();
        } else if token.accessor.is_empty() {
            token.accessor = derived_id(&format!("token {}", self.tokens.len()));
        }
        // The old fields count only without the new ones.
        let rules: String = field(record, "Rules")?;
        if token.grants == Grants::default() && token.roles.is_empty() {
            if token.kind == OLD_MANAGEMENT {
                token.grants = Grants::only(MANAGEMENT);
            } else if !rules.is_empty() {
                let rules = convert_rules(&format!("token {}", token.accessor), &rules, true, out);
                self.unusable.extend(rules.is_none().then(|| token.accessor.clone()));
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
        };
        let title = format!("policy {:?}", policy.name);
        let rules = match policy.id.as_str() {
            MANAGEMENT => Some(ALL_RULES.into()),
            READ_ONLY => Some(Policy::read_only().rules),
            _ if field::<u64>(record, "Syntax")? != 0 => {
                convert_rules(&title, &policy.rules, true, out).and_then(|old| translate(&old).ok())
            }
            _ => convert_rules(&title, &policy.rules, false, out),
        };
        let operator =
            rules.as_ref().and_then(|text| Rules::parse(text).ok()?.of_whole(Whole::Operator));
        self.mesh_rules.insert(policy.id.clone(), [rules::mesh(&policy.rules), operator]);
        policy.rules = rules.unwrap_or_else(|| {
            out.note(
                NoteTopic::Acl,
                format!("{title}: denies everything now, because its rules cannot be read"),
            );
            self.unusable.extend([policy.id.clone(), policy.name.to_lowercase()]);
            let original = policy.rules.replace('\r', "").replace('\n', "\n# ");
            format!("{}\n# In Consul:\n# {original}", ALL_RULES.replace("write", "deny"))
        });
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
        // It only names the tokens of logins.
        record.as_object_mut().and_then(|fields| fields.remove("TokenNameFormat"));
        match method::imported(record.to_string().as_bytes()) {
            Ok(method) => drop(self.methods.insert(method.name.clone(), method)),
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

    fn merged_mesh_rules(&self, grants: &Grants, roles: &[String]) -> [Option<Access>; 2] {
        let all = grants.policies.iter().chain(roles).filter_map(|id| self.mesh_rules.get(id));
        // In Consul, this template also has `mesh = "read"`.
        let is_gateway = grants.templates.iter().any(|t| t.template_name == "builtin/api-gateway");
        let own = [is_gateway.then_some(Access::Read), None];
        all.fold(own, |sum, next| [sum[0].max(next[0]), sum[1].max(next[1])])
    }

    /// Why grants cannot be taken over. `others`: further IDs on which they depend.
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
        let mesh_rules = self.merged_mesh_rules(grants, others);
        if let [Some(Access::Read | Access::Deny), Some(Access::Write)] = mesh_rules {
            let why = "operator would grant what the mesh rule of another policy withholds";
            return Some(why.into());
        }
        grants.templates.iter().find_map(|template| Some(template.rules().err()?.to_string()))
    }

    pub(super) fn finish(mut self, out: &mut Output<'_>) -> io::Result<()> {
        let (deny_all, mut is_used) = (derived_id(DENY_ALL), false);
        for mut role in std::mem::take(&mut self.roles) {
            if let Some(why) = self.obstacle(&role.grants, &[]) {
                out.note(
                    NoteTopic::Acl,
                    format!("role {:?}: denies everything now: {why}", role.name),
                );
                self.unusable.extend([role.id.clone(), role.name.to_lowercase()]);
                (role.grants, is_used) = (Grants::only(&deny_all), true);
            }
            self.mesh_rules.insert(role.id.clone(), self.merged_mesh_rules(&role.grants, &[]));
            out.own("role", &role.id, &role)?;
        }
        for mut token in std::mem::take(&mut self.tokens) {
            let others = [&token.roles[..], std::slice::from_ref(&token.accessor)].concat();
            if let Some(why) = self.obstacle(&token.grants, &others) {
                out.note(
                    NoteTopic::Acl,
                    format!("token {}: denies everything now: {why}", token.accessor),
                );
                (token.grants, token.roles, is_used) = (Grants::only(&deny_all), Vec::new(), true);
            }
            out.own("token", &token.accessor, &token)?;
        }
        if is_used {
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

    /// Writes all rules of a method or none, because one of them may bind a policy that denies.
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
