//! `kv delete`, `kv export`, `kv get` and `kv put`: the key/value store.

use std::{borrow::Cow, io};

use base64::{Engine, engine::general_purpose::STANDARD};
use net_tokio::base::input::{MAX_INPUT_BYTES, read_limited};
use serde::Serialize as _;
use serde_json::{Serializer, Value, json, ser::PrettyFormatter};

use super::{
    error::{CommandResult, Context as _, refuse, refuse_line},
    hidden::{Listed, warn_if_hidden},
    http::Client,
    impact,
    keys::{Entry, Keys, ON, cannot_open, on_if},
    request::CHANGE_TIMEOUT,
    user_file,
};
use crate::{cli::parse::Parsed, output, text::printable};

pub(super) const NO_KEY: &str = "Error! Missing KEY argument";
pub(super) const QUERY_FAILED: &str = "Error querying Consul agent";
const NO_TTL: &str = "this agent would keep the key for ever; upgrade it, or leave out -ttl";

/// Maximum size of the input of `kv put`. It leaves room for the largest KV value encoded in
/// Base64.
const MAX_VALUE_INPUT_BYTES: u64 = 2 * MAX_INPUT_BYTES;

/// The only argument: a key, or a prefix if `is_tree`. As in Consul, a leading slash is dropped,
/// unless a key with that slash exists.
pub(super) async fn key(keys: Keys<'_>, is_tree: bool) -> CommandResult<String> {
    let given = keys.flags.operand()?.unwrap_or_default();
    let Some(name) = given.strip_prefix('/') else { return Ok(given.to_owned()) };
    let has_slash = !name.is_empty() && keys.exists(given, is_tree).await.context(QUERY_FAILED)?;
    Ok(if has_slash { given } else { name }.to_owned())
}

/// The data of an argument: a text, `@` and the name of a file, or `-` for the standard input.
pub(super) fn data(argument: &str) -> CommandResult<Vec<u8>> {
    data_up_to(argument, MAX_INPUT_BYTES)
}

/// Like [`data`], but reads up to `limit` bytes.
pub(super) fn data_up_to(argument: &str, limit: u64) -> CommandResult<Vec<u8>> {
    if argument == "-" {
        return read_limited(io::stdin(), limit).context("Error! Failed to read stdin");
    }
    let Some(path) = argument.strip_prefix('@') else { return Ok(argument.into()) };
    let read = user_file::open(path).and_then(|file| read_limited(file, limit));
    read.map_err(|e| cannot_open(path, &e)).context("Error! Failed to read file")
}

/// The data of an argument as a text.
pub(super) fn text(argument: &str) -> CommandResult<String> {
    Ok(net_tokio::base::text::decode(&data(argument)?).map_err(|e| e.to_string())?.into_owned())
}

/// Decodes Base64, which can have line breaks.
pub(super) fn decode(text: &[u8]) -> Result<Vec<u8>, base64::DecodeError> {
    let text: Vec<u8> = text.iter().copied().filter(|b| !matches!(b, b'\r' | b'\n')).collect();
    STANDARD.decode(text)
}

/// The value of a flag that takes a number, also in hexadecimal digits after `0x`.
fn number(p: &Parsed, name: &str) -> CommandResult<Option<u64>> {
    let parse = |text: &str| match text.strip_prefix("0x") {
        Some(digits) => u64::from_str_radix(digits, 16),
        None => text.parse(),
    };
    let wrong = |text: &str| p.spec.wrong_usage(&format!("-{name}: '{text}' is not a number"));
    p.one(name).map(|text| parse(text).map_err(|_| wrong(text).into())).transpose()
}

/// Fails if only one of `-cas` and `-modify-index` is given.
fn cas_index(p: &Parsed, index: Option<u64>) -> CommandResult<Option<u64>> {
    match (p.is_on("cas"), index) {
        (true, None) => refuse("Must specify -modify-index with -cas!"),
        (false, Some(_)) => refuse("Cannot specify -modify-index without -cas!"),
        _ => Ok(index),
    }
}

/// The name of a key as `kv get` prints it. Scripts pass these names on to other commands, so only
/// a name that would not stay on its line is escaped.
fn on_one_line(key: &str) -> Cow<'_, str> {
    let ends_line = |c| matches!(c, '\n'..='\r' | '\u{85}' | '\u{2028}' | '\u{2029}');
    if key.contains(ends_line) { printable(key, &[]) } else { key.into() }
}

/// Prints a value, or lists keys.
pub(super) async fn get(p: &Parsed, client: &Client) -> CommandResult {
    let keys = Keys { client, flags: p };
    let [is_list, is_tree] = ["keys", "recurse"].map(|name| p.is_on(name));
    let key = &key(keys, is_list || is_tree).await?;
    if key.is_empty() && !is_list && !is_tree {
        return refuse(NO_KEY);
    }
    if is_list {
        let names = keys.names(key, p.one("separator").unwrap_or("/")).await;
        let names = names.context(QUERY_FAILED)?.into_iter();
        let lines = names.map(|name| format!("{}\n", on_one_line(&name)));
        warn_if_hidden(p, client, Listed::Keys(key)).await;
        return Ok(output::print_data(String::from_iter(lines).as_bytes()));
    }
    let ttl = on_if(p.is_on("detailed"));
    let parameters = [("recurse", on_if(is_tree)), ("ttl", ttl)];
    let (_, found) = keys.read(key, &parameters, CHANGE_TIMEOUT).await.context(QUERY_FAILED)?;
    if is_tree {
        warn_if_hidden(p, client, Listed::Keys(key)).await;
    } else if found.is_empty() {
        return refuse_line(&format!("Error! No key exists at: {key}"));
    }
    Ok(output::print_data(&format(&found, is_tree, p)))
}

pub(super) fn format(entries: &[Entry], is_tree: bool, p: &Parsed) -> Vec<u8> {
    let [is_base64, is_detailed] = ["base64", "detailed"].map(|name| p.is_on(name));
    let mut out = Vec::new();
    for (i, e) in entries.iter().enumerate() {
        if is_detailed {
            let space = if i == 0 { "" } else { "\n" };
            out.extend(format!("{space}{}", details(e)).into_bytes());
        } else if is_tree {
            out.extend(format!("{}:", on_one_line(&e.key)).into_bytes());
        }
        match is_base64 {
            true => out.extend(STANDARD.encode(&e.value).into_bytes()),
            false => out.extend(&e.value),
        }
        out.push(b'\n');
    }
    out
}

/// The lines of `kv get -detailed` for an entry, ending with the label of its value.
fn details(e: &Entry) -> String {
    let all = [
        ("CreateIndex", e.create_index.to_string()),
        ("Flags", e.flags.to_string()),
        ("Key", on_one_line(&e.key).into_owned()),
        ("LockIndex", e.lock_index.to_string()),
        ("ModifyIndex", e.modify_index.to_string()),
        ("Session", e.session.clone().unwrap_or_else(|| "-".to_owned())),
    ];
    let end = e.expiration_time.clone().map(|end| ("ExpirationTime", end));
    let lines = all.into_iter().chain(end).map(|(name, value)| format!("{name:<17}{value}\n"));
    lines.chain([format!("{:<17}", "Value")]).collect()
}

/// The request of `kv put`, and the message for each of its outcomes.
struct Write<'a> {
    key: &'a str,
    value: Vec<u8>,
    parameters: Vec<(&'static str, Option<String>)>,
    /// The message after a successful write.
    done: &'static str,
    /// The message if the condition of `-cas`, `-acquire` or `-release` was not met.
    refused: String,
    /// The beginning of the message if the request has failed.
    failed: String,
}

impl<'a> Write<'a> {
    fn new(p: &'a Parsed) -> CommandResult<Self> {
        let (key, mut value) = match p.operands().as_slice() {
            [] => return refuse(NO_KEY),
            [key] => (*key, Vec::new()),
            [key, argument] => (*key, data_up_to(argument, MAX_VALUE_INPUT_BYTES)?),
            more => {
                let count = more.len();
                return refuse(format!("Error! Too many arguments (expected 1 or 2, got {count})"));
            }
        };
        if p.is_on("base64") {
            value = decode(&value).context("Error! Cannot base 64 decode data")?;
        }
        let [cas, acquire, release] = ["cas", "acquire", "release"].map(|name| p.is_on(name));
        if [cas, acquire, release].iter().filter(|is_on| **is_on).count() > 1 {
            return refuse("Error! Use only one of -cas, -acquire and -release");
        }
        let session = p.given("session").map(String::from);
        if (acquire || release) && session.is_none() {
            return refuse("Error! Missing -session (required with -acquire and -release)");
        }
        // Without an index, `-cas` only creates the key.
        let index = cas_index(p, number(p, "modify-index")?.or(cas.then_some(0)))?;
        let mut failed = "Error! Failed writing data".to_owned();
        if key.is_empty() {
            return Err("the key is empty").context(failed);
        } else if key.starts_with('/') {
            // Refuse a leading slash, as Consul's Go client does. `kv get` and `kv delete` normally
            // strip that slash, so the key would be confused with the one without it.
            return refuse_line(&format!(
                "{failed}: Invalid key. Key must not begin with a '/': {key}"
            ));
        }
        if cas {
            failed = format!("Error! Did not write to {key}");
        }
        let index = index.map(|i| i.to_string());
        let conflict = format!("{failed}: CAS failed");
        let (condition, done, refused) = match (cas, acquire, release) {
            (true, ..) => (("cas", index), "Data written to", &*conflict),
            (_, true, _) => {
                (("acquire", session), "Lock acquired on", "Error! Did not acquire lock")
            }
            (.., true) => (("release", session), "Lock released on", "Error! Did not release lock"),
            _ => (("", None), "Data written to", "Error! The agent refused the write"),
        };
        let refused = refused.to_owned();
        let flags = ("flags", number(p, "flags")?.map(|flags| flags.to_string()));
        if p.one("ttl") == Some("") {
            return refuse("Error! -ttl is empty; use a time such as 30s");
        }
        let ttl = ("ttl", p.one("ttl").map(String::from));
        Ok(Self { key, value, parameters: vec![flags, condition, ttl], done, refused, failed })
    }
}

/// Writes a key.
pub(super) async fn put(p: &Parsed, client: &Client) -> CommandResult {
    let write = Write::new(p)?;
    let keys = Keys { client, flags: p };
    if p.one("ttl").is_some() && !keys.can_expire().await.context(&write.failed)? {
        return Err(NO_TTL).context(&write.failed);
    }
    let parameters: Vec<_> = write.parameters.iter().map(|(n, v)| (*n, v.as_deref())).collect();
    match keys.put(write.key, &parameters, write.value).await.context(&write.failed)? {
        true => Ok(output::print_line(&format!("Success! {}: {}", write.done, write.key))),
        false => refuse_line(&write.refused),
    }
}

/// Deletes a key, or all keys that begin with a prefix.
pub(super) async fn delete(p: &Parsed, client: &Client) -> CommandResult {
    let is_tree = p.is_on("recurse");
    let index = number(p, "modify-index")?.filter(|index| *index != 0);
    let keys = Keys { client, flags: p };
    let key = key(keys, is_tree).await?;
    if key.is_empty() && !is_tree {
        return refuse(NO_KEY);
    }
    let index = cas_index(p, index)?.map(|index| index.to_string());
    if index.is_some() && is_tree {
        return refuse("Cannot specify both -cas and -recurse!");
    }
    if key.is_empty() {
        impact::confirm_if_keys(p, client, "The prefix is empty, so this deletes all keys.")
            .await?;
    }
    let parameters = [("recurse", on_if(is_tree)), ("cas", index.as_deref())];
    let step = format!("Error! Did not delete key {key}");
    if !keys.delete(&key, &parameters).await.context(&step)? {
        return Err("CAS failed").context(step);
    }
    let what = if is_tree { "keys with prefix" } else { "key" };
    Ok(output::print_line(&format!("Success! Deleted {what}: {key}")))
}

/// Prints all keys that begin with a prefix as JSON.
pub(super) async fn export(p: &Parsed, client: &Client) -> CommandResult {
    let keys = Keys { client, flags: p };
    let prefix = key(keys, true).await?;
    let answer = keys.read(&prefix, &[("recurse", ON)], CHANGE_TIMEOUT).await;
    let (_, found) = answer.context(QUERY_FAILED)?;
    warn_if_hidden(p, client, Listed::Keys(&prefix)).await;
    Ok(output::print_data(&to_json(found)))
}

fn to_json(entries: Vec<Entry>) -> Vec<u8> {
    let entry =
        |e: Entry| json!({"key": e.key, "flags": e.flags, "value": STANDARD.encode(e.value)});
    indented(&entries.into_iter().map(entry).collect(), "\t").into_bytes()
}

/// JSON with this indentation.
pub(super) fn indented(value: &Value, indent: &str) -> String {
    let mut out = Vec::new();
    let format = PrettyFormatter::with_indent(indent.as_bytes());
    // Writing to memory cannot fail.
    let _ = value.serialize(&mut Serializer::with_formatter(&mut out, format));
    String::from_utf8_lossy(&out).into_owned() + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        cli::{parse::parse, table::find},
        client::import,
    };

    fn parsed(name: &str, line: &str) -> Parsed {
        let words: Vec<_> = line.split_whitespace().map(String::from).collect();
        parse(find(name).unwrap(), &words).unwrap()
    }

    fn entry(key: &str, value: &[u8]) -> Entry {
        let json = serde_json::json!({"LockIndex": 1, "Key": key, "Flags": 7, "CreateIndex": 12,
            "Value": Some(STANDARD.encode(value)).filter(|v| !v.is_empty()), "ModifyIndex": 13});
        serde_json::from_value(json).unwrap()
    }

    #[test]
    fn conditions_become_parameters() {
        let write = |line: &str| {
            let p = parsed("kv put", line);
            let write = Write::new(&p)?;
            let all =
                write.parameters.iter().filter_map(|(n, v)| Some(format!("{n}={}", v.clone()?)));
            CommandResult::Ok((all.collect::<Vec<_>>().join("&"), write.value))
        };
        for (line, parameters, value) in [
            ("a", "", ""),
            ("-flags=0x10 a -5", "flags=16", "-5"),
            ("-cas -modify-index=0 a x", "cas=0", "x"),
            ("-cas a x", "cas=0", "x"),
            ("-acquire -session=s a x", "acquire=s", "x"),
            ("-release -session=s -base64 a eA==", "release=s", "x"),
        ] {
            assert_eq!(write(line).unwrap(), (parameters.to_owned(), value.into()), "{line}");
        }
        for line in [
            "",
            "a b c",
            "/a b",
            "-base64 a %",
            "-modify-index=1 a b",
            "-acquire a b",
            "-acquire -release -session=s a b",
            "-flags=-1 a b",
            "a @/none/x",
        ] {
            assert!(write(line).is_err(), "{line}");
        }
    }

    #[test]
    fn values_are_printed_as_they_are() {
        let entries = [entry("a", b"\xff\x1b"), entry("b", b"")];
        let text = |line, is_tree| format(&entries, is_tree, &parsed("kv get", line));
        assert_eq!(text("", true), b"a:\xff\x1b\nb:\n");
        assert_eq!(text("-base64", true), b"a:/xs=\nb:\n");
        let detailed = format(&entries[..1], false, &parsed("kv get", "-base64 -detailed"));
        insta::assert_snapshot!(String::from_utf8(detailed).unwrap(), @r"
        CreateIndex      12
        Flags            7
        Key              a
        LockIndex        1
        ModifyIndex      13
        Session          -
        Value            /xs=
        ");
    }

    #[test]
    fn an_export_has_consuls_format() {
        let json = to_json(vec![entry("a", b"\xff"), entry("b/c", b"")]);
        assert!(json.starts_with(b"[\n\t{\n\t\t\"key\": \"a\",\n\t\t\"flags\": 7,"));
        assert_eq!(import::read(&json, "").unwrap().len(), 2);
    }
}
