//! `acl templated-policy`, and the flags that give templated policies to tokens and roles.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use store::text::{Entry, Tree, hcl};

use super::{APPEND, Object, Requests, show};
use crate::{
    cli::table::access::AclKind,
    client::{
        error::{CommandResult, Context as _, refuse},
        kv,
    },
    text::{escape, printable},
};

/// The JSON field in which tokens and roles list their templated policies.
pub(super) const FIELD: &str = "TemplatedPolicies";
const FILE_FORM: &str = r#"write TemplatedPolicy "builtin/service" { Name = "web" }"#;

impl Requests<'_> {
    pub(super) async fn list_templates(&self) -> CommandResult<String> {
        let all = self.get::<BTreeMap<String, Value>>("/v1/acl/templated-policies").await;
        let all = all.context("Failed to retrieve the templated policy list")?;
        if self.p.given("format") == Some("json") {
            return Ok(show::json(&json!(all)));
        }
        Ok(all.keys().map(|name| printable(name, &[]).into_owned() + "\n").collect())
    }

    pub(super) async fn read_template(&self) -> CommandResult<String> {
        let name = self.p.given("name").ok_or("Must specify the -name parameter")?;
        let found = self.get::<Object>(&path("name", name)).await;
        let found = found.context(format!("Error reading templated policy {name:?}"))?;
        if self.p.given("format") == Some("json") {
            return Ok(show::json(&found.into()));
        }
        Ok(show::template(&found, self.p.is_on("meta")))
    }

    pub(super) async fn preview_template(&self) -> CommandResult<String> {
        let all = self.templates("name", "file")?.unwrap_or_default();
        let [policy] = &all[..] else {
            return refuse("Must specify a single templated policy, with -name or -file");
        };
        let name = policy["TemplateName"].as_str().unwrap_or_default();
        let path = self.p.with_query(&path("preview", name), &[]);
        let answer = self.client.post(&path, policy["TemplateVariables"].to_string()).await;
        let answer = answer.context("Failed to generate the templated policy preview")?;
        Ok(self.shown(AclKind::Policy, serde_json::from_slice(&answer)?))
    }

    /// Changes the templated policies of a token or role as the flags say.
    pub(super) fn fill_templates(&self, kind: AclKind, object: &mut Object) -> CommandResult<()> {
        // Like `-policy-name`, `-templated-policy` adds to the list of a role, but replaces the
        // list of a token.
        let plain_replaces = kind == AclKind::Token && !self.p.is_on("merge-policies");
        let known = object.get(FIELD).and_then(Value::as_array);
        let mut all = known.cloned().unwrap_or_default();
        let mut added = Vec::new();
        let mut has_name = false;
        for (start, replaces) in [("", plain_replaces), ("replace-", true), (APPEND, false)] {
            let flag = format!("{start}templated-policy");
            has_name |= !self.p.many(&flag).is_empty();
            let Some(given) = self.templates(&flag, &format!("{flag}-file"))? else { continue };
            if replaces {
                all.clear();
            }
            added.extend(given);
        }
        if self.p.given("var").is_some() && !has_name {
            return refuse("-var needs -templated-policy");
        }
        for policy in added {
            if !all.contains(&policy) {
                all.push(policy);
            }
        }
        object.remove(FIELD);
        if !all.is_empty() {
            object.insert(FIELD.into(), all.into());
        }
        Ok(())
    }

    /// Collects the templated policies that the flag `name_flag` names, and those in the files of
    /// the flag `file_flag`. Returns `None` if neither flag is given.
    fn templates(&self, name_flag: &str, file_flag: &str) -> CommandResult<Option<Vec<Value>>> {
        let names = self.p.many(name_flag);
        let files = self.p.many(file_flag);
        if names.is_empty() && files.is_empty() {
            return Ok(None);
        }
        let variables = self.variables("var")?.unwrap_or_default();
        let names = names.into_iter().filter(|name| !name.is_empty());
        let mut all: Vec<Value> = names.map(|name| templated_policy(name, &variables)).collect();
        for file in files {
            let step = format!("Error loading templated policies from {}", printable(file, &[]));
            let text = kv::text(&format!("@{file}")).context(&step)?;
            all.extend(parse_file(&text).context(&step)?);
        }
        Ok(Some(all))
    }
}

fn path(action: &str, name: &str) -> String {
    format!("/v1/acl/templated-policy/{action}/{}", escape(name))
}

/// Builds a templated policy in the JSON form that the agent returns, so that duplicates compare
/// equal.
fn templated_policy(name: &str, variables: &Value) -> Value {
    let mut policy = json!({ "TemplateName": name });
    for (variable, value) in variables.as_object().into_iter().flatten() {
        policy["TemplateVariables"][variable.to_lowercase()] = value.clone();
    }
    policy
}

/// The entries of each block in a value, which is one block or a list of blocks.
fn blocks(tree: Tree) -> CommandResult<Vec<Vec<Entry>>> {
    let items = match tree {
        Tree::List(items) => items,
        single => vec![single],
    };
    let entries = |item| match item {
        Tree::Object(entries) => Ok(entries),
        _ => refuse(FILE_FORM),
    };
    items.into_iter().map(entries).collect()
}

fn parse_file(text: &str) -> CommandResult<Vec<Value>> {
    let tree = hcl::parse(text).map_err(|e| format!("line {}: {}", e.line(text), e.what))?;
    let mut all = Vec::new();
    for section in blocks(tree)?.concat() {
        if section.key != "TemplatedPolicy" {
            return refuse(format!("unknown key {:?}; {FILE_FORM}", section.key));
        }
        for template in blocks(section.value)?.concat() {
            for variables in blocks(template.value)? {
                all.push(templated_policy(&template.key, &Tree::Object(variables).json(&[])));
            }
        }
    }
    Ok(all)
}
