//! Binding rules, which decide the permissions of a token that a login creates.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{
    names::NamedKind,
    request::{
        Manage, Managed, PlanContext, Planned, Then, answer, content, decoding, indexed,
        is_sent_back, save,
    },
};
use crate::{
    access::{
        is_uuid,
        records::Policy,
        templates::{TemplateError, TemplatedPolicy, Variables, is_identity},
    },
    login::{BindNameError, Identity, Method},
    state::{Entry, own::key},
    text::{
        filter::{Filter, FilterError, Test},
        pattern::Budget,
        reader::{self, from_object, parse},
    },
};

/// What a binding rule grants. `Service` and `Node` stand for service and node identities.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum BindType {
    Service,
    Node,
    Role,
    Policy,
    TemplatedPolicy,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Binding {
    pub(super) id: String,
    pub(super) description: String,
    pub(super) method: String,
    /// A filter expression that selects the logins to which the rule applies. Empty: all logins
    /// with the auth method.
    selector: String,
    kind: String,
    /// `BindName`: the service, node, role or policy to grant. It can refer to the claims of the
    /// login, as in `${value.name}`.
    name: String,
    /// `BindVars`: the variables of a templated policy. Their values may refer to the claims of the
    /// login.
    #[serde(skip_serializing_if = "Option::is_none")]
    variables: Option<Variables>,
}

impl BindType {
    fn parse(text: &str) -> Option<Self> {
        serde_json::from_value(text.into()).ok()
    }

    fn accepts(self, name: &str) -> bool {
        match self {
            Self::Service | Self::Node => is_identity(name),
            Self::Role => NamedKind::Role.objection(name).is_none(),
            Self::Policy => {
                NamedKind::Policy.objection(name).is_none() || name == Policy::read_only().name
            }
            // `Binding::template` validates the name of a template, together with its variables.
            Self::TemplatedPolicy => true,
        }
    }
}

/// Why a binding rule is invalid, or cannot be applied to a login.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BindingError {
    #[error(transparent)]
    Body(#[from] reader::BodyError),
    #[error("no {0} is set")]
    Missing(&'static str),
    #[error("cannot find auth method {0:?}")]
    NoMethod(String),
    #[error("unknown BindType {0:?}; use service, node, role, policy or templated-policy")]
    NoSuchType(String),
    #[error("invalid BindName: {0}")]
    NameVariable(BindNameError),
    #[error("invalid BindName")]
    NameForm,
    #[error("BindVars needs the BindType templated-policy")]
    Variables,
    #[error("Selector is invalid: {0}")]
    Selector(#[from] FilterError),
    #[error(
        "Selector is invalid: the auth method maps no claim to {0}, so its negation is true for \
         everybody; correct the name, or add it to ClaimMappings or ListClaimMappings"
    )]
    Unmapped(String),
    #[error("an unknown BindType")]
    UnknownType,
    #[error(transparent)]
    BindName(#[from] BindNameError),
    #[error(transparent)]
    Template(#[from] TemplateError),
    #[error("computed {kind:?} bind name for bind target is invalid: {name:?}")]
    InvalidName { kind: String, name: String },
}

impl Binding {
    /// The templated policy `name`, with the rule's variables filled in from the claims of a login.
    pub(super) fn template(
        &self,
        name: String,
        method: &Method,
        identity: &Identity,
    ) -> Result<TemplatedPolicy, BindingError> {
        let variable = self.variables.as_ref().map(|v| method.fill(&v.name, identity));
        let policy =
            TemplatedPolicy::new(name, variable.transpose()?.map(|name| Variables { name }));
        policy.rules()?;
        Ok(policy)
    }

    /// The type and name of what this rule grants to a login. `None` if the selector does not
    /// match, or if the rule depends on an unverified claim.
    pub(super) fn bind(
        &self,
        method: &Method,
        identity: &Identity,
    ) -> Result<Option<(BindType, String)>, BindingError> {
        if !self.selector.is_empty() {
            let (filter, _) =
                Filter::parse_within(&self.selector, method.fields(), Budget::STORED)?;
            if verdict(&filter, identity) != Some(true) {
                return Ok(None);
            }
        }
        let variable = self.variables.as_ref().map_or("", |variables| variables.name.as_str());
        if identity.is_unverified_in(&self.name) || identity.is_unverified_in(variable) {
            return Ok(None);
        }
        let bind_type = BindType::parse(&self.kind).ok_or(BindingError::UnknownType)?;
        let name = method.fill(&self.name, identity)?;
        // Refuse a slash that comes from a claim. Whoever controls the claim could otherwise bind
        // the policy `builtin/global-read-only`.
        let has_claimed_slash = name.contains('/') && !self.name.contains('/');
        if has_claimed_slash || !bind_type.accepts(&name) {
            return Err(BindingError::InvalidName { kind: self.kind.clone(), name });
        }
        Ok(Some((bind_type, name)))
    }
}

/// Whether a selector matches a login. `None` if that depends on an unverified claim.
///
/// Treating such a claim as absent would not be enough, because an absent claim passes `!=`. A
/// person could then escape a rule's exclusion by entering an address without confirming it.
fn verdict(filter: &Filter, identity: &Identity) -> Option<bool> {
    // One part with the `decisive` verdict decides the whole, whatever the other parts are.
    let combine = |parts: &[Filter], decisive: bool| {
        let verdicts: Vec<_> = parts.iter().map(|part| verdict(part, identity)).collect();
        if verdicts.contains(&Some(decisive)) {
            return Some(decisive);
        }
        verdicts.iter().all(Option::is_some).then_some(!decisive)
    };
    match filter {
        Filter::Or(parts) => combine(parts, true),
        Filter::And(parts) => combine(parts, false),
        Filter::Not(inner) => verdict(inner, identity).map(|matches| !matches),
        Filter::Match { path, test, .. } => {
            let is_read = |variable: &str| match (path.as_slice(), test) {
                ([group], Test::Contains(name)) | ([group, name], _) => {
                    variable.split_once('.') == Some((group.as_str(), name.as_str()))
                }
                _ => variable.split('.').next() == path.first().map(String::as_str),
            };
            if identity.unverified().any(is_read) {
                return None;
            }
            Some(filter.matches(&identity.0))
        }
    }
}

pub(super) fn json(entry: &Entry) -> Value {
    let b: Binding = content(entry);
    let mut json = json!({
        "ID": b.id, "Description": b.description, "AuthMethod": b.method, "Selector": b.selector,
        "BindType": b.kind, "BindName": b.name,
    });
    if let Some(variables) = b.variables {
        json["BindVars"] = json!(variables);
    }
    indexed(json, entry)
}

pub(super) fn of(cx: &PlanContext<'_>, method: &str) -> Vec<Binding> {
    let all = cx.entries("binding").map(content::<Binding>);
    all.filter(|rule| rule.method == method).collect()
}

pub(super) fn list(cx: &PlanContext<'_>, request: &Manage) -> Planned {
    let wanted = request.parameter("authmethod");
    let is_wanted =
        |entry: &&Entry| wanted.is_none_or(|name| content::<Binding>(entry).method == name);
    answer(&cx.entries("binding").filter(is_wanted).map(json).collect())
}

pub(super) fn read(cx: &PlanContext<'_>, id: &str) -> Planned {
    answer(&json(cx.entry("binding", id).ok_or_else(Managed::missing)?))
}

from_object!(Binding {
    "id" => id,
    "description" => description,
    "authmethod" => method,
    "selector" => selector,
    "bindtype" => kind,
    "bindname" => name,
    "bindvars" => variables,
} is_sent_back);

fn check(cx: &PlanContext<'_>, b: &Binding) -> Result<(), BindingError> {
    if b.method.is_empty() {
        return Err(BindingError::Missing("AuthMethod"));
    }
    let missing = || BindingError::NoMethod(b.method.clone());
    let method: Method = cx.record("method", &b.method).ok_or_else(missing)?;
    check_for(&method, b)?;
    check_negations(&method, &b.selector)
}

/// Refuses a selector with a negated comparison on an unknown claim: a misspelled name would match
/// every login. Consul accepts such selectors, so imported rules are exempt.
fn check_negations(method: &Method, selector: &str) -> Result<(), BindingError> {
    if selector.is_empty() {
        return Ok(());
    }
    let filter = Filter::parse(selector, method.fields())?;
    let name = negated_unknown(&filter, &method.anybody().0, false);
    name.map_or(Ok(()), |name| Err(BindingError::Unmapped(name)))
}

/// Finds the first claim that a selector uses in a negated comparison and that is not among the
/// `known` claims. `is_inverted` says whether `filter` is inside a `not`.
fn negated_unknown(filter: &Filter, known: &Value, is_inverted: bool) -> Option<String> {
    match filter {
        Filter::Or(all) | Filter::And(all) => {
            all.iter().find_map(|one| negated_unknown(one, known, is_inverted))
        }
        Filter::Not(inner) => negated_unknown(inner, known, !is_inverted),
        Filter::Match { path, test, negated, .. } => {
            let (group, name) = match (path.as_slice(), test) {
                (_, Test::Empty) => return None,
                ([group], Test::Contains(name)) | ([group, name], _) => (group, name),
                _ => return None,
            };
            let is_unknown = known[group.as_str()].get(name.as_str()).is_none();
            let is_negated = *negated != is_inverted;
            if is_unknown && is_negated { Some(format!("{group}.{name}")) } else { None }
        }
    }
}

/// Parses and validates a binding rule that is imported from Consul.
pub(crate) fn imported(method: &Method, body: &[u8]) -> Result<Binding, BindingError> {
    let rule = parse(body)?;
    check_for(method, &rule).map(|()| rule)
}

fn check_for(method: &Method, b: &Binding) -> Result<(), BindingError> {
    if !b.selector.is_empty() {
        Filter::parse(&b.selector, method.fields())?;
    }
    if b.kind.is_empty() {
        return Err(BindingError::Missing("BindType"));
    }
    let bind_type =
        BindType::parse(&b.kind).ok_or_else(|| BindingError::NoSuchType(b.kind.clone()))?;
    if b.name.is_empty() {
        return Err(BindingError::Missing("BindName"));
    }
    let name = method.fill(&b.name, &method.anybody()).map_err(BindingError::NameVariable)?;
    if bind_type == BindType::TemplatedPolicy {
        return b.template(name, method, &method.anybody()).map(drop);
    }
    if b.variables.as_ref().is_some_and(|variables| !variables.name.is_empty()) {
        return Err(BindingError::Variables);
    }
    if bind_type.accepts(&name) { Ok(()) } else { Err(BindingError::NameForm) }
}

/// Creates a binding rule, or updates the one whose ID is in the request's path.
pub(super) fn write(cx: &PlanContext<'_>, request: &Manage) -> Planned {
    let mut b: Binding = parse(&request.body).map_err(decoding("BindingRule"))?;
    let creates = request.item.is_empty();
    if !b.id.is_empty() && b.id != request.item {
        return Err(Managed::wrong("BindingRule ID in URL and payload do not match"));
    }
    b.id = if creates { request.id(0) } else { request.item.clone() };
    if !is_uuid(&b.id) {
        return Err(Managed::failed("Binding Rule ID invalid UUID"));
    }
    let known = cx.entry("binding", &b.id);
    if !creates {
        let missing = || Managed::failed(format!("cannot find binding rule {}", b.id));
        let old: Binding = content(known.ok_or_else(missing)?);
        if b.method.is_empty() {
            b.method.clone_from(&old.method);
        }
        if b.method != old.method {
            return Err(Managed::failed("the AuthMethod field of an Binding Rule is immutable"));
        }
    }
    check(cx, &b).map_err(|e| Managed::failed(format!("Invalid Binding Rule: {e}")))?;
    save(key("binding", &b.id), &b, known, Then::Show)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_negation_needs_a_mapped_claim() {
        let config = json!({
            "JWTValidationPubKeys": ["key"],
            "ClaimMappings": {"sub": "name"}, "ListClaimMappings": {"groups": "groups"},
        });
        let method = Method { kind: "jwt".into(), config, ..Method::default() };
        for (selector, is_accepted) in [
            ("", true),
            ("value.name != db and guests not in list.groups", true),
            ("name not in value", true),
            ("value.nmae == db", true),
            ("not value.nmae != db", true),
            ("value.nmae != db", false),
            ("value.sub not matches db", false),
            ("value.name == web or not (value.nmae == db)", false),
            ("guests not in list.group", false),
            ("nmae not in value", false),
        ] {
            match check_negations(&method, selector) {
                Ok(()) => assert!(is_accepted, "{selector}"),
                Err(BindingError::Unmapped(_)) => assert!(!is_accepted, "{selector}"),
                Err(e) => panic!("{selector}: {e}"),
            }
        }
    }
}
