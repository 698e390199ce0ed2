//! `logout -name`: ends all logins of a person, in every datacenter.
//!
//! The command lists tokens and deletes them one by one, so it works with servers of any version,
//! and can be repeated after a failure.

use std::collections::BTreeSet;

use serde::Deserialize;
use store::login::oidc::subject_in;

use super::Requests;
use crate::{
    cli::confirm,
    client::{
        error::{CommandResult, Context as _, refuse, refuse_line},
        http::HttpError,
    },
    output,
    text::{self, printable},
};

/// Parts of an ACL token.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Token {
    #[serde(rename = "AccessorID")]
    accessor: String,
    name: String,
    description: String,
    auth_method: String,
    local: bool,
    create_time: String,
    /// The datacenter that has listed the token.
    #[serde(skip)]
    datacenter: String,
}

impl Token {
    /// The account at an OIDC provider, as the auth method and the claim `sub`.
    fn account(&self) -> Option<(&str, &str)> {
        Some((&self.auth_method, subject_in(&self.description)?))
    }

    fn path(&self) -> String {
        text::query(&format!("/v1/acl/token/{}", self.accessor), [("dc", &*self.datacenter)])
    }

    fn row(&self) -> Vec<String> {
        let datacenter = if self.local { &self.datacenter } else { "(global)" };
        let cells = [&self.accessor, &self.name, &self.auth_method, datacenter, &self.create_time];
        cells.map(str::to_owned).to_vec()
    }
}

/// The login tokens of `person`, which is a token's name or an OIDC subject. People can change the
/// claims that name their tokens, so the other tokens of the same accounts count, too.
fn logins_of<'a>(person: &str, all: &'a [Token]) -> Vec<&'a Token> {
    let logins = || all.iter().filter(|token| !token.auth_method.is_empty());
    let is_named = |token: &&Token| {
        token.name.to_lowercase() == person.to_lowercase()
            || token.account().is_some_and(|(_, subject)| subject == person)
    };
    let accounts = BTreeSet::from_iter(logins().filter(is_named).filter_map(Token::account));
    let has_account = |token: &Token| token.account().is_some_and(|own| accounts.contains(&own));
    // Each datacenter lists the global tokens.
    let mut seen = BTreeSet::new();
    let found = logins().filter(|token| is_named(token) || has_account(token));
    found.filter(|token| seen.insert(&token.accessor)).collect()
}

/// The tokens of the datacenters that have answered.
#[derive(Default)]
struct Listing {
    tokens: Vec<Token>,
    /// An error for each other datacenter.
    failures: Vec<String>,
}

impl Requests<'_> {
    pub(super) async fn end_logins(&self, person: &str) -> CommandResult<String> {
        // An empty name would select the logins of all programs.
        if person.is_empty() {
            return self.p.wrong_usage("-name is empty");
        }
        let Listing { tokens, mut failures } = self.list_everywhere().await?;
        let mut logins = logins_of(person, &tokens);
        if logins.is_empty() && failures.is_empty() {
            return refuse_line(&format!(
                "Error! No login has the name or the OIDC subject '{person}'; 'quorate acl token \
                 list' shows the names"
            ));
        }
        // The servers refuse to delete the token of a request.
        let own: Token = self.client.get_raw("/v1/acl/token/self").await.unwrap_or_default();
        if logins.iter().any(|token| token.accessor == own.accessor) {
            logins.retain(|token| token.accessor != own.accessor);
            output::note(
                "The token of this command stays. To end it, too, run 'quorate logout'.\n",
            );
        }
        if !logins.is_empty() {
            let head = ["AccessorID", "Name", "Auth method", "Datacenter", "Created"];
            let mut rows = vec![head.map(String::from).to_vec()];
            rows.extend(logins.iter().map(|token| token.row()));
            output::put(&text::table(&rows));
        }
        let (verb, count) = match self.p.is_on("dry-run") {
            true => ("Would end", logins.len()),
            false => ("Ended", self.delete_all(&logins, &mut failures).await?),
        };
        let plural = if count == 1 { "" } else { "s" };
        let summary = format!("{verb} {count} login{plural} of {}\n", printable(person, &[]));
        if failures.is_empty() {
            return Ok(summary);
        }
        output::put(&summary);
        refuse(text::lines(failures) + "Logins may be left. Repair that, and repeat the command.")
    }

    async fn list_everywhere(&self) -> CommandResult<Listing> {
        let datacenters: Vec<String> = match self.p.given("datacenter") {
            Some(name) => vec![name.to_owned()],
            None => {
                let all = self.client.get_raw("/v1/catalog/datacenters").await;
                all.context("Error listing the datacenters")?
            }
        };
        let mut listing = Listing::default();
        for name in &datacenters {
            let path = text::query("/v1/acl/tokens", [("dc", name.as_str())]);
            let step = format!("Error listing the tokens of {name}");
            match self.client.get_raw::<Vec<Token>>(&path).await {
                Ok(tokens) => {
                    let placed = |token| Token { datacenter: name.clone(), ..token };
                    listing.tokens.extend(tokens.into_iter().map(placed));
                }
                Err(e) if datacenters.len() == 1 => return Err(e).context(step),
                // A datacenter without ACLs has no tokens.
                Err(HttpError::Status { code: 401, .. }) => {}
                Err(e) => listing.failures.push(format!("{step}: {e}")),
            }
        }
        Ok(listing)
    }

    /// Returns the number of deleted tokens. A secondary datacenter passes the deletion of a global
    /// token on to the primary one.
    async fn delete_all(&self, all: &[&Token], failures: &mut Vec<String>) -> CommandResult<usize> {
        if !all.is_empty() {
            confirm::at_terminal(self.p)?;
        }
        let mut deleted = 0;
        for token in all {
            match self.client.delete(&token.path()).await {
                Ok(_) => deleted += 1,
                Err(e) => failures.push(format!("Error deleting token {}: {e}", token.accessor)),
            }
        }
        Ok(deleted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_person_is_found_by_name_and_by_account() {
        let of = |subject: &str| format!("token created via OIDC login of subject {subject}");
        let all = [
            ("a", "Ann@example.com", "sso", of("17")),
            ("a", "Ann@example.com", "sso", of("17")),
            ("b", "renamed", "sso", of(r#"17: {"from":"cli"}"#)),
            ("c", "ann@example.com", "jwt", String::new()),
            ("d", "ann@example.com", "", of("17")),
            ("e", "bob", "other", of("17")),
            ("f", "eve", "sso", of("170")),
        ];
        let all = all.map(|(accessor, name, method, description)| Token {
            accessor: accessor.into(),
            name: name.into(),
            auth_method: method.into(),
            description,
            ..Token::default()
        });
        for (person, want) in [("ann@example.com", "abc"), ("17", "abe"), ("ann", "")] {
            let found = logins_of(person, &all).into_iter().map(|token| &*token.accessor);
            assert_eq!(String::from_iter(found), want, "{person}");
        }
    }
}
