//! Shows the templated policies.

use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::request::{Manage, Managed, Planned, add_unless_empty, answer, decoding};
use crate::{
    access::templates::{TEMPLATES, Template, TemplatedPolicy, Variables},
    encoding::hex,
    text::reader::{self, from_object},
};

from_object!(Variables { "name" => name });
from_object!(TemplatedPolicy {
    "templatename" => template_name,
    "templatevariables" => template_variables,
    "datacenters" => datacenters,
} |name, value| name == "templateid" || reader::is_empty(value));

fn json(template: &Template) -> Value {
    let schema = json!({
        "type": "object", "required": ["name"],
        "properties": { "name": { "type": "string", "minLength": 1 } },
    });
    json!({
        "TemplateName": template.name,
        "Schema": if template.has_variable() { schema.to_string() } else { String::new() },
        "Template": template.text(),
        "Description": template.description,
    })
}

pub(super) fn list() -> Planned {
    answer(&TEMPLATES.iter().map(|template| (template.name, json(template))).collect())
}

pub(super) fn read(name: &str) -> Planned {
    answer(&json(Template::find(name).map_err(Managed::wrong)?))
}

pub(super) fn preview(request: &Manage) -> Planned {
    let body = if request.body.is_empty() { b"null" } else { &request.body[..] };
    let variables = reader::parse(body).map_err(decoding("Variables"))?;
    answer(&synthetic_policy(&TemplatedPolicy::new(request.item.clone(), variables))?)
}

/// A templated policy in the form of an ordinary policy.
pub(super) fn synthetic_policy(policy: &TemplatedPolicy) -> Result<Value, Managed> {
    let rules = policy.rules().map_err(Managed::wrong)?;
    let id = hex(&Sha256::digest(&rules)[..16]);
    let mut json = json!({
        "ID": id, "Name": format!("synthetic-policy-{id}"),
        "Description": format!("The rules of {}", policy.template_name), "Rules": rules,
    });
    add_unless_empty(&mut json, "Datacenters", &policy.datacenters);
    Ok(json)
}
