//! Decides which of two values of a setting counts, and warns about the other one.
//!
//! The later one counts, unless the setting has two names. As in Consul, the newer name then wins
//! within a file, wherever it stands.

use store::text::Tree;

use super::{
    error::Place,
    layout::OVERRIDES_DIR,
    settings::{Assignment, Defined},
    table::OTHER_NAMES,
};

/// Maps an alias such as `acl_token` to the setting's canonical key, `acl.tokens.default`. Other
/// names are returned unchanged.
pub(super) fn setting(name: &'static str) -> &'static str {
    OTHER_NAMES.iter().find(|(other, _)| *other == name).map_or(name, |(_, setting)| setting)
}

/// Ranks the names of a setting, the newer one higher. Newer names have more dots, because Consul
/// has moved its settings into sections.
fn rank(name: &'static str) -> (usize, bool) {
    (name.matches('.').count(), setting(name) == name)
}

/// Records that a file assigns a single-valued setting. Returns whether this value takes effect.
pub(super) fn assign(
    defined: &mut Defined,
    name: &'static str,
    place: Place,
    value: &Tree,
) -> bool {
    let value = match value.clone().single() {
        Tree::Text(text) => text.trim_end_matches(['\r', '\n']).to_owned(),
        Tree::Bool(flag) => flag.to_string(),
        Tree::Int(number) => number.to_string(),
        other => other.json(&[]).to_string(),
    };
    let new = Assignment { name, place, value };
    if let Some(old) = defined.values.get(setting(name)).filter(|old| !old.value.is_empty()) {
        if stays(old, &new) {
            defined.warnings.extend(warning(&new, old));
            return false;
        }
        defined.warnings.extend(warning(old, &new));
    }
    defined.values.insert(setting(name), new);
    true
}

/// Whether the earlier assignment `old` wins over the later assignment `new` of the same setting.
fn stays(old: &Assignment, new: &Assignment) -> bool {
    let is_newer = rank(old.name) > rank(new.name);
    if old.place.path == new.place.path {
        return is_newer || old.name != new.name && new.value.is_empty();
    }
    // Two files set the same setting. Consul 1.8 would prefer the newer key name, and today's
    // Consul the later file. Here the later file wins, unless it uses an old key name to loosen the
    // ACLs.
    let is_lax = matches!(
        (new.name, new.value.as_str()),
        ("acl_default_policy", "allow" | "") | ("acl_enable_key_list_policy", "false" | "")
    );
    is_newer && is_lax
}

/// The warning that `lost` is overridden by `kept`, unless that is harmless or intended. It quotes
/// no values, because they can be secrets.
fn warning(lost: &Assignment, kept: &Assignment) -> Option<String> {
    let is_listed = |word| kept.value.split_whitespace().any(|other| other == word);
    let is_list = lost.name.starts_with("addresses.") || lost.name == "client_addr";
    let is_kept =
        lost.value == kept.value || is_list && lost.value.split_whitespace().all(is_listed);
    // Repeated keys have a warning of their own, and flags are meant to override files.
    let is_repeated = lost.name == kept.name && lost.place.path == kept.place.path;
    let is_flag = kept.place.path.as_os_str() == "-hcl" && lost.place.path != kept.place.path;
    // After a migration, quorate's files in `OVERRIDES_DIR` override Consul's files on purpose. The
    // old values cannot be removed there, because Consul still needs them.
    let overrides = |one: &Assignment| one.place.path.starts_with(OVERRIDES_DIR);
    let is_meant = is_flag || overrides(kept) && !overrides(lost);
    (!is_kept && !is_repeated && !is_meant && !lost.value.is_empty()).then(|| {
        format!(
            "{}: {} has no effect: {} in {} overrides it (set it in one place only)",
            lost.place,
            lost.name,
            kept.name,
            kept.place.path.display()
        )
    })
}
