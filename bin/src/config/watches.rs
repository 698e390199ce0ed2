//! Reads `watches`: what a watch looks at, and what runs after each change.

use std::time::Duration;

use net_tokio::services::{CheckDefinition, CheckFields, Slot};
use store::text::Tree;

use super::{
    error::ConfigError,
    key::{
        Found, Key,
        KeyBinding::{List, Objects, One},
        key,
    },
    settings::{Handler, Settings, Watch},
};
use crate::config::subject::Subject;

#[derive(Default)]
struct Fields {
    subject: Subject,
    token: Option<String>,
    args: Vec<String>,
    /// The key `handler`: a shell command line, which older versions of Consul had in place of
    /// `args`.
    script: Option<String>,
    kind: Option<String>,
    http: Option<CheckFields>,
}

#[rustfmt::skip]
const WATCH: &[Key<Fields>] = &[
    key("args", Objects(|w, found| add_texts(&mut w.args, found))),
    key("datacenter", One(|w| &mut w.subject.datacenter)),
    key("filter", One(|w| &mut w.subject.filter)),
    key("handler", One(|w| &mut w.script)),
    key("handler_type", One(|w| &mut w.kind)),
    key("http_handler_config", Objects(add_http)),
    key("key", One(|w| &mut w.subject.key)),
    key("name", One(|w| &mut w.subject.name)),
    key("passingonly", One(|w| &mut w.subject.passing_only)),
    key("prefix", One(|w| &mut w.subject.prefix)),
    key("service", One(|w| &mut w.subject.service)),
    key("service_id", One(|w| &mut w.subject.service_id)),
    key("stale", One(|w| &mut w.subject.is_stale)),
    key("state", One(|w| &mut w.subject.state)),
    key("tag", Objects(|w, found| add_texts(&mut w.subject.tags, found))),
    key("token", One(|w| &mut w.token)),
    key("type", One(|w| &mut w.subject.kind)),
];

#[rustfmt::skip]
const HTTP: &[Key<CheckFields>] = &[
    key("header", Objects(|h, found| found.fill(Slot::Lists(&mut h.header)))),
    key("method", One(|h| &mut h.method)),
    key("path", One(|h| &mut h.http)),
    key("timeout", One(|h| &mut h.timeout)),
    key("tls_skip_verify", One(|h| &mut h.tls_skip_verify)),
];

/// Adds the watches in `watches`.
pub(super) fn add_watches(settings: &mut Settings, found: Found<'_>) -> Result<(), ConfigError> {
    let source = found.source;
    for (at, fields) in found.each::<Fields>("watches", (WATCH, |_| None))? {
        let wrong = |what| source.syntax(at, format!("watches: {what}"));
        settings.watches.push(fields.watch().map_err(wrong)?);
    }
    Ok(())
}

/// Adds one string, or a list of them.
fn add_texts(texts: &mut Vec<String>, found: Found<'_>) -> Result<(), ConfigError> {
    let value = match found.value {
        Tree::Text(_) => Tree::List(vec![found.value]),
        value => value,
    };
    Found { name: "watches", value, ..found }.store(List(|texts| texts), texts)
}

fn add_http(watch: &mut Fields, found: Found<'_>) -> Result<(), ConfigError> {
    found.read((HTTP, |_| None), watch.http.get_or_insert_default())
}

impl Fields {
    fn watch(self) -> Result<Watch, String> {
        let path = self.subject.path().map_err(|e| e.to_string())?;
        Ok(Watch { path, token: self.token.clone(), handler: self.handler()? })
    }

    fn handler(self) -> Result<Handler, String> {
        let Self { args, script, kind, http, .. } = self;
        match (kind.as_deref(), script, &*args) {
            (Some("http"), None, []) => {
                let http = http.filter(|http| http.http.is_some());
                let why = "the handler type 'http' needs http_handler_config with the URL in its \
                           key path";
                http_handler(http.ok_or(why)?)
            }
            (Some("http"), _, _) | (_, Some(_), [_, ..]) => {
                Err("a watch has one handler; use args, or handler_type = \"http\"".into())
            }
            (Some(other), _, _) if other != "script" => {
                Err(format!("unknown handler type '{other}'; use script or http"))
            }
            (_, Some(text), _) => Ok(Handler::Program { words: vec![text], is_shell: true }),
            (_, None, []) => {
                Err("the handler is missing; set args to a program and its arguments".into())
            }
            _ if args[0].is_empty() => {
                Err("the first value of args is empty; set it to a program".into())
            }
            _ => Ok(Handler::Program { words: args, is_shell: false }),
        }
    }
}

/// Builds the HTTP handler of a watch. It is represented as an HTTP health check, to reuse the code
/// that sends a check's request.
fn http_handler(mut fields: CheckFields) -> Result<Handler, String> {
    fields.name = Some("watch".to_owned());
    fields.method.get_or_insert_with(|| "POST".to_owned());
    fields.interval = Some(Duration::from_secs(10));
    let check = CheckDefinition::new(fields);
    check.map(|check| Handler::Http(Box::new(check))).map_err(|e| e.to_string())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use net_tokio::services::Probe;

    use super::*;
    use crate::config::files::Format;

    fn watches(json: &str) -> Result<Vec<Watch>, String> {
        let mut settings = Settings::default();
        let text = format!("{{\"watches\": [{json}]}}");
        let added = settings.add_text(Path::new("w.json"), Format::Json, &text);
        added.map(|()| settings.watches).map_err(|e| e.to_string())
    }

    #[test]
    fn programs_and_requests_are_handlers() {
        let words = |words: &[&str], is_shell| {
            let words = words.iter().map(|word| (*word).to_owned()).collect();
            Handler::Program { words, is_shell }
        };
        for (json, path, handler) in [
            (
                r#"{"type": "service", "service": "postgresql", "args": ["/opt/failover", "-v"]}"#,
                "/v1/health/service/postgresql?",
                words(&["/opt/failover", "-v"], false),
            ),
            (
                r#"{"type":"service", "service":"a", "passingonly":true, "tag":"b", "args":"c"}"#,
                "/v1/health/service/a?passing=1&tag=b",
                words(&["c"], false),
            ),
            (
                r#"{"type": "key", "key": "a/b", "handler": "cat >> x"}"#,
                "/v1/kv/a%2Fb?",
                words(&["cat >> x"], true),
            ),
            (
                r#"{"type": "connect_leaf", "service": "a", "args": ["b"]}"#,
                "/v1/agent/connect/ca/leaf/a?",
                words(&["b"], false),
            ),
            (
                r#"{"type": "agent_service", "service_id": "a", "args": ["b"]}"#,
                "/v1/agent/service/a?",
                words(&["b"], false),
            ),
        ] {
            let watch = watches(json).unwrap().remove(0);
            assert_eq!((watch.path.as_str(), &watch.handler), (path, &handler));
        }
        let json = r#"{"type": "nodes", "handler_type": "http", "http_handler_config":
            {"path": "http://a/b", "timeout": "3s", "header": {"x-a": ["b"]}}}"#;
        let Handler::Http(check) = watches(json).unwrap().remove(0).handler else {
            panic!("{json}")
        };
        assert_eq!(check.timeout, Duration::from_secs(3));
        let Probe::Http { url, method, headers, .. } = check.probe else { panic!("{json}") };
        assert_eq!((url.as_str(), method.as_str()), ("http://a/b", "POST"));
        assert_eq!(headers, [("x-a".to_owned(), vec!["b".to_owned()])]);
    }

    #[test]
    fn mistakes_are_named() {
        for (json, want) in [
            (r#"{"type": "key", "args": ["x"]}"#, "Must specify a single key to watch"),
            (r#"{"type": "nope", "args": ["x"]}"#, "Unsupported watch type: nope"),
            (r#"{"args": ["x"]}"#, "Watch type must be specified"),
            (r#"{"type": "nodes"}"#, "the handler is missing"),
            (r#"{"type": "nodes", "args": ["x"], "handler": "y"}"#, "a watch has one handler"),
            (r#"{"type": "nodes", "args": [""]}"#, "the first value of args is empty"),
            (r#"{"type": "nodes", "handler_type": "http"}"#, "needs http_handler_config"),
            (r#"{"type": "nodes", "handler_type": "x", "args": ["x"]}"#, "unknown handler type"),
            (r#"{"type": "nodes", "args": ["x"], "foo": 1}"#, "unknown key 'watches.foo'"),
        ] {
            let e = watches(json).unwrap_err();
            assert!(e.starts_with("w.json: line 1, column ") && e.contains(want), "{e}");
        }
    }
}
