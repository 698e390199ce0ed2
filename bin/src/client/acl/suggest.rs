//! `acl suggest`: policies that allow the requests seen so far, to apply before
//! `acl.default_policy` changes to `deny`.

use std::{fmt::Write as _, fs, path::Path};

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{Requests, show};
use crate::{
    client::{error::CommandResult, http::reason, request::ANONYMOUS},
    text::printable,
};

/// A policy that the agent suggests for one token, based on that token's requests.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Suggestion {
    #[serde(rename = "AccessorID")]
    accessor: String,
    description: String,
    name: String,
    rules: String,
}

impl Suggestion {
    fn about(&self) -> String {
        match (self.accessor.as_str(), self.description.as_str()) {
            (ANONYMOUS, _) => "requests without a token, such as DNS".into(),
            (accessor, "") => format!("token {accessor}"),
            (accessor, about) => format!("token {accessor} ({})", printable(about, &[])),
        }
    }

    /// The commands that give the token this policy.
    fn commands(&self, file: &str) -> [String; 2] {
        let Self { accessor, name, .. } = self;
        [
            format!("quorate acl policy create -name={name} -rules=@{file}"),
            format!("quorate acl token update -id={accessor} -merge-policies -policy-name={name}"),
        ]
    }
}

impl Requests<'_> {
    pub(super) async fn suggest(&self) -> CommandResult<String> {
        let all: Vec<Suggestion> = self.get("/v1/acl/suggestions").await?;
        if self.p.given("format") == Some("json") {
            return Ok(show::json(&json!(all)));
        }
        if all.is_empty() {
            return Ok("Nobody has done anything without a rule. This is only seen while \
                       acl.default_policy is \"allow\".\n"
                .into());
        }
        let mut out = String::new();
        for one in &all {
            let file = format!("{}.hcl", one.name);
            let Some(dir) = self.p.given("dir") else {
                let _ = writeln!(out, "# {}", one.about());
                one.commands(&file).iter().for_each(|line| out += &format!("#   {line}\n"));
                let _ = writeln!(out, "{}", one.rules);
                continue;
            };
            let path = Path::new(dir).join(file);
            let shown = path.display().to_string();
            let text = format!("# {}\n{}", one.about(), one.rules);
            fs::create_dir_all(dir)
                .and_then(|()| fs::write(&path, text))
                .map_err(|e| format!("cannot write {}: {}", printable(&shown, &[]), reason(&e)))?;
            let _ = writeln!(out, "{}", one.commands(&shown).join("\n"));
        }
        Ok(out)
    }
}
