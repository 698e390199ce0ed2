//! Serves the web UI at `/ui/`, from files embedded in the binary.

use hyper::{Method, StatusCode};

use crate::{
    permit::Permit,
    reply::{Content, Reply},
};

macro_rules! files {
    ($($name:literal)+) => { &[$(($name, include_str!(concat!("../../ui/", $name)))),+] };
}

const FILES: &[(&str, &str)] = files!(
    "index.html" "style.css" "icon.svg" "access.js" "api.js" "app.js" "changes.js"
    "connections.js" "distances.js" "dom.js" "editor.js" "forms.js" "grants.js" "graph.js"
    "intentions.js" "keys.js" "login.js" "parts.js" "permissions.js" "policies.js" "problems.js"
    "roles.js" "sessions.js" "store.js" "syntax.js" "timeline.js" "tokens.js" "topology.js"
    "views.js" "words.js" "callback.html" "callback.js" "sso.js" "code.js" "colours.js"
    "difference.js" "journal.js" "vendor.js" "adoption.js" "history.js" "hosts.js"
);

/// A file of the web UI, or a redirect to one.
pub(crate) struct Asset(Reply);

impl Asset {
    pub(crate) fn serve(self, _: &Permit) -> Reply {
        self.0
    }
}

/// The file or redirect for a request, or `None` if the path does not belong to the web UI.
pub(crate) fn find(method: &Method, path: &str) -> Option<Asset> {
    answer(method, path).map(Asset)
}

fn answer(method: &Method, path: &str) -> Option<Reply> {
    if method != Method::GET && method != Method::HEAD {
        return None;
    }
    // Redirect to `/ui/`, because the page's relative links need the trailing slash.
    if path == "/" || path == "/ui" {
        return Some(Reply::moved("/ui/".into()));
    }
    let name = match path.strip_prefix("/ui/")? {
        "" => "index.html",
        // Consul has the same redirect URI, so the settings at an OIDC provider stay valid.
        "oidc/callback" => "callback.html",
        name => name,
    };
    if let Some((datacenter, view)) = name.split_once('/') {
        return Some(Reply::moved(format!("/ui/?dc={datacenter}#/{}", own_view(view))));
    }
    let (name, text) = FILES.iter().find(|(known, _)| *known == name)?;
    let kind = match name.rsplit_once('.')?.1 {
        "html" => "text/html; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "js" => "text/javascript; charset=utf-8",
        _ => "image/svg+xml",
    };
    Some(Reply::text(Content::Page(kind), *text))
}

/// The reply if the web interface is off.
pub(crate) fn is_off() -> Reply {
    let hint = "The web interface is off. Start the agent with -ui, or set ui = true.\n";
    Reply { status: StatusCode::NOT_FOUND, ..Reply::text(Content::Text, hint) }
}

/// Maps a path of Consul's web UI to the matching view of ours, so that bookmarks keep working.
fn own_view(consuls: &str) -> String {
    let (kind, rest) = consuls.split_once('/').unwrap_or((consuls, ""));
    match kind {
        "kv" => format!("keys/{}", rest.strip_suffix("/edit").unwrap_or(rest)),
        "services" | "nodes" => {
            let name = rest.split('/').next().unwrap_or_default();
            format!("{kind}/{name}").trim_end_matches('/').to_owned()
        }
        "intentions" => kind.to_owned(),
        "acls" if rest.starts_with("policies") => "policies".to_owned(),
        "acls" if rest.starts_with("roles") => "roles".to_owned(),
        "acls" => "tokens".to_owned(),
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_that_the_page_needs_is_there() {
        for (name, text) in FILES {
            let quoted = text.split(['"', '\'']).skip(1);
            let local = |t: &&str| {
                let is_file = [".js", ".css", ".svg"].iter().any(|end| t.ends_with(end));
                is_file && !t.contains(char::is_whitespace)
            };
            for needed in quoted.filter(local) {
                let path = format!("/ui/{}", needed.trim_start_matches(['.', '/']));
                assert!(answer(&Method::GET, &path).is_some(), "{name} needs {needed}");
            }
            assert!(!text.contains("innerHTML"), "{name}");
            // `index.html` must name every script, so that browsers load all of them in parallel.
            let is_named = FILES[0].1.contains(&format!("\"{name}\""));
            assert!(is_named || !name.ends_with(".js"), "index.html does not name {name}");
        }
        assert_eq!(answer(&Method::GET, "/ui/").unwrap().status, StatusCode::OK);
        assert!(answer(&Method::GET, "/ui/missing.js").is_none());
        for (consuls, own) in [
            ("dc1/services", "services"),
            ("dc1/services/web/instances", "services/web"),
            ("dc1/nodes/one/health-checks", "nodes/one"),
            ("dc1/kv/app/", "keys/app/"),
            ("dc1/kv/app/a%20b/edit", "keys/app/a%20b"),
            ("dc1/intentions", "intentions"),
            ("dc1/acls/policies", "policies"),
            ("dc1/acls/roles", "roles"),
            ("dc1/acls/tokens", "tokens"),
            ("dc1/peers", ""),
        ] {
            let reply = answer(&Method::GET, &format!("/ui/{consuls}")).unwrap();
            assert_eq!(reply.header, Some(("location", format!("/ui/?dc=dc1#/{own}"))));
        }
        assert!(answer(&Method::GET, "/v1/agent/self").is_none());
    }
}
