//! Templated policies: built-in rules, some with the name of a service or node as a variable.

use serde::{Deserialize, Serialize};

/// The placeholder in a template for the name of the service or node, as in Consul.
const VARIABLE: &str = "{{.Name}}";

/// The template that grants the same as a service identity.
pub(crate) const SERVICE: &str = "builtin/service";
/// The template that grants the same as a node identity.
pub(super) const NODE: &str = "builtin/node";
/// The templated policy that reads the metrics of all agents.
pub(super) const METRICS: &str = "builtin/metrics";

#[derive(Debug)]
pub(crate) struct Template {
    pub(crate) name: &'static str,
    pub(crate) description: &'static str,
    rules: &'static [&'static str],
}

const READ_AGENTS: &str = r#"agent_prefix "" { policy = "read" }"#;
const READ_KEYS: &str = r#"key_prefix "" { policy = "read" }"#;
const READ_NODES: &str = r#"node_prefix "" { policy = "read" }"#;
const READ_QUERIES: &str = r#"query_prefix "" { policy = "read" }"#;
const READ_SERVICES: &str = r#"service_prefix "" { policy = "read" }"#;
const WRITE_NODE: &str = r#"node "{{.Name}}" { policy = "write" }"#;
const WRITE_SERVICE: &str = r#"service "{{.Name}}" { policy = "write" }"#;
const WRITE_SERVICES: &str = r#"service_prefix "" { policy = "write" }"#;
const WRITE_SIDECAR: &str = r#"service "{{.Name}}-sidecar-proxy" { policy = "write" }"#;

/// The rule text of the templated policy `builtin/metrics`. It is an HCL comment instead of a new
/// kind of rule, because older versions would drop a whole policy that has an unknown rule.
pub(super) const READ_METRICS: &str = "# Reads the metrics of all agents. It must be alone.";

pub(crate) static TEMPLATES: [Template; 7] = [
    Template {
        name: "builtin/api-gateway",
        description: "Register a gateway, and read the catalog",
        rules: &[WRITE_SERVICE, READ_SERVICES, READ_NODES, r#"mesh = "read""#],
    },
    Template {
        name: "builtin/dns",
        description: "Answer DNS queries",
        rules: &[READ_SERVICES, READ_NODES, READ_QUERIES],
    },
    Template {
        name: METRICS,
        description: "List all agents, and read their metrics. The token must have nothing else",
        rules: &[READ_METRICS],
    },
    Template {
        name: NODE,
        description: "Register a node, and read services",
        rules: &[WRITE_NODE, READ_SERVICES],
    },
    Template {
        name: "builtin/nomad-client",
        description: "Run a Nomad client",
        rules: &[WRITE_SERVICES, READ_AGENTS, READ_NODES, READ_KEYS],
    },
    Template {
        name: "builtin/nomad-server",
        description: "Run a Nomad server, which creates tokens",
        rules: &[WRITE_SERVICES, READ_AGENTS, READ_NODES, r#"acl = "write""#],
    },
    Template {
        name: SERVICE,
        description: "Register a service and its sidecar, and read the catalog",
        rules: &[WRITE_SERVICE, WRITE_SIDECAR, READ_SERVICES, READ_NODES],
    },
];

/// Why a templated policy cannot be rendered into rules.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TemplateError {
    #[error("no templated policy has the name {0:?}; see GET /v1/acl/templated-policies")]
    Unknown(String),
    #[error("{0} needs the variable Name, with only lower-case letters, digits, '-' and '_'")]
    Variable(&'static str),
}

impl Template {
    pub(crate) fn find(name: &str) -> Result<&'static Self, TemplateError> {
        TEMPLATES.iter().find(|t| t.name == name).ok_or_else(|| TemplateError::Unknown(name.into()))
    }

    pub(crate) fn text(&self) -> String {
        self.rules.join("\n")
    }

    pub(crate) fn has_variable(&self) -> bool {
        self.rules.iter().any(|rule| rule.contains(VARIABLE))
    }
}

/// A token's or role's reference to a template, with its variables. Its JSON is that of Consul.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct TemplatedPolicy {
    pub(crate) template_name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) template_variables: Option<Variables>,
    /// The datacenters in which the templated policy applies. Empty: all of them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) datacenters: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Variables {
    #[serde(alias = "Name")]
    pub(crate) name: String,
}

impl TemplatedPolicy {
    pub(crate) const fn new(template_name: String, template_variables: Option<Variables>) -> Self {
        Self { template_name, template_variables, datacenters: Vec::new() }
    }

    /// The value of the variable `Name`, or an empty text.
    pub(crate) fn variable(&self) -> &str {
        self.template_variables.as_ref().map_or("", |variables| &variables.name)
    }

    pub(crate) fn rules(&self) -> Result<String, TemplateError> {
        let template = Template::find(&self.template_name)?;
        let name = self.variable();
        if template.has_variable() && !is_identity(name) {
            return Err(TemplateError::Variable(template.name));
        }
        Ok(template.text().replace(VARIABLE, name))
    }
}

pub(crate) const MAX_IDENTITY_BYTES: usize = 256;

/// Whether a name is valid for a service or node identity, and thus safe to insert into rules.
pub(crate) fn is_identity(name: &str) -> bool {
    let is_end = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_plain = name.chars().all(|c| is_end(c) || matches!(c, '-' | '_'));
    name.len() <= MAX_IDENTITY_BYTES
        && is_plain
        && name.starts_with(is_end)
        && name.ends_with(is_end)
}
