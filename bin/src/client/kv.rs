//! `kv delete`, `kv export`, `kv get` and `kv put`: the key/value store.

use std::{fmt::Write as _, io};

use base64::{Engine, engine::general_purpose::STANDARD};
use net_tokio::base::input::{MAX_INPUT_BYTES, read_limited};
use serde::Serialize as _;
use serde_json::{Serializer, Value, json, ser::PrettyFormatter};

use super::{
    error::{CommandResult, Context as _},
    http::Client,
    keys::{Entry, Keys, ON, cannot_open},
    request::CHANGE_TIMEOUT,
    user_file,
};
use crate::{cli::parse::Parsed, output};

const NO_KEY: &str = "Error! Missing KEY argument";
const NO_TTL: &str = "this agent would keep the key for ever; upgrade it, or leave out -ttl";

/// Maximum size of the input of `kv put`: the largest value fits in Base64.
const MAX_VALUE_INPUT_BYTES: u64 = 2 * MAX_INPUT_BYTES;

/// The only argument: a key, or a prefix if `is_tree`. As in Consul, it can have a slash in front
/// of the key's name. The slash belongs to the name if there is such a key.
async fn key(keys: Keys<'_>, is_tree: bool) -> CommandResult<String> {
    let operands = keys.flags.operands();
    let given = match operands.as_slice() {
        [] => "",
        [key] => *key,
        more => return Err(format!("Too many arguments (expected 1, got {})", more.len()).into()),
    };
    let step = "Error querying Consul agent";
    let name = match given.strip_prefix('/') {
        Some(name) if !name.is_empty() && !keys.exists(given, is_tree).await.context(step)? => name,
        Some("") => "",
        _ => given,
    };
    Ok(name.to_owned())
}

/// The data of an argument: a text, `@` and the name of a file, or `-` for the standard input.
pub(super) fn data(argument: &str) -> CommandResult<Vec<u8>> {
    data_up_to(argument, MAX_INPUT_BYTES)
}

/// The same with another limit, in bytes.
pub(super) fn data_up_to(argument: &str, limit: u64) -> CommandResult<Vec<u8>> {
    if argument == "-" {
        let read = read_limited(io::stdin(), limit);
        return read.context("Error! Failed to read stdin");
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

/// As Go's client does, because `get` and `delete` take such a slash for a part of the path.
fn check_key(key: &str) -> CommandResult<()> {
    match key {
        "" => Err("the key is empty".into()),
        _ if key.starts_with('/') => {
            Err(format!("Invalid key. Key must not begin with a '/': {key}").into())
        }
        _ => Ok(()),
    }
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

/// Prints a value, or lists keys.
pub(super) async fn get(p: &Parsed, client: &Client) -> CommandResult {
    let keys = Keys { client, flags: p };
    let [is_list, is_tree] = ["keys", "recurse"].map(|name| p.is_on(name));
    let key = &key(keys, is_list || is_tree).await?;
    if key.is_empty() && !is_list && !is_tree {
        return Err(NO_KEY.into());
    }
    let answer = if is_list {
        let names = keys.names(key, p.one("separator").unwrap_or("/")).await;
        names.map(|names| names.iter().flat_map(|name| [name, "\n"]).collect::<String>().into())
    } else {
        let is_detailed = p.is_on("detailed");
        let parameters = [("recurse", ON.filter(|_| is_tree)), ("ttl", ON.filter(|_| is_detailed))];
        let found = keys.read(key, &parameters, CHANGE_TIMEOUT).await;
        match found {
            Ok((_, found)) if found.is_empty() && !is_tree => {
                return Err(format!("Error! No key exists at: {key}").into());
            }
            found => found.map(|(_, found)| format(&found, is_tree, p)),
        }
    };
    let text = answer.context("Error querying Consul agent")?;
    Ok(output::print_data(&text))
}

fn format(entries: &[Entry], is_tree: bool, p: &Parsed) -> Vec<u8> {
    let [is_base64, is_detailed] = ["base64", "detailed"].map(|name| p.is_on(name));
    let mut out = Vec::new();
    for (i, e) in entries.iter().enumerate() {
        if is_detailed {
            let space = if i == 0 { "" } else { "\n" };
            out.extend(format!("{space}{}", details(e)).into_bytes());
        } else if is_tree {
            out.extend(format!("{}:", e.key).into_bytes());
        }
        match is_base64 {
            true => out.extend(STANDARD.encode(&e.value).into_bytes()),
            false => out.extend(&e.value),
        }
        out.push(b'\n');
    }
    out
}

/// Everything about an entry, up to the place where the value begins.
fn details(e: &Entry) -> String {
    let mut out = String::new();
    for (name, value) in [
        ("CreateIndex", e.create_index.to_string()),
        ("Flags", e.flags.to_string()),
        ("Key", e.key.clone()),
        ("LockIndex", e.lock_index.to_string()),
        ("ModifyIndex", e.modify_index.to_string()),
        ("Session", e.session.clone().unwrap_or_else(|| "-".to_owned())),
    ] {
        // Writing to a string cannot fail.
        let _ = writeln!(out, "{name:<17}{value}");
    }
    let end = e.expiration_time.as_ref().map(|end| format!("{:<17}{end}\n", "ExpirationTime"));
    out + &end.unwrap_or_default() + &format!("{:<17}", "Value")
}

/// A write, and the texts that say how it went.
struct Write<'a> {
    key: &'a str,
    value: Vec<u8>,
    parameters: Vec<(&'static str, Option<String>)>,
    /// If the condition was met.
    done: &'static str,
    /// If it was not.
    refused: String,
    /// If there was another answer, or none.
    failed: String,
}

impl<'a> Write<'a> {
    fn new(p: &'a Parsed) -> CommandResult<Self> {
        let operands = p.operands();
        let (key, value) = match operands.as_slice() {
            [] => return Err(NO_KEY.into()),
            [key] => (*key, Vec::new()),
            [key, argument] => (*key, data_up_to(argument, MAX_VALUE_INPUT_BYTES)?),
            more => {
                let count = more.len();
                return Err(
                    format!("Error! Too many arguments (expected 1 or 2, got {count})").into()
                );
            }
        };
        let value = match p.switch("base64") {
            Some(true) => decode(&value).context("Error! Cannot base 64 decode data")?,
            _ => value,
        };
        let [cas, acquire, release] = ["cas", "acquire", "release"].map(|name| p.is_on(name));
        if [cas, acquire, release].iter().filter(|is_on| **is_on).count() > 1 {
            return Err("Error! Use only one of -cas, -acquire and -release".into());
        }
        let session = p.given("session").map(String::from);
        if (acquire || release) && session.is_none() {
            return Err("Error! Missing -session (required with -acquire and -release)".into());
        }
        let index = match (cas, number(p, "modify-index")?) {
            (true, None) => return Err("Must specify -modify-index with -cas!".into()),
            (false, Some(_)) => return Err("Cannot specify -modify-index without -cas!".into()),
            (_, index) => index,
        };
        check_key(key).context("Error! Failed writing data")?;
        let (condition, done, refused) = match (cas, acquire, release) {
            (true, ..) => {
                let refused = format!("Error! Did not write to {key}: CAS failed");
                (("cas", index.map(|i| i.to_string())), "Data written to", refused)
            }
            (_, true, _) => {
                (("acquire", session), "Lock acquired on", "Error! Did not acquire lock".to_owned())
            }
            (.., true) => {
                (("release", session), "Lock released on", "Error! Did not release lock".to_owned())
            }
            _ => (("", None), "Data written to", "Error! The agent refused the write".to_owned()),
        };
        let failed = match cas {
            true => format!("Error! Did not write to {key}"),
            false => "Error! Failed writing data".to_owned(),
        };
        let flags = ("flags", number(p, "flags")?.map(|flags| flags.to_string()));
        if p.one("ttl") == Some("") {
            return Err("Error! -ttl is empty; use a time such as 30s".into());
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
        true => Ok(output::print(&format!("Success! {}: {}\n", write.done, write.key))),
        false => Err(write.refused.into()),
    }
}

/// Deletes a key, or all keys that begin with a prefix.
pub(super) async fn delete(p: &Parsed, client: &Client) -> CommandResult {
    let [is_tree, cas] = ["recurse", "cas"].map(|name| p.is_on(name));
    let index = number(p, "modify-index")?.filter(|index| *index != 0);
    let keys = Keys { client, flags: p };
    let key = match (key(keys, is_tree).await?, cas, index) {
        (key, ..) if key.is_empty() && !is_tree => return Err(NO_KEY.into()),
        (_, true, None) => return Err("Must specify -modify-index with -cas!".into()),
        (_, false, Some(_)) => return Err("Cannot specify -modify-index without -cas!".into()),
        (_, true, _) if is_tree => return Err("Cannot specify both -cas and -recurse!".into()),
        (key, ..) => key,
    };
    let index = index.map(|index| index.to_string());
    let parameters = [("recurse", ON.filter(|_| is_tree)), ("cas", index.as_deref())];
    let answer = keys.delete(&key, &parameters).await;
    match answer.context(format!("Error! Did not delete key {key}"))? {
        true if is_tree => {
            Ok(output::print(&format!("Success! Deleted keys with prefix: {key}\n")))
        }
        true => Ok(output::print(&format!("Success! Deleted key: {key}\n"))),
        false => Err(format!("Error! Did not delete key {key}: CAS failed").into()),
    }
}

/// Prints all keys that begin with a prefix as JSON.
pub(super) async fn export(p: &Parsed, client: &Client) -> CommandResult {
    let keys = Keys { client, flags: p };
    let prefix = key(keys, true).await?;
    let answer = keys.read(&prefix, &[("recurse", ON)], CHANGE_TIMEOUT).await;
    let (_, found) = answer.context("Error querying Consul agent")?;
    Ok(output::print_data(&to_json(found)))
}

fn to_json(entries: Vec<Entry>) -> Vec<u8> {
    let entry =
        |e: Entry| json!({"key": e.key, "flags": e.flags, "value": STANDARD.encode(e.value)});
    indented(&entries.into_iter().map(entry).collect(), "\t").into_bytes()
}

/// JSON with this indentation.
pub(super) fn indented(value: &Value, indent: &str) -> String {
    let (mut out, format) = (Vec::new(), PrettyFormatter::with_indent(indent.as_bytes()));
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
            "-cas a b",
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
