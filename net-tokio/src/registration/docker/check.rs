//! Builds the health check for a container's port from its `SERVICE_CHECK_*` labels.

use std::{net::SocketAddr, time::Duration};

use quorate_agent::services::{CheckDefinition, CheckFields};
use quorate_catalog::record::CheckStatus;
use store::text::duration::parse_duration;

use super::labels::{Label, PortLabels};

/// The kinds of checks, in order of precedence if labels ask for several, as in Registrator.
const KINDS: [&str; 7] = ["http", "https", "cmd", "script", "ttl", "tcp", "grpc"];
/// The default interval of a check.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(10);

/// Finds the address to which a check connects. Its arguments are the value of
/// `SERVICE_CHECK_PORT`, and whether the check's label names a port. Returns `None` if the check
/// applies only to the container's other ports.
type Locate<'a> = dyn Fn(Option<u16>, bool) -> Result<Option<SocketAddr>, PortError> + 'a;

/// Why a check cannot connect to a port.
#[derive(Debug, thiserror::Error)]
pub(super) enum PortError {
    #[error("publish the TCP port {0}, or name a published one in SERVICE_CHECK_PORT")]
    NotPublished(u16),
    #[error("port {0} is the agent's; check one of the container")]
    AgentPort(u16),
}

/// An error in a container's check labels. Its message names the label, and says how to fix it.
#[derive(Debug, thiserror::Error)]
pub(super) enum LabelError {
    #[error("{label} is not valid; {advice}")]
    Invalid { label: String, advice: String },
    #[error("{label}={value:?} is not valid; {advice}")]
    InvalidValue { label: String, value: String, advice: String },
    #[error("{label} may not run a command; use a HEALTHCHECK, or set docker.enable_script_checks")]
    ScriptsDisabled { label: String },
}

/// The service for which a check is built.
pub(super) struct CheckTarget<'a> {
    /// Where the service listens.
    pub(super) at: SocketAddr,
    /// The ID of the service's container.
    pub(super) container: &'a str,
    /// Whether the check may run a command.
    pub(super) has_scripts: bool,
    /// Finds the address to which the check connects, which `SERVICE_CHECK_PORT` can make differ
    /// from `at`.
    pub(super) locate: &'a Locate<'a>,
}

/// Builds a check from the `SERVICE_CHECK_*` labels, and removes them from `labels`. Returns `None`
/// if they ask for no check on this port.
pub(super) fn of(
    labels: &mut PortLabels<'_>,
    service: &CheckTarget<'_>,
) -> Result<Option<CheckFields>, LabelError> {
    let mut take = |key: &str| labels.take(&format!("check_{key}"));
    let kinds = KINDS.map(|kind| Some((kind, take(kind).filter(Label::is_on)?)));
    let http_method = take("http_method");
    let https_method = take("https_method");
    let interval = take("interval");
    let timeout = take("timeout");
    let status = take("initial_status");
    let port = take("port");
    let is_on = |label: Option<Label<'_>>| Some(label?.is_on());
    let grpc_use_tls = is_on(take("grpc_use_tls"));
    let tls_skip_verify = is_on(take("tls_skip_verify"));
    // Accept and ignore this label: a service must stay registered as long as its container runs.
    take("deregister_after");
    let Some((kind, label)) = kinds.into_iter().flatten().min_by_key(|(_, l)| !l.is_for_port)
    else {
        // No label names a kind of check, so a remaining check label is probably a misspelled kind.
        let advice = "use a check such as SERVICE_CHECK_HTTP or SERVICE_CHECK_TCP";
        return match labels.any_for_check() {
            Some(label) => Err(wrong(label, advice)),
            None => Ok(None),
        };
    };
    if let Some(status) = status.filter(|status| CheckStatus::named(status.value).is_none()) {
        return Err(wrong_value(status, "use passing, warning or critical"));
    }
    let mut check = CheckFields {
        interval: Some(interval.map_or(Ok(DEFAULT_INTERVAL), duration)?),
        timeout: timeout.map(duration).transpose()?,
        status: status.map(|status| status.value.to_owned()),
        grpc_use_tls,
        tls_skip_verify,
        ..CheckFields::default()
    };
    let Some(at) = target(kind, label, port, service)? else { return Ok(None) };
    match kind {
        "http" => request(&mut check, "http", at, label, http_method)?,
        "https" => request(&mut check, "https", at, label, https_method.or(http_method))?,
        "ttl" => {
            check.ttl = Some(duration(label)?);
            check.interval = None;
        }
        "tcp" => check.tcp = Some(at.to_string()),
        "grpc" => check.grpc = Some(at.to_string()),
        _ if !service.has_scripts => {
            return Err(LabelError::ScriptsDisabled { label: label.name.to_string() });
        }
        _ => {
            let command = label.value.replace("$SERVICE_IP", &at.ip().to_string());
            let command = command.replace("$SERVICE_PORT", &at.port().to_string());
            check.args = vec!["/bin/sh".into(), "-c".into(), command];
            if kind == "cmd" {
                check.docker_container_id = Some(service.container.to_owned());
            }
        }
    }
    let whole = CheckDefinition::new(CheckFields { name: Some(kind.into()), ..check.clone() });
    match whole.map_or_else(|e| Some(e.to_string()), |whole| whole.probe.fault()) {
        Some(fault) => Err(wrong(label, &fault)),
        None => Ok(Some(check)),
    }
}

/// The address that a check tests. `port` is the label `SERVICE_CHECK_PORT`.
fn target(
    kind: &str,
    label: Label<'_>,
    port: Option<Label<'_>>,
    service: &CheckTarget<'_>,
) -> Result<Option<SocketAddr>, LabelError> {
    let is_command = matches!(kind, "cmd" | "script");
    if kind == "ttl" || (is_command && port.is_none()) {
        return Ok(Some(service.at));
    }
    let number = |port: Label<'_>| {
        let number = port.value.parse::<u16>().ok().filter(|number| *number != 0);
        number.ok_or_else(|| wrong_value(port, "use the number of a port inside the container"))
    };
    let found = (service.locate)(port.map(number).transpose()?, label.is_for_port);
    found.map_err(|e| wrong(port.unwrap_or(label), &e.to_string()))
}

fn request(
    check: &mut CheckFields,
    scheme: &str,
    at: SocketAddr,
    path: Label<'_>,
    method: Option<Label<'_>>,
) -> Result<(), LabelError> {
    // Without a leading slash, a value like `@example.com/` would point the URL at another server.
    if !path.value.starts_with('/') {
        return Err(wrong(path, "use a path that begins with a slash, such as /health"));
    }
    if let Some(method) = method.filter(|m| !m.value.bytes().all(|b| b.is_ascii_alphabetic())) {
        return Err(wrong(method, "use a method such as GET or HEAD"));
    }
    check.http = Some(format!("{scheme}://{at}{}", path.value));
    check.method = method.map(|method| method.value.to_ascii_uppercase());
    // This check is saved to disk, and after a downgrade quorate 0.4 would follow its HTTP
    // redirects to any address. So disable redirects for all methods except GET and HEAD.
    check.disable_redirects = Some(!matches!(check.method.as_deref(), None | Some("GET" | "HEAD")));
    Ok(())
}

fn duration(label: Label<'_>) -> Result<Duration, LabelError> {
    let time = parse_duration(label.value).ok().filter(|time| !time.is_zero());
    time.ok_or_else(|| wrong_value(label, "use a time with a unit, such as 10s"))
}

/// The error for an invalid label. It becomes check output that all hosts see, so it omits the
/// value of an environment variable, which may be a secret.
fn wrong(label: Label<'_>, advice: &str) -> LabelError {
    match label.is_variable {
        true => LabelError::Invalid { label: label.name.to_string(), advice: advice.into() },
        false => wrong_value(label, advice),
    }
}

/// The error for an invalid label, quoting its value. Use it only for values that are no secret,
/// such as a duration, a status or a port.
fn wrong_value(label: Label<'_>, advice: &str) -> LabelError {
    let value: String = label.value.chars().take(100).collect();
    LabelError::InvalidValue { label: label.name.to_string(), value, advice: advice.into() }
}
