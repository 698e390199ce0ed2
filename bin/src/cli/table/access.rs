//! The commands for tokens, policies and roles.

use super::{Ask, Operands::Any, Spec, ask, client::FORMAT};
use crate::flag::{Flag, many, one, switch};

/// The kind of ACL object that a command works with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AclKind {
    /// Rules with a name.
    Policy,
    /// Several policies with a name.
    Role,
    /// The secret that clients send with their requests.
    Token,
    /// An auth method, which says whose bearer tokens are accepted for a login.
    Method,
    /// A binding rule, which says what permissions a login gets.
    Rule,
}

/// The operation of an ACL command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Acl {
    Bootstrap,
    Create(AclKind),
    Delete(AclKind),
    List(AclKind),
    Read(AclKind),
    Update(AclKind),
    Clone,
    SetAgentToken,
    ListTemplates,
    ReadTemplate,
    /// Set the default policy of an adopted cluster.
    Default,
    /// Show the ACL rules that a templated policy expands to for a given variable.
    PreviewTemplate,
    /// Suggest policies that allow the requests that programs were seen to make.
    Suggest,
    /// Translate legacy rules, from before Consul 1.4.
    Translate,
    /// Exchange a bearer token of another system, such as a JWT, for an ACL token.
    Login,
    /// Delete a token that a login has created, or all such tokens of a person.
    Logout,
}

pub(super) const META: &[Flag] = &[switch("meta", "Also show the hash and the Raft indexes.")];
const ID: &[Flag] =
    &[one("id", "id", "ID of the policy, role or binding rule, or a unique prefix of the ID.")];
const ACCESSOR: &[Flag] = &[
    one("accessor-id", "id", "Accessor ID of the token, or a unique prefix of it."),
    one("id", "id", "Alias of -accessor-id."),
];
const NAME: &[Flag] = &[one("name", "name", "Name of the policy or role.")];
const DESCRIPTION: &[Flag] = &[one("description", "text", "A description, in free text.")];
const NO_MERGE: &[Flag] =
    &[switch("no-merge", "Replace the whole object. Fields without a flag are reset.")];

const RULES: &[Flag] = &[
    one("rules", "rules|@file|-", "The ACL rules, in HCL or JSON."),
    many(
        "valid-datacenter",
        "name",
        "Datacenter in which the policy is valid. May be repeated. Default: all.",
    ),
];

const GRANTS: &[Flag] = &[
    many("policy-id", "id", "ID of a policy. May be repeated."),
    many("policy-name", "name", "Name of a policy. May be repeated."),
    many(
        "service-identity",
        "service",
        "Service identity: the permissions that this service needs. SERVICE:DC1,DC2 limits it to \
         these datacenters. May be repeated.",
    ),
    many(
        "node-identity",
        "node:dc",
        "Node identity: the permissions that this node's agent needs. May be repeated.",
    ),
    many("templated-policy", "name", "Templated policy, such as builtin/dns. May be repeated."),
    many(
        "templated-policy-file",
        "file",
        "File with templated policies, in HCL or JSON. May be repeated.",
    ),
    VARIABLE,
];

const VARIABLE: Flag =
    one("var", "name:value", "The variable of the templated policies, such as name:web.");
const TEMPLATE_NAME: &[Flag] = &[one("name", "name", "Name of the templated policy.")];
const TEMPLATE_META: &[Flag] = &[switch("meta", "Also show the schema and the template's text.")];
const PREVIEW: &[Flag] =
    &[VARIABLE, one("file", "file", "File with one templated policy, in HCL or JSON.")];

const CHANGE_TEMPLATES: &[Flag] = &[
    many("append-templated-policy", "name", "Add a templated policy. May be repeated."),
    many(
        "append-templated-policy-file",
        "file",
        "Add the templated policies in a file. May be repeated.",
    ),
    many("replace-templated-policy", "name", "Replace all templated policies. May be repeated."),
    many(
        "replace-templated-policy-file",
        "file",
        "Replace all templated policies with those in a file. May be repeated.",
    ),
];

const TOKEN_NAME: &[Flag] = &[one("name", "name", "Name of the token. It need not be unique.")];

const ROLES: &[Flag] = &[
    many("role-id", "id", "ID of a role. May be repeated."),
    many("role-name", "name", "Name of a role. May be repeated."),
];

const NEW_TOKEN: &[Flag] = &[
    one("accessor", "uuid", "Accessor ID of the token. Default: a random UUID."),
    one("secret", "uuid", "Secret ID of the token. Default: a random UUID."),
    one("expires-ttl", "time", "TTL of the token, at least 1m. Default: no expiry."),
    switch("local", "Create a local token, valid only in this datacenter."),
];

const MERGE: &[Flag] = &[
    many("append-policy-id", "id", "Add a policy to the token, by ID. May be repeated."),
    many("append-policy-name", "name", "Add a policy to the token, by name. May be repeated."),
    many("append-role-id", "id", "Add a role to the token, by ID. May be repeated."),
    many("append-role-name", "name", "Add a role to the token, by name. May be repeated."),
    many(
        "append-service-identity",
        "service",
        "Add a service identity to the token. May be repeated.",
    ),
    many("append-node-identity", "node:dc", "Add a node identity to the token. May be repeated."),
    switch("merge-policies", "Merge the given policies with those of the token."),
    switch("merge-roles", "Merge the given roles with those of the token."),
    switch("merge-service-identities", "Merge the given service identities with the token's."),
    switch("merge-node-identities", "Merge the given node identities with the token's."),
    switch("upgrade-legacy", "Replace the rules of a legacy token (before Consul 1.4)."),
];

const METHOD: &[Flag] = &[
    one("name", "name", "Name of the auth method."),
    one("display-name", "text", "Display name of the auth method."),
    one(
        "max-token-ttl",
        "time",
        "TTL of the tokens that logins create, at least 1m. Default: no expiry.",
    ),
    one(
        "token-locality",
        "local|global",
        "Whether the tokens that logins create are local, or valid in all datacenters. \
         Default local.",
    ),
    one(
        "token-name-format",
        "text",
        "Name of the tokens that logins create. ${value.NAME} interpolates a claim.",
    ),
    one("config", "json|@file|-", "Configuration of the auth method, in JSON."),
    one("kubernetes-host", "url", "For type kubernetes: URL of the API server."),
    one("kubernetes-ca-cert", "pem|@file", "CA certificate of the Kubernetes API server."),
    one(
        "kubernetes-service-account-jwt",
        "token|@file",
        "Service account JWT that may call the TokenReview API of Kubernetes.",
    ),
];
const METHOD_TYPE: &[Flag] =
    &[one("type", "type", "Type of the auth method: jwt, kubernetes or oidc.")];
const METHOD_NAME: &[Flag] = &[one("name", "name", "Name of the auth method.")];

const RULE: &[Flag] = &[
    one(
        "bind-type",
        "type",
        "What a login gets: service, node, role, policy or templated-policy. Default service.",
    ),
    one(
        "bind-vars",
        "name=value",
        "The variable of a templated policy, such as name=${value.app}.",
    ),
    one(
        "bind-name",
        "name",
        "Name of the service, node, role or policy that a login gets. ${value.NAME} interpolates \
         a claim of the login.",
    ),
    one("selector", "filter", "Expression that selects logins. Default: all logins."),
];
const RULE_METHOD: &[Flag] = &[one("method", "name", "Name of the auth method.")];

const LOGIN: &[Flag] = &[
    one("method", "name", "Name of the auth method."),
    one("type", "type", "Not needed: the auth method has its own type."),
    one("bearer-token-file", "file", "File with the bearer token, such as a JWT. Not for OIDC."),
    switch("device", "Log in with OIDC in a browser on another device. The default over SSH."),
    one(
        "oidc-callback-listen-addr",
        "address",
        "Where to wait for the browser after an OIDC login. Default: localhost:8550.",
    ),
    one("token-sink-file", "file", "File for the new ACL token. Only its owner can read it."),
    many("meta", "key=value", "Metadata for the token's description. May be repeated."),
];

const SUGGEST_DIR: &[Flag] = &[one(
    "dir",
    "directory",
    "Write each policy to a file in this directory, and print the commands that apply them.",
)];

const TRANSLATE: &[Flag] = &[
    switch("token-accessor", "The argument is the accessor ID of a legacy token."),
    switch("token-secret", "The argument is the secret ID of a legacy token."),
];

const fn acl(name: &'static str, action: Acl, flags: &'static [&'static [Flag]]) -> Spec {
    ask(name, Ask::Acl(action), flags)
}

const OWN_TOKEN: &[Flag] = &[switch("self", "Show the token that this command uses.")];
const EXPANDED: &[Flag] =
    &[switch("expanded", "Also show the rules of the token's policies, roles and identities.")];

const LOGOUT: &[Flag] = &[
    one(
        "name",
        "name",
        "End all logins of this person in all datacenters, instead of your own login. Give the \
         name of the tokens, such as an email address, or the OIDC subject. Needs acl:write.",
    ),
    switch("dry-run", "With -name: show the logins, and end none."),
];

pub(super) const ROWS: &[Spec] = &[
    acl(
        "acl auth-method create",
        Acl::Create(AclKind::Method),
        &[METHOD_TYPE, METHOD, DESCRIPTION],
    ),
    acl("acl auth-method delete", Acl::Delete(AclKind::Method), &[METHOD_NAME]),
    acl("acl auth-method list", Acl::List(AclKind::Method), &[]),
    acl("acl auth-method read", Acl::Read(AclKind::Method), &[METHOD_NAME]),
    acl("acl auth-method update", Acl::Update(AclKind::Method), &[METHOD, DESCRIPTION, NO_MERGE]),
    acl("acl binding-rule create", Acl::Create(AclKind::Rule), &[RULE_METHOD, RULE, DESCRIPTION]),
    acl("acl binding-rule delete", Acl::Delete(AclKind::Rule), &[ID]),
    acl("acl binding-rule list", Acl::List(AclKind::Rule), &[RULE_METHOD]),
    acl("acl binding-rule read", Acl::Read(AclKind::Rule), &[ID]),
    acl("acl binding-rule update", Acl::Update(AclKind::Rule), &[ID, RULE, DESCRIPTION, NO_MERGE]),
    acl("acl bootstrap", Acl::Bootstrap, &[FORMAT]).takes(Any("[file|-]")),
    acl("acl default", Acl::Default, &[]).takes(Any("<allow|deny>")),
    acl("acl policy create", Acl::Create(AclKind::Policy), &[NAME, DESCRIPTION, RULES]),
    acl("acl policy delete", Acl::Delete(AclKind::Policy), &[ID, NAME]),
    acl("acl policy list", Acl::List(AclKind::Policy), &[]),
    acl("acl policy read", Acl::Read(AclKind::Policy), &[ID, NAME]),
    acl(
        "acl policy update",
        Acl::Update(AclKind::Policy),
        &[ID, NAME, DESCRIPTION, RULES, NO_MERGE],
    ),
    acl("acl role create", Acl::Create(AclKind::Role), &[NAME, DESCRIPTION, GRANTS]),
    acl("acl role delete", Acl::Delete(AclKind::Role), &[ID, NAME]),
    acl("acl role list", Acl::List(AclKind::Role), &[]),
    acl("acl role read", Acl::Read(AclKind::Role), &[ID, NAME]),
    acl(
        "acl role update",
        Acl::Update(AclKind::Role),
        &[ID, NAME, DESCRIPTION, GRANTS, CHANGE_TEMPLATES, NO_MERGE],
    ),
    acl("acl set-agent-token", Acl::SetAgentToken, &[]).takes(Any("<kind> <token>")),
    acl("acl suggest", Acl::Suggest, &[SUGGEST_DIR, FORMAT]),
    acl("acl templated-policy list", Acl::ListTemplates, &[FORMAT]),
    acl("acl templated-policy preview", Acl::PreviewTemplate, &[TEMPLATE_NAME, PREVIEW, FORMAT]),
    acl("acl templated-policy read", Acl::ReadTemplate, &[TEMPLATE_NAME, TEMPLATE_META, FORMAT]),
    acl("acl token clone", Acl::Clone, &[ACCESSOR, DESCRIPTION, FORMAT]),
    acl(
        "acl token create",
        Acl::Create(AclKind::Token),
        &[DESCRIPTION, GRANTS, ROLES, NEW_TOKEN, TOKEN_NAME],
    ),
    acl("acl token delete", Acl::Delete(AclKind::Token), &[ACCESSOR]),
    acl("acl token list", Acl::List(AclKind::Token), &[]),
    acl("acl token read", Acl::Read(AclKind::Token), &[ACCESSOR, OWN_TOKEN, EXPANDED]),
    acl(
        "acl token update",
        Acl::Update(AclKind::Token),
        &[ACCESSOR, DESCRIPTION, GRANTS, ROLES, MERGE, CHANGE_TEMPLATES, TOKEN_NAME],
    ),
    acl("acl translate-rules", Acl::Translate, &[TRANSLATE]).takes(Any("<rules|@file|->")),
    acl("login", Acl::Login, &[LOGIN]),
    acl("logout", Acl::Logout, &[LOGOUT]),
];
