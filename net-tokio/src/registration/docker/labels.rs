//! Parses a container's labels and environment variables that begin with `SERVICE_`, for the agent
//! and for `quorate services suggest`.

use std::collections::{BTreeMap, BTreeSet};

/// One `SERVICE_*` label or environment variable of a container.
#[derive(Clone, Copy, Debug)]
pub(super) struct Label<'a> {
    /// The full name, such as `SERVICE_80_NAME`, for messages.
    pub(super) name: &'a str,
    pub(super) value: &'a str,
    /// Whether the name includes a port, as `SERVICE_80_NAME` does.
    pub(super) is_for_port: bool,
    /// Whether this is an environment variable, whose value may be a secret.
    pub(super) is_variable: bool,
}

impl Label<'_> {
    /// Whether the value counts as true.
    pub(super) fn is_on(&self) -> bool {
        !["false", "0", "no", "off"].iter().any(|no| self.value.eq_ignore_ascii_case(no))
    }
}

/// The `SERVICE_` labels and variables of a container. `SERVICE_80_NAME` has the key `(Some(80),
/// "name")`, and `SERVICE_NAME` the key `(None, "name")`.
#[derive(Debug)]
pub struct Labels<'a>(BTreeMap<(Option<u16>, String), Label<'a>>);

impl<'a> Labels<'a> {
    /// Collects the `SERVICE_*` entries of a container's environment (`NAME=VALUE`) and labels. A
    /// label overrides an environment variable with the same name.
    pub fn new(env: &'a [String], labels: &'a BTreeMap<String, String>) -> Self {
        let variables = env.iter().filter_map(|pair| Some((pair.split_once('=')?, true)));
        let labels = labels.iter().map(|(name, value)| ((&**name, &**value), false));
        let all = variables.chain(labels).filter_map(|((name, value), is_variable)| {
            let rest = name.strip_prefix("SERVICE_")?;
            let split =
                rest.split_once('_').and_then(|(port, key)| Some((port.parse().ok()?, key)));
            let (port, key) = split.map_or((None, rest), |(port, key)| (Some(port), key));
            let label =
                Label { name, value: value.trim(), is_for_port: port.is_some(), is_variable };
            Some(((port, key.to_ascii_lowercase()), label))
        });
        Self(all.collect())
    }

    /// The ports that have a `SERVICE_<port>_NAME`.
    pub(super) fn named_ports(&self) -> BTreeSet<u16> {
        let named = self.0.iter().filter(|((_, key), l)| key == "name" && !l.value.is_empty());
        named.filter_map(|((port, _), _)| *port).collect()
    }

    /// Whether the container has a `SERVICE_NAME` or any `SERVICE_<port>_NAME`.
    pub(super) fn has_name(&self) -> bool {
        self.0.keys().any(|(_, key)| key == "name")
    }

    /// The labels that apply to a port inside the container. Port 0 selects those that name no
    /// port. A label for the port overrides a general one, and an empty value counts as unset.
    pub fn of_port(&self, port: u16) -> PortLabels<'a> {
        let valid = self.0.iter().filter(|((of, _), _)| of.is_none_or(|of| of == port));
        let mut rest: BTreeMap<_, _> = valid.map(|((_, key), l)| (key.clone(), *l)).collect();
        rest.retain(|_, label| !label.value.is_empty());
        // Commas separate tags, and `\,` is a literal comma.
        let tags = rest.remove("tags").map_or("", |label| label.value).replace("\\,", "\0");
        let tags = tags.split(',').map(|tag| tag.trim().replace('\0', ","));
        let name = rest.remove("name");
        PortLabels {
            name: name.map(|label| label.value),
            has_own_name: name.is_some_and(|label| label.is_for_port),
            id: rest.remove("id").map(|label| label.value),
            tags: tags.filter(|tag| !tag.is_empty()).collect(),
            is_ignored: rest.remove("ignore").is_some_and(|label| label.is_on()),
            port,
            rest,
        }
    }
}

/// The `SERVICE_*` labels and environment variables that apply to one port of a container.
#[derive(Debug)]
pub struct PortLabels<'a> {
    /// The service name from `SERVICE_NAME`.
    pub name: Option<&'a str>,
    /// Whether the name is for this port alone, as in `SERVICE_80_NAME`.
    pub has_own_name: bool,
    /// The service ID from `SERVICE_ID`.
    pub id: Option<&'a str>,
    /// The tags from `SERVICE_TAGS`.
    pub tags: Vec<String>,
    /// Whether `SERVICE_IGNORE` excludes the port from registration.
    pub is_ignored: bool,
    port: u16,
    /// The labels that nothing has consumed yet. Those that remain can become metadata.
    rest: BTreeMap<String, Label<'a>>,
}

impl<'a> PortLabels<'a> {
    /// The service name for this port: the name from the labels, or else `default`. If the
    /// container has several ports (`has_several`), `-PORT` is appended unless the label is
    /// specific to this port.
    pub fn service_name(&self, default: &str, has_several: bool) -> String {
        let name = self.name.unwrap_or(default);
        if has_several && !self.has_own_name {
            format!("{name}-{}", self.port)
        } else {
            name.into()
        }
    }

    /// Whether the labels ask for a health check.
    pub fn has_check(&self) -> bool {
        self.any_for_check().is_some()
    }

    /// Removes and returns the label with this key, such as `check_http`.
    pub(super) fn take(&mut self, key: &str) -> Option<Label<'a>> {
        self.rest.remove(key)
    }

    /// The label `SERVICE_NETWORK`, which chooses the network of the service's address.
    pub(super) fn network(&self) -> Option<Label<'a>> {
        self.rest.get("network").copied()
    }

    /// Any remaining `SERVICE_CHECK_*` label.
    pub(super) fn any_for_check(&self) -> Option<Label<'a>> {
        self.rest.iter().find(|(key, _)| key.starts_with("check_")).map(|(_, label)| *label)
    }

    /// Turns the remaining labels into service metadata, which all hosts can read. Environment
    /// variables may be secrets, so only those listed in `env_meta` are included. `warn` gets a
    /// message about each label that is left out.
    pub fn meta(&self, env_meta: &[String], warn: &mut dyn FnMut(String)) -> Vec<(String, String)> {
        let is_plain = |b: u8| b.is_ascii_alphanumeric() || b == b'-' || b == b'_';
        let mut meta = Vec::new();
        for (key, &Label { name, value, is_variable, .. }) in &self.rest {
            let is_private = is_variable && !env_meta.iter().any(|k| k.eq_ignore_ascii_case(key));
            let why = if key.starts_with("check_") {
                "no check has this setting; see docs/registration.md for their names"
            } else if is_private && key == "network" {
                continue;
            } else if is_private {
                "a variable can be a secret; if all hosts may see it as metadata, use a label, or \
                 add its key to docker.env_meta"
            } else if !(1..=128).contains(&key.len()) || !key.bytes().all(is_plain) {
                "a key of metadata has up to 128 letters, digits, dashes and underscores"
            } else if value.len() > 512 {
                "a value of metadata has up to 512 bytes"
            } else if meta.len() == 64 {
                "a service has up to 64 keys of metadata"
            } else {
                meta.push((key.clone(), value.to_owned()));
                continue;
            };
            warn(format!("{name} is ignored: {why}"));
        }
        meta
    }
}
