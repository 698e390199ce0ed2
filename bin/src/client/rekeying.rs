//! The requests of `rekey`, and what it says about the secrets that it cannot replace. The module
//! `setup` writes the files.

use store::manage::ops::{ExposedToken, Exposure};

use super::{
    adoption::{self, Survey},
    error::{CommandResult, Context as _, refuse},
    http::{Client, HttpError},
};
use crate::{cli::parse::Parsed, output::print, text::printable};

const PATH: &str = "/v1/quorate/rekeying";
/// Maximum number of tokens of each kind in the preview.
const MAX_PREVIEWED: usize = 50;
const BLOCK_FIRST: &str = "First block the cluster's ports for all other machines. Until phase 2, \
    the thief can do everything,\nand a host trusts the thief until it has joined. If the secrets \
    were used, review tokens, auth methods,\nintentions and external nodes. If a host was entered, \
    evict and reinstall it.\n";

pub(crate) async fn exposure(client: &Client) -> Result<Exposure, HttpError> {
    client.get(&format!("{PATH}/preview")).await
}

pub(crate) async fn begin(client: &Client, fingerprint: &str) -> Result<(), HttpError> {
    client.put(&format!("{PATH}/begin/{fingerprint}"), "").await.map(drop)
}

/// A line for each of the first `most` tokens.
fn lines(tokens: &[ExposedToken], most: usize) -> String {
    let line = |token: &ExposedToken| {
        format!("  {}  {}\n", token.accessor, printable(&token.description, &[]))
    };
    let mut text = String::from_iter(tokens.iter().take(most).map(line));
    if tokens.len() > most {
        text += &format!("  and {} more\n", tokens.len() - most);
    }
    text
}

/// The secrets that only people can replace.
fn leftovers(exposure: &Exposure, most: usize) -> String {
    let mut text = String::new();
    if !exposure.tokens.is_empty() {
        text += "These tokens work for the thief until you delete them:\n";
        text += &lines(&exposure.tokens, most);
    }
    if !exposure.queries.is_empty() {
        let names = exposure.queries.join(", ");
        let names = printable(&names, &[]);
        text += &format!("These prepared queries store a token, and need a new one: {names}.\n");
    }
    if !exposure.auth_methods.is_empty() {
        let names = exposure.auth_methods.join(", ");
        let names = printable(&names, &[]);
        text += &format!("Replace the providers' secrets in these auth methods: {names}.\n");
    }
    if exposure.has_own_ca {
        text += "Once the rekeying has ended, replace your own service CA: 'quorate connect ca \
                 set-config'.\n";
    }
    text + "Change all passwords in the KV store, and the secrets in the server's own settings.\n"
}

/// What a rekeying will change, and what it will not.
pub(crate) fn preview(cluster: &Survey, exposure: &Exposure) -> String {
    let mut text = format!(
        "{BLOCK_FIRST}\nRekeying {} changes this:\n  \
         - Each host needs one 'quorate join', which restarts its agent. Servers go first.\n  \
         - Each host gets new tokens, and all invitations are revoked.\n  \
         - A new CA certifies the agents. HTTPS clients and Envoy must trust it, too.\n  \
         - Agents check no signatures in gossip until all hosts have joined.\n  \
         - Then the gossip key and the service CA are replaced. Certificates from ACME, and\n    \
         those that programs keep in files, must be renewed.\n\
         Data, policies, the lists of services and the journal stay.\n{}",
        cluster.datacenter,
        cluster.absentees()
    );
    if cluster.is_federated {
        text += "All datacenters need a rekeying. Once the servers here have joined, no request \
                 crosses datacenters\nuntil you link them again with 'quorate invite \
                 -datacenter'.\n";
    }
    text += "\nThese tokens could get the new secrets, so they are deleted once the servers have \
             joined.\nPrograms that use one lose access until you give them another:\n";
    text += &lines(&exposure.privileged_tokens, MAX_PREVIEWED);
    text + &leftovers(exposure, MAX_PREVIEWED) + "\nA rekeying cannot be aborted.\n"
}

/// `rekey -finish` and `rekey -list`.
pub(super) async fn run(p: &Parsed, client: &Client) -> CommandResult {
    if !p.is_on("list") {
        return adoption::finish(p, client).await;
    } else if p.is_on("finish") {
        return p.wrong_usage("Use only one of -finish and -list.");
    }
    match client.get::<Option<Exposure>>(&format!("{PATH}/exposed")).await.context("Error")? {
        Some(left) if left.tokens.is_empty() => {
            Ok(print(&format!("No leaked token is left.\n{}", leftovers(&left, 0))))
        }
        Some(left) => Ok(print(&leftovers(&left, usize::MAX))),
        None => refuse("Error: no rekeying has reached phase 2; 'quorate rekey' shows a preview"),
    }
}
