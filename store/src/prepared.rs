//! Prepared queries: stored lookups of the instances of a service, which clients execute by name or
//! ID over HTTP and DNS.
//!
//! A template answers for all names that have its name as a prefix. In its strings, `${name.full}`,
//! `${name.prefix}`, `${name.suffix}` and `${match(1)}` stand for parts of the requested name, and
//! `$${` for `${`.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
};

use regex::bytes::Regex;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    debug::shows,
    limits::{LimitError, MAX_NAME_BYTES, check_length},
    text::pattern::{Budget, PatternError},
};

/// The only kind of template.
pub(crate) const BY_PREFIX: &str = "name_prefix_match";
/// Memory for the compiled regular expressions of all templates, in bytes. Further ones are
/// compiled for each use.
const PATTERN_CACHE_BYTES: usize = 32 << 20;
/// Maximum total size of the text that the `${...}` expressions of a template expand to, in bytes.
const MAX_INSERTED_BYTES: usize = 64 << 10;

/// A prepared query. Its JSON is that of Consul.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Prepared {
    /// A UUID.
    #[serde(rename = "ID")]
    pub id: String,
    /// The name by which clients execute the query. It is case-insensitive.
    pub name: String,
    /// The ID of a session at whose end the query is deleted, or empty.
    pub session: String,
    /// The ACL token with whose permissions the query runs. Servers hold its secret here, and the
    /// copies on agents only its accessor ID. If it is empty, the client's token is used.
    pub token: String,
    /// Whether the query is a template.
    pub template: Template,
    /// Which service instances the query returns.
    pub service: Wanted,
    /// Settings for DNS.
    #[serde(rename = "DNS")]
    pub dns: Dns,
}

/// The settings of a query template, which answers for all names with a prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Template {
    /// `name_prefix_match`, or empty if the query is not a template.
    #[serde(rename = "Type")]
    pub kind: String,
    /// A regular expression for the requested name. `${match(N)}` inserts its groups.
    pub regexp: String,
    /// Whether to drop tags that are empty after the template is filled in.
    pub remove_empty_tags: bool,
}

/// Which instances a query finds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Wanted {
    /// The name of the service.
    pub service: String,
    /// The datacenters to try if the local datacenter has no healthy instance.
    pub failover: Failover,
    /// Whether instances with warnings are left out.
    pub only_passing: bool,
    /// The IDs of health checks whose status is ignored.
    #[serde(rename = "IgnoreCheckIDs")]
    pub ignore_check_ids: Option<Vec<String>>,
    /// The instances nearest to this node come first. `_agent` means the agent that got the
    /// request.
    pub near: String,
    /// Tags that an instance must have. A tag that begins with `!` must be absent.
    pub tags: Option<Vec<String>>,
    /// Metadata that the instance's node must have.
    pub node_meta: Option<BTreeMap<String, String>>,
    /// Metadata that the instance must have.
    pub service_meta: Option<BTreeMap<String, String>>,
    /// Consul's `Connect` flag, which asks for the service's mesh endpoints.
    pub connect: bool,
}

/// The datacenters to try if the local one has no healthy instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Failover {
    /// Number of the nearest datacenters that are asked first.
    pub nearest_n: u32,
    /// The datacenters to try after the nearest ones, in this order.
    pub datacenters: Option<Vec<String>>,
    /// Further datacenters to try, in the form that newer clients send instead of `datacenters`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub targets: Vec<FailoverTarget>,
}

/// One datacenter to try if the local one has no healthy instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FailoverTarget {
    /// The name of the datacenter.
    pub datacenter: String,
}

/// Settings for DNS.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Dns {
    /// The TTL of DNS answers, such as `10s`. Empty: the TTL that is configured for the service.
    #[serde(rename = "TTL")]
    pub ttl: String,
}

/// The compiled regular expression of a template.
#[derive(Debug)]
pub(crate) struct Pattern {
    regex: Regex,
    /// An estimate of the compiled expression's memory.
    bytes: usize,
}

// `Debug` omits the token.
shows!(Prepared { id, name });

impl Failover {
    /// The failover datacenters that the query names explicitly, in order.
    pub fn listed(&self) -> impl Iterator<Item = &str> {
        let names = self.datacenters.iter().flatten().map(String::as_str);
        names.chain(self.targets.iter().map(|t| t.datacenter.as_str()))
    }
}

impl Prepared {
    /// Whether the query is a template, which answers for all names that begin with its own.
    pub const fn is_template(&self) -> bool {
        !self.template.kind.is_empty()
    }

    /// The name that ACL rules for queries match. `None` for an unnamed query, which anybody may
    /// use who knows its ID.
    pub(crate) fn ruled_name(&self) -> Option<&str> {
        if self.name.is_empty() && !self.is_template() { None } else { Some(&self.name) }
    }

    /// The key under which the query's name is unique: the name in lower case. `None` for an
    /// unnamed query.
    pub(crate) fn place(&self) -> Option<String> {
        self.ruled_name().map(str::to_ascii_lowercase)
    }

    pub(crate) fn pattern(&self, mut budget: Budget) -> Result<Option<Pattern>, PatternError> {
        // Only the expression of a template is used, and was checked when it was written.
        if !self.is_template() || self.template.regexp.is_empty() {
            return Ok(None);
        }
        let regex = budget.compile(&self.template.regexp)?;
        Ok(Some(Pattern { regex, bytes: budget.used() }))
    }

    /// The query that results from filling in this template for the requested `name`.
    pub(crate) fn filled(
        &self,
        name: &str,
        pattern: Option<&Pattern>,
    ) -> Result<Self, TemplateError> {
        let parts = pattern.and_then(|pattern| pattern.regex.captures(name.as_bytes()));
        let value = |expression: &str| match expression {
            "name.full" => Some(name),
            "name.prefix" => Some(self.name.as_str()),
            "name.suffix" => Some(name.get(self.name.len()..).unwrap_or_default()),
            "agent.segment" => Some(""),
            _ => {
                let number = expression.strip_prefix("match")?.trim_start().strip_prefix('(')?;
                let number: i64 = number.strip_suffix(')')?.trim().parse().ok()?;
                let part = parts.as_ref().zip(usize::try_from(number).ok());
                let part = part.and_then(|(parts, number)| parts.get(number));
                Some(part.and_then(|part| name.get(part.range())).unwrap_or_default())
            }
        };
        let inserted = Cell::new(0);
        let read = |expression: &str| {
            let text: &str = value(expression)?;
            inserted.set(inserted.get() + text.len());
            Some(if inserted.get() > MAX_INSERTED_BYTES { "" } else { text })
        };
        let mut service = serde_json::to_value(&self.service)?;
        fill(&mut service, "Service", &read)?;
        if inserted.get() > MAX_INSERTED_BYTES {
            return Err(TemplateError::TooLarge(inserted.get()));
        }
        let mut service: Wanted = serde_json::from_value(service)?;
        if self.template.remove_empty_tags {
            service.tags.iter_mut().for_each(|tags| tags.retain(|tag| !tag.is_empty()));
        }
        Ok(Self { service, ..self.clone() })
    }
}

/// Replaces the `${...}` expressions in all strings of a value. `place` is the value's path, for
/// error messages.
fn fill<'a>(
    value: &mut Value,
    place: &str,
    read: &impl Fn(&str) -> Option<&'a str>,
) -> Result<(), TemplateError> {
    match value {
        Value::String(text) => *text = expand(text, place, read)?,
        Value::Array(all) => {
            for (n, value) in all.iter_mut().enumerate() {
                fill(value, &format!("{place}[{n}]"), read)?;
            }
        }
        Value::Object(all) => {
            for (name, value) in all {
                fill(value, &format!("{place}.{name}"), read)?;
            }
        }
        _ => {}
    }
    Ok(())
}

fn expand<'a>(
    text: &str,
    place: &str,
    read: &impl Fn(&str) -> Option<&'a str>,
) -> Result<String, TemplateError> {
    let mut all = String::new();
    let mut rest = text;
    while let Some((head, tail)) = rest.split_once("${") {
        if let Some(head) = head.strip_suffix('$') {
            all.extend([head, "${"]);
            rest = tail;
            continue;
        }
        let (expression, tail) = tail
            .split_once('}')
            .ok_or_else(|| TemplateError::Unclosed { place: place.into(), text: text.into() })?;
        let found = read(expression.trim()).ok_or_else(|| TemplateError::UnknownExpression {
            place: place.into(),
            expression: expression.into(),
        })?;
        all.extend([head, found]);
        rest = tail;
    }
    Ok(all + rest)
}

/// Why a template cannot be rendered for a name.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TemplateError {
    #[error("{place}: {text:?} lacks a '}}'")]
    Unclosed { place: String, text: String },
    #[error(
        "{place}: {expression:?} is unknown; use name.full, name.prefix, name.suffix, match(1) \
         or agent.segment"
    )]
    UnknownExpression { place: String, expression: String },
    #[error("the template inserts {0} bytes; the limit is {MAX_INSERTED_BYTES}")]
    TooLarge(usize),
    #[error(transparent)]
    Name(#[from] LimitError),
    #[error(transparent)]
    Pattern(#[from] PatternError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

/// Why a prepared query cannot be executed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotPrepared {
    /// No query has this name or ID. The text is Consul's, because clients match on it.
    #[error("Query not found")]
    Unknown,
    /// This agent has not received the prepared queries from a server yet.
    #[error("this agent has not received the prepared queries from a server yet; see its log")]
    NoCopy,
    /// A template was requested by its ID, but can only be filled in for a name.
    #[error("this query is a template; use a name that begins with {0:?} instead of its ID")]
    Template(String),
    /// The template cannot be filled in, for example because another version of quorate has stored
    /// it with an expression that this version does not know.
    #[error("the query cannot be used: {0}")]
    Wrong(String),
}

/// All prepared queries of a cluster.
#[derive(Debug, Default)]
pub struct Queries {
    all: BTreeMap<String, (Prepared, Option<Pattern>)>,
    /// Estimated memory of the compiled regular expressions in `all`, in bytes.
    pattern_bytes: usize,
    /// The [`reversed`] names of all queries except templates, for finding names by their suffix.
    endings: BTreeSet<String>,
    /// The ID of each query by its lower-case name, see [`Prepared::place`].
    places: BTreeMap<String, String>,
}

/// A name in lower case from back to front, so that names with the same end sort together.
fn reversed(name: &str) -> String {
    name.to_ascii_lowercase().chars().rev().collect()
}

impl Queries {
    pub(crate) fn set(&mut self, id: &str, new: Option<Prepared>) {
        let bytes = |pattern: &Option<Pattern>| pattern.as_ref().map_or(0, |p| p.bytes);
        if let Some((old, pattern)) = self.all.remove(id) {
            self.pattern_bytes -= bytes(&pattern);
            self.endings.remove(&reversed(&old.name));
            old.place().and_then(|place| self.places.remove(&place));
        }
        if let Some(new) = new {
            self.places.extend(new.place().map(|place| (place, id.to_owned())));
            if !new.is_template() {
                self.endings.insert(reversed(&new.name));
            }
            let has_room = self.pattern_bytes < PATTERN_CACHE_BYTES;
            let pattern = if has_room { new.pattern(Budget::STORED).ok().flatten() } else { None };
            self.pattern_bytes += bytes(&pattern);
            self.all.insert(id.to_owned(), (new, pattern));
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Prepared> {
        self.all.values().map(|(query, _)| query)
    }

    /// The ID of the query with this lower-case name.
    pub(crate) fn at(&self, place: &str) -> Option<&str> {
        self.places.get(place).map(String::as_str)
    }

    /// Whether any query is bound to this session.
    #[doc(hidden)]
    pub fn is_bound_to(&self, session: &str) -> bool {
        self.iter().any(|query| query.session.eq_ignore_ascii_case(session))
    }

    /// Whether the name of any query ends with `.NAME`, so that `name` is a parent of it in DNS.
    #[must_use]
    pub fn has_below(&self, name: &str) -> bool {
        let end = reversed(name) + ".";
        self.endings.range(end.clone()..).next().is_some_and(|next| next.starts_with(&end))
    }

    /// Looks up a query by its ID or name. If several templates match the name, the one with the
    /// longest prefix is filled in and returned.
    ///
    /// # Errors
    /// Fails if no query matches, or if a template is requested by its ID or cannot be filled in.
    pub fn find(&self, name: &str) -> Result<Prepared, NotPrepared> {
        let lower = name.to_ascii_lowercase();
        if let Some((query, _)) = self.all.get(&lower) {
            return match query.is_template() {
                true => Err(NotPrepared::Template(query.name.clone())),
                false => Ok(query.clone()),
            };
        }
        let beginnings = (0..=lower.len()).rev().filter_map(|end| lower.get(..end));
        let mut named = beginnings.filter_map(|start| self.all.get(self.at(start)?));
        let fits =
            |(query, _): &&(Prepared, _)| query.is_template() || query.name.len() == name.len();
        match named.find(fits).ok_or(NotPrepared::Unknown)? {
            (query, pattern) if query.is_template() => {
                let checked = check_length("the name", name, MAX_NAME_BYTES);
                let filled = checked.map_err(TemplateError::from).and_then(|()| match pattern {
                    Some(pattern) => query.filled(name, Some(pattern)),
                    None => query.filled(name, query.pattern(Budget::STORED)?.as_ref()),
                });
                filled.map_err(|e| NotPrepared::Wrong(e.to_string()))
            }
            (query, _) => Ok(query.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn template(name: &str, regexp: &str, tags: &[&str]) -> Prepared {
        let tags = Some(tags.iter().map(|tag| (*tag).to_owned()).collect());
        Prepared {
            id: format!("id-{name}"),
            name: name.into(),
            template: Template {
                kind: BY_PREFIX.into(),
                regexp: regexp.into(),
                remove_empty_tags: false,
            },
            service: Wanted { service: "${name.full}".into(), tags, ..Wanted::default() },
            ..Prepared::default()
        }
    }

    #[test]
    fn only_a_template_has_its_expression_compiled() {
        let mut query = template("", "a+", &[]);
        assert!(query.pattern(Budget::STORED).unwrap().is_some());
        query.template.kind.clear();
        assert!(query.pattern(Budget::STORED).unwrap().is_none());
    }

    /// The expected texts match what Consul returns, as recorded in tests/consul/queries.txt.
    #[test]
    fn texts_of_a_template_contain_parts_of_the_name() {
        for (text, want) in [
            ("${match(1)}", Ok("a")),
            ("${ match( 2 ) }", Ok("bc")),
            ("${match(9)}${match(-1)}", Ok("")),
            ("x${name.prefix}y${name.suffix}", Ok("xGeo-yabc")),
            ("$${match(1)}", Ok("${match(1)}")),
            ("$match}", Ok("$match}")),
            ("${agent.segment}", Ok("")),
            ("${match(1)", Err("Service.Tags[0]: \"${match(1)\" lacks a '}'")),
            ("${1 + 2}", Err("Service.Tags[0]: \"1 + 2\" is unknown; use name.full, ")),
            ("${name}", Err("Service.Tags[0]: \"name\" is unknown; use name.full, ")),
        ] {
            let query = template("Geo-", "^geo-(.)(.*)$", &[text]);
            let found = query.filled("geo-abc", query.pattern(Budget::NEW).unwrap().as_ref());
            match (found, want) {
                (Ok(found), Ok(want)) => {
                    assert_eq!(found.service.tags, Some(vec![want.to_owned()]), "{text}");
                    assert_eq!(found.service.service, "geo-abc");
                }
                (Err(found), Err(want)) => assert!(found.to_string().starts_with(want), "{found}"),
                (found, _) => panic!("{text}: {found:?}"),
            }
        }
        let mut query = template("", "", &["", "${match(0)}", "a"]);
        query.template.remove_empty_tags = true;
        assert_eq!(query.filled("x", None).unwrap().service.tags, Some(vec!["a".to_owned()]));
    }

    #[test]
    fn templates_answer_when_their_patterns_do_not_fit_into_the_cache() {
        let mut all = Queries::default();
        // A pattern of this size is refused in a new query, but an earlier version may have stored
        // one.
        let large = format!(r"^q\d+-([a-z]+){}$", "(x)?".repeat(200));
        for n in 0..20 {
            let query = template(&format!("q{n}-"), &large, &["${match(1)}"]);
            assert!(query.pattern(Budget::NEW).is_err());
            all.set(&n.to_string(), Some(query));
        }
        assert!(all.all["0"].1.is_some() && all.all["19"].1.is_none());
        for name in ["q0-eu", "q19-eu"] {
            assert_eq!(all.find(name).unwrap().service.tags, Some(vec!["eu".to_owned()]));
        }
        (0..20).for_each(|n| all.set(&n.to_string(), None));
        assert_eq!(all.pattern_bytes, 0);
    }

    #[test]
    fn the_longest_name_counts() {
        let mut all = Queries::default();
        let named = |name: &str, id: &str| Prepared {
            id: id.into(),
            name: name.into(),
            ..Prepared::default()
        };
        let queries = [
            template("", "", &[]),
            template("geo-", "", &[]),
            named("Geo-Db", "1"),
            named("", "2"),
        ];
        for query in queries {
            all.set(&query.id.clone(), Some(query));
        }
        for (name, want) in [
            ("geo-db", Ok("1")),
            ("GEO-x", Ok("id-geo-")),
            ("geo-db-2", Ok("id-geo-")),
            ("geo", Ok("id-")),
            ("é", Ok("id-")),
            ("2", Ok("2")),
            ("id-geo-", Err(NotPrepared::Template("geo-".into()))),
        ] {
            assert_eq!(all.find(name).map(|q| q.id), want.map(str::to_owned), "{name}");
        }
        all.set("3", Some(named("A.B", "3")));
        assert_eq!(
            ["b", "B", "a", "a.b", "2"].map(|name| all.has_below(name)),
            [true, true, false, false, false]
        );
        // After a query is renamed, its old name no longer finds it, and matches the template
        // instead.
        all.set("1", Some(named("other", "1")));
        assert_eq!(all.find("geo-db").unwrap().id, "id-geo-");
        all.set("id-", None);
        assert_eq!(all.find("x").unwrap_err(), NotPrepared::Unknown);
    }
}
