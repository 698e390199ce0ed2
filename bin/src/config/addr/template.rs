//! Address templates such as `{{ GetPrivateInterfaces | include "network" "10.0.0.0/8" | attr
//! "address" }}`, with the functions that Consul has from go-sockaddr.
//!
//! A template is a pipeline. Its first function returns a list of addresses or a text. Each of the
//! others gets the result of the one before it.

use std::{cmp::Ordering, iter, mem, net::IpAddr};

use quorate_host::net::InterfaceFlags as Flags;
use regex::bytes::{Regex, RegexBuilder};

use net_tokio::http::IpNet;

use super::{Host, HostAddr, network};

/// The networks of some RFCs, for the selector `rfc`.
const RFCS: [(&str, &[&str]); 8] = [
    ("1122", &["0.0.0.0/8", "127.0.0.0/8"]),
    ("1918", &["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"]),
    ("3927", &["169.254.0.0/16"]),
    ("4193", &["fc00::/7"]),
    ("4291", &["::/96", "fe80::/10", "fec0::/10", "ff00::/8"]),
    ("5737", &["192.0.2.0/24", "198.51.100.0/24", "203.0.113.0/24"]),
    ("6598", &["100.64.0.0/10"]),
    ("6890", PRIVATE),
];

/// Networks with a special purpose. They are what go-sockaddr calls private, which includes all of
/// `2001::/16`.
const PRIVATE: &[&str] = &[
    "0.0.0.0/8",
    "10.0.0.0/8",
    "100.64.0.0/10",
    "127.0.0.0/8",
    "169.254.0.0/16",
    "172.16.0.0/12",
    "192.0.0.0/24",
    "192.0.2.0/24",
    "192.88.99.0/24",
    "192.168.0.0/16",
    "198.18.0.0/15",
    "198.51.100.0/24",
    "203.0.113.0/24",
    "240.0.0.0/4",
    "::/127",
    "64:ff9b::/96",
    "100::/64",
    "2001::/16",
    "2002::/16",
    "fc00::/7",
    "fe80::/10",
];

/// Networks whose packets no router forwards.
const NOT_FORWARDED: &[&str] = &[
    "0.0.0.0/8",
    "127.0.0.0/8",
    "169.254.0.0/16",
    "192.0.0.0/24",
    "192.0.2.0/24",
    "198.51.100.0/24",
    "203.0.113.0/24",
    "240.0.0.0/4",
    "::/127",
    "2001:db8::/32",
    "2001:10::/28",
    "fe80::/10",
];

const FUNCTIONS: &str = "GetPrivateIP, GetPublicIP, GetInterfaceIP, GetPrivateIPs, GetPublicIPs, \
                         GetInterfaceIPs, GetAllInterfaces, GetDefaultInterfaces, \
                         GetPrivateInterfaces, GetPublicInterfaces, include, exclude, sort, limit, \
                         offset, unique, join and attr";

fn is_in(ip: IpAddr, networks: &[&str]) -> bool {
    networks.iter().any(|n| network(n).is_some_and(|n| n.contains(&ip)))
}

pub(super) fn is_private(ip: IpAddr) -> bool {
    is_in(ip, PRIVATE)
}

fn is_forwarded(ip: IpAddr) -> bool {
    !is_in(ip, NOT_FORWARDED)
}

/// Why an address template is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AddrTemplateError {
    #[error("'}}}}' is missing")]
    Unclosed,
    #[error("a closing quote is missing")]
    UnclosedQuote,
    #[error("a function is missing")]
    NoFunction,
    #[error("'{0}' needs a list of addresses")]
    NeedsList(String),
    #[error("the result is a list; add '| attr \"address\"'")]
    ResultIsList,
    #[error("'{0}' is not a number")]
    Number(String),
    #[error("'{0}' is not a valid regular expression")]
    Regex(String),
    #[error(
        "'{0}' is not a known attribute; use address, name, network, mask_bits, string or type"
    )]
    Attribute(String),
    #[error("'{0}' is not a network")]
    Network(String),
    #[error("'{0}' is not a type; use ip, ipv4 or ipv6")]
    Type(String),
    #[error("'{0}' is not a known selector; use name, address, network, rfc, size, type or flags")]
    Selector(String),
    #[error("'{0}' is not a known flag; use for example up or forwardable")]
    Flag(String),
    #[error("cannot sort by '{0}'; use address, default, name, private, size or type")]
    SortKey(String),
    #[error("'{0}' is not supported here; the functions are {FUNCTIONS}")]
    Function(String),
    #[error("RFC '{}' is not supported; use one of {}", .0, RFCS.map(|(name, _)| name).join(", "))]
    Rfc(String),
}

/// The result of one function in a template's pipeline, such as `GetAllInterfaces` or `attr`.
enum Value {
    Addrs(Vec<HostAddr>),
    Text(String),
}

/// Replaces all templates in `text` by their results.
///
/// # Errors
/// Fails if a template is invalid. The error does not repeat `text`.
pub(super) fn render(host: &Host, text: &str) -> Result<String, AddrTemplateError> {
    let mut out = String::new();
    let mut rest = text;
    while let Some((before, inner)) = rest.split_once("{{") {
        let (inner, after) = inner.split_once("}}").ok_or(AddrTemplateError::Unclosed)?;
        out.push_str(before);
        out.push_str(&evaluate(host, inner.trim_start_matches('-').trim_end_matches('-'))?);
        rest = after;
    }
    out.push_str(rest);
    Ok(out)
}

fn evaluate(host: &Host, pipeline: &str) -> Result<String, AddrTemplateError> {
    let mut value = None;
    for words in commands(pipeline)? {
        let args: Vec<&str> = words.iter().map(String::as_str).collect();
        value = Some(match value {
            None => source(host, &args)?,
            Some(Value::Addrs(addrs)) => pipe(host, &args, addrs)?,
            Some(Value::Text(_)) => return Err(AddrTemplateError::NeedsList(args[0].into())),
        });
    }
    match value {
        Some(Value::Text(text)) => Ok(text),
        Some(Value::Addrs(_)) => Err(AddrTemplateError::ResultIsList),
        None => Err(AddrTemplateError::NoFunction),
    }
}

/// Splits a pipeline into commands, and each command into words. Texts are in double quotes or
/// backquotes.
fn commands(pipeline: &str) -> Result<Vec<Vec<String>>, AddrTemplateError> {
    let mut all = Vec::new();
    let mut words = Vec::new();
    let mut chars = pipeline.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            _ if c.is_whitespace() => {}
            '|' => all.push(mem::take(&mut words)),
            '"' | '`' => words.push(quoted(&mut chars, c)?),
            _ => {
                let is_plain = |n: &char| !n.is_whitespace() && !matches!(n, '|' | '"' | '`');
                words
                    .push(iter::once(c).chain(iter::from_fn(|| chars.next_if(is_plain))).collect());
            }
        }
    }
    all.push(words);
    if all.iter().any(Vec::is_empty) { Err(AddrTemplateError::NoFunction) } else { Ok(all) }
}

/// Reads a quoted string after its opening quote.
fn quoted(
    chars: &mut impl Iterator<Item = char>,
    quote: char,
) -> Result<String, AddrTemplateError> {
    let mut word = String::new();
    while let Some(c) = chars.next() {
        match c {
            _ if c == quote => return Ok(word),
            '\\' if quote == '"' => {
                let escaped = chars.next().unwrap_or(quote);
                // Keep the backslash of other escapes, because regular expressions such as `\d`
                // need it.
                if !matches!(escaped, '"' | '\\') {
                    word.push(c);
                }
                word.push(escaped);
            }
            _ => word.push(c),
        }
    }
    Err(AddrTemplateError::UnclosedQuote)
}

/// Evaluates the first function of a pipeline, such as `GetPrivateInterfaces`.
fn source(host: &Host, args: &[&str]) -> Result<Value, AddrTemplateError> {
    let all = |fits: &dyn Fn(&HostAddr) -> bool| {
        Vec::from_iter(host.addrs.iter().filter(|a| fits(a)).cloned())
    };
    let text = |mut addrs: Vec<HostAddr>, only_first: bool| {
        addrs.truncate(if only_first { 1 } else { usize::MAX });
        Value::Text(join(&addrs, " ", |a| a.ip.to_string()))
    };
    // Reachable addresses: those of the default route first, and those for containers last.
    let reachable = |private| {
        let mut addrs = all(&|a| is_forwarded(a.ip) && a.is_up());
        addrs.sort_by(|a, b| by_default(host, a, b).then(by_type(a, b)).then(by_size(a, b)));
        addrs.sort_by_key(|a| host.is_for_guests(a));
        addrs.retain(|a| is_private(a.ip) == private);
        addrs
    };
    let anywhere = |fits: &dyn Fn(IpAddr) -> bool| {
        let mut addrs = all(&|a| fits(a.ip));
        addrs.sort_by(|a, b| by_type(a, b).then(by_size(a, b)));
        addrs
    };
    Ok(match args {
        ["GetAllInterfaces" | "."] => Value::Addrs(host.addrs.clone()),
        ["GetDefaultInterfaces"] => {
            Value::Addrs(all(&|a| Some(&a.interface) == host.default_interface.as_ref()))
        }
        ["GetPrivateInterfaces"] => Value::Addrs(reachable(true)),
        ["GetPublicInterfaces"] => Value::Addrs(reachable(false)),
        ["GetPrivateIP"] => text(reachable(true), true),
        ["GetPublicIP"] => text(reachable(false), true),
        ["GetPrivateIPs"] => text(anywhere(&|ip| is_private(ip) && is_forwarded(ip)), false),
        ["GetPublicIPs"] => text(anywhere(&|ip| !is_private(ip)), false),
        [which @ ("GetInterfaceIP" | "GetInterfaceIPs"), name] => {
            let name = regex(name)?;
            let only_first = *which == "GetInterfaceIP";
            let mut addrs = anywhere(&|ip| !only_first || is_forwarded(ip));
            addrs.retain(|a| name.is_match(a.interface.as_bytes()));
            text(addrs, only_first)
        }
        _ => return Err(AddrTemplateError::Function(args.join(" "))),
    })
}

/// Applies a later function of a pipeline, such as `include` or `sort`, to the addresses so far.
fn pipe(host: &Host, args: &[&str], mut addrs: Vec<HostAddr>) -> Result<Value, AddrTemplateError> {
    match args {
        [which @ ("include" | "exclude"), selector, value] => {
            let fits = selected(selector, value)?;
            addrs.retain(|a| fits(a) == (*which == "include"));
        }
        ["sort", keys] => sort(host, keys, &mut addrs)?,
        ["limit", n] => addrs.truncate(number(n)?),
        ["offset", n] => {
            let skip = match n.strip_prefix('-') {
                Some(last) => addrs.len().saturating_sub(number(last)?),
                None => number(n)?,
            };
            addrs.drain(..skip.min(addrs.len()));
        }
        ["unique", "address"] => addrs.dedup_by_key(|a| a.ip),
        ["unique", "name"] => addrs.dedup_by(|a, b| a.interface == b.interface),
        ["join", name, between] => return Ok(Value::Text(join(&addrs, between, attribute(name)?))),
        ["attr", name] => {
            return Ok(Value::Text(addrs.first().map(attribute(name)?).unwrap_or_default()));
        }
        _ => return Err(AddrTemplateError::Function(args.join(" "))),
    }
    Ok(Value::Addrs(addrs))
}

fn join(addrs: &[HostAddr], separator: &str, value: impl Fn(&HostAddr) -> String) -> String {
    addrs.iter().map(value).collect::<Vec<_>>().join(separator)
}

fn number(text: &str) -> Result<usize, AddrTemplateError> {
    text.parse().map_err(|_| AddrTemplateError::Number(text.into()))
}

fn regex(text: &str) -> Result<Regex, AddrTemplateError> {
    let regex = RegexBuilder::new(text).unicode(false).build();
    regex.map_err(|_| AddrTemplateError::Regex(text.into()))
}

/// Returns a function that reads the attribute `name` of an address, for the template functions
/// `attr` and `join`.
fn attribute(name: &str) -> Result<fn(&HostAddr) -> String, AddrTemplateError> {
    Ok(match name.to_ascii_lowercase().as_str() {
        "address" => |a| a.ip.to_string(),
        "name" => |a| a.interface.clone(),
        "network" => |a| a.network().to_string(),
        "mask_bits" => |a| a.prefix.to_string(),
        "string" => HostAddr::to_string,
        "type" => |a| if a.ip.is_ipv4() { "IPv4".into() } else { "IPv6".into() },
        _ => return Err(AddrTemplateError::Attribute(name.into())),
    })
}

type Selector = Box<dyn Fn(&HostAddr) -> bool>;

/// Builds the predicate by which the template functions `include` and `exclude` filter addresses.
fn selected(selector: &str, value: &str) -> Result<Selector, AddrTemplateError> {
    let alternatives: Vec<String> = value.split('|').map(str::to_ascii_lowercase).collect();
    Ok(match selector.to_ascii_lowercase().as_str() {
        "name" => {
            let name = regex(value)?;
            Box::new(move |a| name.is_match(a.interface.as_bytes()))
        }
        "address" => {
            let address = regex(value)?;
            Box::new(move |a| address.is_match(a.to_string().as_bytes()))
        }
        "network" => {
            let parse = |n: &String| network(n).ok_or(AddrTemplateError::Network(n.clone()));
            let networks: Vec<IpNet> = alternatives.iter().map(parse).collect::<Result<_, _>>()?;
            Box::new(move |a| networks.iter().any(|n| n.contains(&a.ip)))
        }
        "rfc" | "rfcs" => {
            let networks = alternatives.iter().map(|rfc| {
                let known = RFCS.iter().find(|(name, _)| name == rfc).map(|(_, n)| *n);
                known.ok_or_else(|| AddrTemplateError::Rfc(rfc.clone()))
            });
            let networks: Vec<&[&str]> = networks.collect::<Result<_, _>>()?;
            Box::new(move |a| networks.iter().any(|n| is_in(a.ip, n)))
        }
        "size" => {
            let bits = number(value)?;
            Box::new(move |a| usize::from(a.prefix) == bits)
        }
        "type" => {
            let is_known = |kind: &str| matches!(kind, "ip" | "ipv4" | "ipv6");
            if let Some(other) = alternatives.iter().find(|kind| !is_known(kind)) {
                return Err(AddrTemplateError::Type(other.clone()));
            }
            Box::new(move |a| {
                let own = if a.ip.is_ipv4() { "ipv4" } else { "ipv6" };
                alternatives.iter().any(|t| t == "ip" || t == own)
            })
        }
        "flag" | "flags" => {
            let all: Vec<fn(&HostAddr) -> bool> =
                alternatives.iter().map(|f| flag(f)).collect::<Result<_, _>>()?;
            Box::new(move |a| all.iter().all(|has| has(a)))
        }
        _ => return Err(AddrTemplateError::Selector(selector.into())),
    })
}

fn flag(name: &str) -> Result<fn(&HostAddr) -> bool, AddrTemplateError> {
    Ok(match name {
        "up" => |a| a.flags.contains(Flags::IFF_UP),
        "down" => |a| !a.flags.contains(Flags::IFF_UP),
        "broadcast" => |a| a.flags.contains(Flags::IFF_BROADCAST),
        "multicast" => |a| a.flags.contains(Flags::IFF_MULTICAST),
        "point-to-point" => |a| a.flags.contains(Flags::IFF_POINTOPOINT),
        "loopback" => |a| a.flags.contains(Flags::IFF_LOOPBACK),
        "forwardable" => |a| is_forwarded(a.ip),
        "global unicast" => |a| !a.ip.is_loopback() && !is_link_local(a.ip),
        "link-local unicast" => |a| is_link_local(a.ip),
        _ => return Err(AddrTemplateError::Flag(name.into())),
    })
}

fn is_link_local(ip: IpAddr) -> bool {
    is_in(ip, &["169.254.0.0/16", "fe80::/10"])
}

fn by_default(host: &Host, a: &HostAddr, b: &HostAddr) -> Ordering {
    let other = |x: &HostAddr| Some(&x.interface) != host.default_interface.as_ref();
    other(a).cmp(&other(b))
}

fn by_type(a: &HostAddr, b: &HostAddr) -> Ordering {
    a.ip.is_ipv6().cmp(&b.ip.is_ipv6())
}

/// Larger networks first.
fn by_size(a: &HostAddr, b: &HostAddr) -> Ordering {
    if a.ip.is_ipv4() == b.ip.is_ipv4() { a.prefix.cmp(&b.prefix) } else { Ordering::Equal }
}

/// Sorts by one or more keys. `-` before a key reverses the order.
fn sort(host: &Host, keys: &str, addrs: &mut [HostAddr]) -> Result<(), AddrTemplateError> {
    type Compare = fn(&Host, &HostAddr, &HostAddr) -> Ordering;
    let compare = |key: &str| -> Result<(bool, Compare), AddrTemplateError> {
        let key = key.trim().to_ascii_lowercase();
        let compare: Compare = match key.trim_start_matches(['+', '-']) {
            "address" => |_, a, b| a.ip.cmp(&b.ip),
            "default" => by_default,
            "name" => |_, a, b| a.interface.cmp(&b.interface),
            "private" => |_, a, b| is_private(b.ip).cmp(&is_private(a.ip)),
            "size" => |_, a, b| by_size(a, b),
            "type" => |_, a, b| by_type(a, b),
            _ => return Err(AddrTemplateError::SortKey(key)),
        };
        Ok((key.starts_with('-'), compare))
    };
    let keys: Vec<(bool, Compare)> = keys.split(',').map(compare).collect::<Result<_, _>>()?;
    addrs.sort_by(|a, b| {
        let ordered = keys.iter().map(|(reverse, compare)| match reverse {
            true => compare(host, b, a),
            false => compare(host, a, b),
        });
        ordered.into_iter().find(|o| o.is_ne()).unwrap_or(Ordering::Equal)
    });
    Ok(())
}

#[cfg(test)]
mod tests;
