//! The form of log lines: `2026-11-23T22:00:00.000Z [INFO]  agent: member alive: web-1
//! 10.0.0.5:8301`, or JSON with the field names of hclog, as in Consul's log.
//!
//! quorate's own messages repeat the values of their `tracing` fields, so the text format normally
//! omits the fields. JSON lines include them.

use std::fmt::{self, Write as _};

use tracing::{
    Event, Level,
    field::{Field, Visit},
};
use tracing_subscriber::filter::Targets;

use crate::text::printable;

/// How the names of this repository's crates begin. Events of all others count as library events.
const OWN: [&str; 2] = ["quorate", "net_tokio"];

/// A log field whose name has this prefix appears in the text format as well as in JSON. The prefix
/// itself is never printed.
const TEXT_PREFIX: &str = "text.";

fn is_own(target: &str) -> bool {
    OWN.iter().any(|own| target.starts_with(own))
}

/// The filter for a log level. Below `trace`, libraries log only warnings and errors.
pub(super) fn targets(level: Level) -> Targets {
    let libraries = if level == Level::TRACE { level } else { level.min(Level::WARN) };
    OWN.iter().fold(Targets::new().with_default(libraries), |t, own| t.with_target(*own, level))
}

pub(super) fn line(event: &Event<'_>, json: bool) -> String {
    let now = jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%S.%3fZ");
    let level = event.metadata().level();
    if !json {
        return format!("{now} {:<7} {}\n", format!("[{}]", level.as_str()), text(event));
    }
    let mut fields = Fields(serde_json::Map::new());
    fields.0.insert("@level".into(), level.as_str().to_ascii_lowercase().into());
    fields.0.insert("@module".into(), source(event.metadata().target()).into());
    fields.0.insert("@timestamp".into(), now.to_string().into());
    event.record(&mut fields);
    format!("{}\n", serde_json::Value::Object(fields.0))
}

/// Formats an event as text: its source, its message, then fields as `name=value`. Line breaks are
/// escaped, so that names and check outputs from other members cannot forge a log line.
pub(super) fn text(event: &Event<'_>) -> String {
    let target = event.metadata().target();
    let mut line = format!("{}:", source(target));
    // Show all fields of a library's event, because its message is incomplete without them.
    let shows_all = !is_own(target);
    event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
        // Writing to a string cannot fail.
        let _ = match (field.name(), field.name().strip_prefix(TEXT_PREFIX)) {
            ("message", _) => write!(line, " {value:?}"),
            (_, None) if !shows_all => Ok(()),
            (_, Some(name)) | (name, None) => write!(line, " {name}={value:?}"),
        };
    });
    printable(&line, &[]).into_owned()
}

/// Collects the fields of a log event into a JSON object, with the message under `@message`. Field
/// names are constants in the source code, so a logged value cannot add or replace a field.
struct Fields(serde_json::Map<String, serde_json::Value>);

impl Visit for Fields {
    fn record_str(&mut self, field: &Field, value: &str) {
        let name = if field.name() == "message" { "@message" } else { field.name() };
        let name = name.strip_prefix(TEXT_PREFIX).unwrap_or(name);
        // Line ends and tabs stay, because JSON has its own escapes for them.
        self.0.insert(name.to_owned(), printable(value, &['\n', '\r', '\t']).into());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}

/// The source shown in the log: `agent` or `proxy` for this repository's crates, else the crate's
/// name.
fn source(target: &str) -> &str {
    let mut parts = target.split("::");
    match (parts.next().unwrap_or(target), parts.next()) {
        ("quorate_proxy", _) | ("quorate", Some("proxy")) => "proxy",
        (krate, _) if is_own(krate) => "agent",
        (krate, _) => krate,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use tracing::Subscriber;
    use tracing_subscriber::{
        Layer,
        layer::{Context, SubscriberExt},
    };

    use super::*;

    #[test]
    fn sources_are_short() {
        assert_eq!(source("net_tokio::pool::driver"), "agent");
        assert_eq!(source("hyper::proto"), "hyper");
    }

    /// Collects the lines of both formats.
    struct Lines(Mutex<Vec<String>>);

    impl<S: Subscriber> Layer<S> for &'static Lines {
        fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
            self.0.lock().unwrap().extend([line(event, false), line(event, true)]);
        }
    }

    #[test]
    fn json_has_fields_beside_the_message() {
        static LINES: Lines = Lines(Mutex::new(Vec::new()));
        let id = r#"web @level=error","@message":"x"#;
        tracing::subscriber::with_default(tracing_subscriber::registry().with(&LINES), || {
            tracing::info!(service_id = %id, text.count = 2, "gone: id={id}");
            tracing::warn!(target: "hyper", count = 2, "lost");
        });
        let lines = LINES.0.lock().unwrap();
        assert!(lines[0].ends_with(&format!(" agent: gone: id={id} count=2\n")), "{}", lines[0]);
        let json: serde_json::Value = serde_json::from_str(&lines[1]).unwrap();
        let expected = serde_json::json!({
            "@level": "info",
            "@module": "agent",
            "@timestamp": json["@timestamp"],
            "@message": format!("gone: id={id}"),
            "service_id": id,
            "count": "2",
        });
        assert_eq!(json, expected);
        assert!(lines[2].ends_with(" hyper: lost count=2\n"), "{}", lines[2]);
    }

    #[test]
    fn an_event_is_one_line() {
        static LINES: Lines = Lines(Mutex::new(Vec::new()));
        let name = "web\n2026-01-01T00:00:00.000Z [INFO]  agent: member left: db\u{1b}[2K\u{202e}";
        let own = tracing_subscriber::registry().with(&LINES);
        tracing::subscriber::with_default(own, || tracing::info!(by = name, "seen: {name}"));
        let lines = LINES.0.lock().unwrap();
        assert_eq!(lines.len(), 2);
        for line in &*lines {
            assert_eq!(line.lines().count(), 1, "{line}");
            assert!(!line.contains(['\u{1b}', '\u{202e}']), "{line}");
            assert!(line.contains("seen: web\\"), "{line}");
        }
    }
}
