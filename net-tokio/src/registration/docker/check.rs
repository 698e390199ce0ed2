//! The check that the labels of a port ask for.

use std::{net::SocketAddr, time::Duration};

use quorate_agent::services::{CheckDefinition, CheckFields};
use quorate_catalog::record::CheckStatus;
use store::text::duration::parse_duration;

use super::labels::{Label, PortLabels};

/// The kinds of checks. Of several, the first one counts, as in Registrator.
const KINDS: [&str; 7] = ["http", "https", "cmd", "script", "ttl", "tcp", "grpc"];
/// Default time between two runs.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(10);

/// Takes the number in `SERVICE_CHECK_PORT`, and whether the label of the check names the service's
/// port. `None`: the check is meant for other ports.
type Locate<'a> = dyn Fn(Option<u16>, bool) -> Result<Option<SocketAddr>, PortError> + 'a;

/// Why a check cannot connect to a port.
#[derive(Debug, thiserror::Error)]
pub(super) enum PortError {
    #[error("publish the TCP port {0}, or name a published one in SERVICE_CHECK_PORT")]
    NotPublished(u16),
    #[error("port {0} is the agent's; check one of the container")]
    AgentPort(u16),
}

/// Which label is wrong, and what to do.
#[derive(Debug, thiserror::Error)]
pub(super) enum LabelError {
    #[error("{label} is not valid; {advice}")]
    Invalid { label: String, advice: String },
    #[error("{label}={value:?} is not valid; {advice}")]
    InvalidValue { label: String, value: String, advice: String },
    #[error("{label} may not run a command; use a HEALTHCHECK, or set docker.enable_script_checks")]
    ScriptsDisabled { label: String },
}

/// What a check is about.
pub(super) struct CheckTarget<'a> {
    /// Where the service listens.
    pub(super) at: SocketAddr,
    /// The ID of its container.
    pub(super) container: &'a str,
    /// Whether the check may run a command.
    pub(super) has_scripts: bool,
    /// Finds the address to connect to.
    pub(super) locate: &'a Locate<'a>,
}

/// Uses all labels about checks. `None`: they ask for no check.
pub(super) fn of(
    labels: &mut PortLabels<'_>,
    of: &CheckTarget<'_>,
) -> Result<Option<CheckFields>, LabelError> {
    let mut take = |key: &str| labels.take(&format!("check_{key}"));
    let kinds = KINDS.map(|kind| Some((kind, take(kind).filter(Label::is_on)?)));
    let methods = [take("http_method"), take("https_method")];
    let (interval, timeout, status) = (take("interval"), take("timeout"), take("initial_status"));
    let port = take("port");
    let is_on = |label: Option<Label<'_>>| Some(label?.is_on());
    let (grpc_use_tls, tls_skip_verify) =
        (is_on(take("grpc_use_tls")), is_on(take("tls_skip_verify")));
    // A service is removed with its container, and must not be removed before.
    take("deregister_after");
    let Some((kind, label)) = kinds.into_iter().flatten().min_by_key(|(_, l)| !l.is_for_port)
    else {
        // One that is left is probably the kind, with a mistake in its name.
        let advice = "use a check such as SERVICE_CHECK_HTTP or SERVICE_CHECK_TCP";
        return labels.any_for_check().map_or(Ok(None), |label| Err(wrong(label, advice)));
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
    let Some(at) = target(kind, label, port, of)? else { return Ok(None) };
    match kind {
        "http" => request(&mut check, "http", at, label, methods[0])?,
        "https" => request(&mut check, "https", at, label, methods[1].or(methods[0]))?,
        "ttl" => (check.ttl, check.interval) = (Some(duration(label)?), None),
        "tcp" => check.tcp = Some(at.to_string()),
        "grpc" => check.grpc = Some(at.to_string()),
        _ if !of.has_scripts => {
            return Err(LabelError::ScriptsDisabled { label: label.name.to_string() });
        }
        _ => {
            let command = label.value.replace("$SERVICE_IP", &at.ip().to_string());
            let command = command.replace("$SERVICE_PORT", &at.port().to_string());
            check.args = vec!["/bin/sh".into(), "-c".into(), command];
            check.docker_container_id = (kind == "cmd").then(|| of.container.to_owned());
        }
    }
    let whole = CheckDefinition::new(CheckFields { name: Some(kind.into()), ..check.clone() });
    match whole.map_or_else(|e| Some(e.to_string()), |whole| whole.probe.fault()) {
        Some(fault) => Err(wrong(label, &fault)),
        None => Ok(Some(check)),
    }
}

/// The address that a check is about. `port`: the label `SERVICE_CHECK_PORT`.
fn target(
    kind: &str,
    label: Label<'_>,
    port: Option<Label<'_>>,
    of: &CheckTarget<'_>,
) -> Result<Option<SocketAddr>, LabelError> {
    if kind == "ttl" || matches!(kind, "cmd" | "script") && port.is_none() {
        return Ok(Some(of.at));
    }
    let number = |port: Label<'_>| {
        let number = port.value.parse::<u16>().ok().filter(|number| *number != 0);
        number.ok_or_else(|| wrong_value(port, "use the number of a port inside the container"))
    };
    let found = (of.locate)(port.map(number).transpose()?, label.is_for_port);
    found.map_err(|e| wrong(port.unwrap_or(label), &e.to_string()))
}

fn request(
    check: &mut CheckFields,
    scheme: &str,
    at: SocketAddr,
    path: Label<'_>,
    method: Option<Label<'_>>,
) -> Result<(), LabelError> {
    // Anything else could name another host.
    if !path.value.starts_with('/') {
        return Err(wrong(path, "use a path that begins with a slash, such as /health"));
    }
    if let Some(method) = method.filter(|m| !m.value.bytes().all(|b| b.is_ascii_alphabetic())) {
        return Err(wrong(method, "use a method such as GET or HEAD"));
    }
    check.http = Some(format!("{scheme}://{at}{}", path.value));
    check.method = method.map(|method| method.value.to_ascii_uppercase());
    // Version 0.4 follows the redirects of a saved check to any address.
    check.disable_redirects = Some(!matches!(check.method.as_deref(), None | Some("GET" | "HEAD")));
    Ok(())
}

fn duration(label: Label<'_>) -> Result<Duration, LabelError> {
    let time = parse_duration(label.value).ok().filter(|time| !time.is_zero());
    time.ok_or_else(|| wrong_value(label, "use a time with a unit, such as 10s"))
}

/// All hosts see this text, so it does not have the value of a variable.
fn wrong(label: Label<'_>, advice: &str) -> LabelError {
    match label.is_variable {
        true => LabelError::Invalid { label: label.name.to_string(), advice: advice.into() },
        false => wrong_value(label, advice),
    }
}

/// The same with the value, for a time, a status or a port.
fn wrong_value(label: Label<'_>, advice: &str) -> LabelError {
    let value: String = label.value.chars().take(100).collect();
    LabelError::InvalidValue { label: label.name.to_string(), value, advice: advice.into() }
}
