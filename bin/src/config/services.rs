//! Reads the definitions of services and checks in configuration files.

use net_tokio::catalog::locality::{Localities, Locality};
use net_tokio::services::{
    CheckDefinition, CheckFields, PortFields, ServiceDefinition, ServiceFields, proxy_settings,
};
use serde_json::json;
use store::{shape, text::Tree};

use super::{
    error::{ConfigError, Place},
    ignored::{self, Ignored},
    key::{
        Found,
        KeyBinding::{List, Objects, One},
        Keys, key,
    },
    settings::{Settings, check_inside},
    value::Secret,
};

/// The reader for keys that are accepted but unused: it discards the value.
fn skip<S>(_: &mut S, _: Found<'_>) -> Result<(), ConfigError> {
    Ok(())
}

/// A service as a file defines it.
#[derive(Default)]
struct Service {
    fields: ServiceFields,
    localities: Localities,
    /// The key `tag`, with which older versions of Consul gave a service a single tag.
    tag: Option<String>,
    /// The key `proxy_destination` of older versions of Consul: the service behind this proxy.
    destination: Option<String>,
    /// The ACL tokens of the service and of its sidecar.
    tokens: Vec<Secret>,
    /// The byte offsets of the service's checks in the file.
    checks_at: Vec<usize>,
    /// The ignored keys of this service, each with its group in the table of ignored keys, its name
    /// and its value.
    idle: Vec<(&'static Ignored, String, Tree)>,
}

/// The keys of a `service` block. Only those that [`ServiceFields`] does not handle are listed
/// here.
#[rustfmt::skip]
const SERVICE: Keys<Service> = (&[
    key("check", Objects(add_own_checks)),
    key("checks", Objects(add_own_checks)),
    key("connect", Objects(add_connect)),
    key("locality", Objects(add_locality)),
    key("namespace", Objects(refuse)),
    key("partition", Objects(refuse)),
    key("ports", Objects(add_ports)),
    key("proxy", Objects(add_proxy)),
    // `proxy_destination` and `tag` are keys of older versions of Consul.
    key("proxy_destination", One(|s| &mut s.destination)),
    key("tag", One(|s| &mut s.tag)),
    key("token", Objects(add_token)),
], |service| Some(&mut service.fields));

/// The `connect` block of a service definition.
#[derive(Default)]
struct Connect {
    native: Option<bool>,
    unit: Option<String>,
    user: Option<String>,
    sidecar: Option<Service>,
    /// Whether the service asks for a managed proxy, which older versions of Consul started.
    has_managed: bool,
}

const CONNECT: Keys<Connect> = (
    &[
        key("native", One(|c| &mut c.native)),
        key("proxy", Objects(add_managed)),
        key("sidecar_service", Objects(add_sidecar)),
        key("unit", One(|c| &mut c.unit)),
        key("user", One(|c| &mut c.user)),
    ],
    |_| None,
);

/// The keys of a `check` block. Only those that [`CheckFields`] does not handle are listed here.
#[rustfmt::skip]
const CHECK: Keys<CheckFields> = (&[
    key("namespace", Objects(refuse)),
    key("partition", Objects(refuse)),
    key("shell", Objects(skip)),
    key("token", Objects(skip)),
    // `script` and `scriptargs` are what older versions of Consul had in place of `args`.
    key("script", Objects(add_script)),
    key("scriptargs", List(|c| &mut c.args)),
], |check| Some(check));

/// Adds the definitions in `service` or `services`.
pub(super) fn add_services(settings: &mut Settings, found: Found<'_>) -> Result<(), ConfigError> {
    let source = found.source;
    for (at, service) in found.each("service", SERVICE)? {
        let service = service.complete();
        for (idle, name, value) in service.idle {
            settings.ignore(idle, name, &value);
        }
        let fields = service.fields;
        let place = source.place(at);
        let mut usable = fields.clone();
        // Only warn, because older versions accepted invalid named ports.
        if let Err(why) = fields.named_ports() {
            settings.warnings.push(format!("{place}: only the default port is used: {why}"));
            usable.port = fields.default_port();
            usable.ports = Vec::new();
        }
        let wrong = |what| ConfigError::Definition { place: place.clone(), what };
        let definition = ServiceDefinition::new(usable).map_err(wrong)?;
        let definition = definition.with_localities(&service.localities);
        for token in service.tokens {
            let all = [&definition].into_iter().chain(definition.sidecar.as_deref());
            let names = all.map(|one| one.record.name.to_ascii_lowercase());
            settings.service_tokens.extend(names.map(|name| (token.clone(), name)));
        }
        let id = definition.id.clone();
        let number = settings.services.len();
        if let Some((first, index)) = settings.defined.services.get(&id) {
            // An identical definition is no conflict: it may be a copy, or its file was read twice.
            if settings.services[*index] == definition {
                continue;
            }
            return Err(ConfigError::SameId { place, what: "service", id, first: first.clone() });
        }
        // An unsupported proxy feature or an invalid upstream only causes a warning, because older
        // versions of quorate started with them.
        if let Some(why) = definition.missing_feature() {
            settings.warnings.push(format!("{place}: Envoy cannot work for '{id}': {why}"));
        } else if let Some(why) = definition.invalid_upstream() {
            settings.warnings.push(format!("{place}: an upstream of '{id}' is not valid: {why}"));
        }
        settings.services.push(definition);
        settings.given_services.push((fields, service.localities));
        settings.defined.services.insert(id, (place, number));
        for (index, at) in service.checks_at.into_iter().enumerate() {
            define_check(settings, source.place(at), (Some(number), index))?;
        }
    }
    Ok(())
}

/// Notes where a check is defined.
///
/// # Errors
/// [`ConfigError::SameId`]: another check has the same ID.
fn define_check(
    settings: &mut Settings,
    place: Place,
    index: (Option<usize>, usize),
) -> Result<(), ConfigError> {
    let definition = |(service, index): (Option<usize>, usize)| match service {
        Some(service) => &settings.services[service].checks[index],
        None => &settings.checks[index],
    };
    let id = definition(index).id.clone();
    let new = definition(index);
    match settings.defined.checks.get(&id) {
        Some((_, old)) if definition(*old) == new => {}
        Some((first, _)) => {
            let first = first.clone();
            return Err(ConfigError::SameId { place, what: "check", id, first });
        }
        None => {
            if let Some(why) = new.probe.fault() {
                // A check with an unusable target only causes a warning, because older versions of
                // quorate started with it.
                let warning = format!("{place}: the check '{id}' can never pass: {why}");
                settings.warnings.push(warning);
            }
            settings.defined.checks.insert(id, (place, index));
        }
    }
    Ok(())
}

/// Adds the definitions in `check` or `checks` at the top of a file.
pub(super) fn add_checks(settings: &mut Settings, found: Found<'_>) -> Result<(), ConfigError> {
    let source = found.source;
    for (at, fields) in found.each("check", CHECK)? {
        let place = source.place(at);
        let wrong = |what| ConfigError::Definition { place: place.clone(), what };
        settings.checks.push(CheckDefinition::new(fields).map_err(wrong)?);
        define_check(settings, place, (None, settings.checks.len() - 1))?;
    }
    Ok(())
}

fn add_own_checks(service: &mut Service, found: Found<'_>) -> Result<(), ConfigError> {
    for (at, check) in found.each("check", CHECK)? {
        service.checks_at.push(at);
        service.fields.checks.push(check);
    }
    Ok(())
}

/// Reads the token of a service. A value of the wrong type is ignored, as older versions did.
fn add_token(service: &mut Service, found: Found<'_>) -> Result<(), ConfigError> {
    let mut token = None::<Secret>;
    let _ = found.store(One(|token| token), &mut token);
    service.tokens.extend(token);
    Ok(())
}

#[derive(Default)]
struct LocalityFields {
    region: Option<String>,
    zone: Option<String>,
}

const LOCALITY: Keys<LocalityFields> =
    (&[key("region", One(|l| &mut l.region)), key("zone", One(|l| &mut l.zone))], |_| None);

fn add_locality(service: &mut Service, found: Found<'_>) -> Result<(), ConfigError> {
    let mut given = LocalityFields::default();
    Found { name: "service.locality", ..found }.read(LOCALITY, &mut given)?;
    service.localities.service = Locality::new(given.region.as_deref(), given.zone.as_deref());
    Ok(())
}

/// Reads the `ports` list of a service that has several named ports.
fn add_ports(service: &mut Service, found: Found<'_>) -> Result<(), ConfigError> {
    let ports = found.each::<PortFields>("service.ports", (&[], |p| Some(p)))?;
    service.fields.ports.extend(ports.into_iter().map(|(_, port)| port));
    Ok(())
}

/// Refuses a namespace or partition other than the default one. quorate has neither, so everybody
/// would see what was meant to be isolated.
fn refuse<S>(_: &mut S, found: Found<'_>) -> Result<(), ConfigError> {
    if found.value.is_default() {
        return Ok(());
    }
    let name = found.name.rsplit('.').next().unwrap_or_default();
    let place = found.source.place(found.at);
    Err(ConfigError::Protection(vec![format!("{name} ({place})")]))
}

/// Reads the old `script` key of a check: a command line that a shell runs.
fn add_script(check: &mut CheckFields, found: Found<'_>) -> Result<(), ConfigError> {
    let mut script = None::<String>;
    found.store(One(|script| script), &mut script)?;
    if let Some(script) = script {
        let [shell, flag] = quorate_host::process::SHELL;
        check.args = vec![shell.into(), flag.into(), script];
    }
    Ok(())
}

/// Reads the settings of a proxy.
fn add_proxy(service: &mut Service, found: Found<'_>) -> Result<(), ConfigError> {
    check_inside(found.source, "service.proxy", found.at, &found.value)?;
    let settings = proxy_settings(found.value.single().json(&["upstreams", "paths"]));
    // Convert quoted numbers, because Consul accepts a port such as `"8080"` in files.
    let mut typed = settings.clone();
    let is_whole = shape::PROXY.repair("", &mut typed).is_none_or(|found| found.is_converted);
    let settings = if is_whole { typed } else { settings };
    if settings.as_object().is_some_and(|settings| !settings.is_empty()) {
        service.fields.proxy = Some(settings.to_string());
    }
    Ok(())
}

fn add_connect(service: &mut Service, found: Found<'_>) -> Result<(), ConfigError> {
    let mut connect = Connect::default();
    Found { name: "service.connect", ..found }.read(CONNECT, &mut connect)?;
    service.fields.native = connect.native.unwrap_or_default();
    service.fields.unit = connect.unit;
    service.fields.user = connect.user;
    if connect.has_managed {
        service.idle.push((&ignored::CONNECT, "service.connect.proxy".into(), Tree::Bool(true)));
    }
    if let Some(sidecar) = connect.sidecar {
        service.idle.extend(sidecar.idle);
        service.localities.sidecar = sidecar.localities.service;
        service.tokens.extend(sidecar.tokens);
        service.fields.sidecar = Some(Box::new(sidecar.fields));
    }
    Ok(())
}

fn add_managed(connect: &mut Connect, _: Found<'_>) -> Result<(), ConfigError> {
    connect.has_managed = true;
    Ok(())
}

/// Reads `sidecar_service`. An empty object means a sidecar proxy with all defaults.
fn add_sidecar(connect: &mut Connect, found: Found<'_>) -> Result<(), ConfigError> {
    let mut sidecar = Service::default();
    Found { name: "service.connect.sidecar_service", ..found }.read(SERVICE, &mut sidecar)?;
    connect.sidecar = Some(sidecar.complete());
    Ok(())
}

impl Service {
    /// Moves the values of Consul's old keys `tag` and `proxy_destination` into today's fields.
    fn complete(mut self) -> Self {
        if self.fields.tags.is_empty() {
            self.fields.tags.extend(self.tag.take());
        }
        if let Some(name) = self.destination.take()
            && self.fields.proxy.is_none()
        {
            let settings = json!({ "DestinationServiceName": name });
            self.fields.proxy = Some(settings.to_string());
        }
        self
    }
}

#[cfg(test)]
mod tests;
