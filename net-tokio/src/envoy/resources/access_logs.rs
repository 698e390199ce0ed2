//! Envoy's access logs (`AccessLogs`), which get one line for each connection when it ends.

use serde_json::{Map, Value};
use store::text::reader::setting;

use crate::envoy::message::{
    AccessLog, DataSource, FileLog, JsonList, JsonObject, JsonValue, LogFormat, StderrLog,
    StdoutLog, Typed,
};

/// The fields of the default JSON access log. Each is filled from the Envoy variable of the same
/// name in upper case, such as `%DURATION%`.
const DEFAULT_KEYS: [&str; 14] = [
    "start_time",
    "duration",
    "bytes_received",
    "bytes_sent",
    "response_flags",
    "connection_termination_details",
    "requested_server_name",
    "downstream_local_address",
    "downstream_remote_address",
    "downstream_peer_uri_san",
    "upstream_cluster",
    "upstream_host",
    "upstream_local_address",
    "upstream_transport_failure_reason",
];

/// The access logs that the settings of a proxy ask for: none or one.
pub(super) fn of(settings: &Value) -> Vec<AccessLog> {
    let logs = &settings["AccessLogs"];
    if setting(logs, "enabled") != true {
        return Vec::new();
    }
    let text = |name| setting(logs, name).as_str().unwrap_or_default();
    let log_format = Some(log_format(text("jsonformat"), text("textformat")));
    let path = text("path").to_owned();
    let sink = match text("type") {
        "file" if !path.is_empty() => FileLog { path, log_format }.any(),
        "stderr" => StderrLog { log_format }.any(),
        _ => StdoutLog { log_format }.any(),
    };
    vec![AccessLog { name: "connections".into(), typed_config: Some(sink) }]
}

fn log_format(json: &str, text: &str) -> LogFormat {
    let fields = match serde_json::from_str(json) {
        Ok(fields) => fields,
        Err(_) if text.is_empty() => default_fields(),
        Err(_) => {
            let line = DataSource { inline_string: format!("{}\n", text.trim_end_matches('\n')) };
            return LogFormat { text_format_source: Some(line), ..LogFormat::default() };
        }
    };
    LogFormat { json_format: Some(json_object(&fields)), ..LogFormat::default() }
}

fn default_fields() -> Map<String, Value> {
    let variable = |key: &str| Value::from(format!("%{}%", key.to_uppercase()));
    DEFAULT_KEYS.into_iter().map(|key| (key.to_owned(), variable(key))).collect()
}

fn json_object(fields: &Map<String, Value>) -> JsonObject {
    let fields = fields.iter().map(|(key, value)| (key.clone(), json_value(value)));
    JsonObject { fields: fields.collect() }
}

fn json_value(value: &Value) -> JsonValue {
    let mut converted = JsonValue::default();
    match value {
        Value::Object(fields) => converted.struct_value = Some(json_object(fields)),
        Value::Array(items) => {
            let values = items.iter().map(json_value).collect();
            converted.list_value = Some(JsonList { values });
        }
        Value::String(text) => converted.string_value = Some(text.clone()),
        // Older Envoys refuse a format that contains numbers, booleans or null.
        other => converted.string_value = Some(other.to_string()),
    }
    converted
}
