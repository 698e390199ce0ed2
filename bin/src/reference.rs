//! Generates the manual's reference tables from the definitions of commands, flags and settings.
//!
//! Only `tests/manual/reference.rs` calls this, so the linker leaves it out of the binary.

use crate::{
    cli::table::{
        AGENT, Action, COMMANDS, MISSING, Operands, SHARED, Spec, UNTIL_STDIN_ENDS,
        VIRTUAL_STATUS_FILE,
    },
    config::{
        key::{Key, KeyBinding},
        keys,
        settings::Settings,
    },
    flag::Flag,
};

/// A row of a table in the manual: the name of a command, flag or setting, and the other cells in
/// Markdown.
pub type Row = (String, Vec<String>);

/// The generated tables, each with the name in its `<!-- generated: NAME -->` marker in the manual.
pub fn tables() -> Vec<(&'static str, Vec<Row>)> {
    let shared = || SHARED.into_iter().flatten();
    let idle_flags = keys::flags().filter(|(path, _)| is_idle(path));
    vec![
        ("commands", COMMANDS.iter().map(command).collect()),
        ("shared flags", shared().filter(|flag| is_public(flag)).map(described).collect()),
        ("missing commands", names(MISSING.iter().map(ToString::to_string))),
        (
            "unsupported flags",
            names(shared().filter(|flag| !is_public(flag)).map(dashed).chain(hidden_flags())),
        ),
        ("agent flags", AGENT.iter().filter(|flag| is_public(flag)).map(described).collect()),
        ("agent flags without effect", names(idle_flags.map(|(_, flag)| dashed(flag)))),
        ("settings", keys::settings().map(setting).collect()),
        ("keys without effect", names(keys::all().filter(|key| is_idle(key)).map(String::from))),
    ]
}

fn names(all: impl Iterator<Item = String>) -> Vec<Row> {
    all.map(|name| (name, Vec::new())).collect()
}

fn code(all: impl Iterator<Item = String>) -> String {
    all.map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ")
}

fn dashed(flag: &Flag) -> String {
    format!("-{}", flag.name)
}

fn described(flag: &Flag) -> Row {
    (dashed(flag), vec![flag.help.replace('*', "\\*")])
}

fn is_public(flag: &Flag) -> bool {
    !flag.help.is_empty()
}

fn is_idle(path: &str) -> bool {
    let target = keys::find(path).map(|key| key.target);
    matches!(target, Some(KeyBinding::Protection | KeyBinding::Idle(_)))
}

/// The flags of a command, except those in the manual's tables of shared flags and agent flags.
fn own_flags(spec: &Spec) -> impl Iterator<Item = &'static Flag> {
    let is_shared = |flag: &Flag| {
        SHARED.into_iter().flatten().any(|s| (s.name, s.help) == (flag.name, flag.help))
    };
    spec.flags().filter(move |flag| spec.action != Action::Agent && !is_shared(flag))
}

/// The flags that commands accept only because Consul has them.
fn hidden_flags() -> impl Iterator<Item = String> {
    COMMANDS.iter().flat_map(|spec| {
        let is_internal =
            |flag: &Flag| [UNTIL_STDIN_ENDS, VIRTUAL_STATUS_FILE].contains(&flag.name);
        let hidden = own_flags(spec).filter(move |flag| !is_public(flag) && !is_internal(flag));
        hidden.map(move |flag| format!("{} -{}", spec.name, flag.name))
    })
}

fn command(spec: &Spec) -> Row {
    let mut words = Vec::from_iter(own_flags(spec).filter(|flag| is_public(flag)).map(dashed));
    words.sort();
    if let Operands::Any(operands) | Operands::Verbatim(operands) = spec.operands {
        words.push(operands.to_owned());
    }
    (spec.name.to_owned(), vec![code(words.into_iter())])
}

fn setting(key: &Key<Settings>) -> Row {
    let flag = keys::flags().find(|(path, _)| *path == key.path).map(|(_, flag)| flag);
    let others = flag.map(dashed).into_iter().chain(keys::other_names(key.path).map(String::from));
    let kind = key.target.type_name();
    let default = default(key, flag).map_or(String::new(), |value| format!(": {value}"));
    let reload = if key.is_reloadable { "; reloadable" } else { "" };
    (key.path.to_owned(), vec![code(others), format!("{kind}{default}{reload}")])
}

/// The default of a setting, from the help of its flag, or else from its field in `Settings`. The
/// help comes first, because many defaults are computed by `plan` and are not in the field.
fn default(key: &Key<Settings>, flag: Option<&Flag>) -> Option<String> {
    if let Some((_, rest)) = flag.and_then(|flag| flag.help.split_once(" Default")) {
        return rest.split(". ").next().map(|text| text.trim_matches([':', ' ', '.']).to_owned());
    }
    let KeyBinding::One(field) = key.target else { return None };
    let shown = format!("{:?}", field(&mut Settings::default()));
    let value = shown.strip_prefix("Some(").and_then(|rest| rest.strip_suffix(')'));
    let value = value.unwrap_or(&shown);
    match value.strip_suffix('s').and_then(|seconds| seconds.parse::<u64>().ok()) {
        Some(seconds) if seconds.is_multiple_of(3600) => Some(format!("{}h", seconds / 3600)),
        _ if ["None", "\"\"", "[]"].contains(&value) => None,
        _ if value == "0ns" => Some("0s".to_owned()),
        _ => Some(value.trim_matches('"').to_owned()),
    }
}
