//! Consul's `provider=gce`: finds instances with a network tag or a label in Google Compute Engine.
//! Google's CLI `gcloud` lists them, because it knows the credentials and the project.

use super::{Source, aws::words};

/// Reads `provider=gce tag_value=TAG` with Consul's other settings. `None`: there is no tag and no
/// label, or one of them is invalid.
pub(super) fn parse(text: &str, port: u16) -> Option<Source> {
    let words = words(text);
    let get = |key: &str| words.iter().find_map(|word| word.strip_prefix(key)?.strip_prefix('='));
    let names @ [tag, key, value] = ["tag_value", "label_key", "label_value"].map(get);
    let is_name = |name: &&str| {
        !name.is_empty() && name.chars().all(|c| c.is_alphanumeric() || "-_".contains(c))
    };
    if tag.or(key).is_none()
        || key.is_some() != value.is_some()
        || !names.iter().flatten().all(is_name)
    {
        return None;
    }
    // Filter with anchored regular expressions (`~`), because no other operator matches whole
    // values in all versions of `gcloud`.
    let mut filter = vec!["status=RUNNING".to_owned()];
    filter.extend(tag.map(|tag| format!("tags.items~^{tag}$")));
    filter.extend(key.zip(value).map(|(key, value)| format!("labels.{key}~^{value}$")));
    filter.extend(get("zone_pattern").map(|zones| format!("zone~\"(^|/)({zones})$\"")));
    let mut command =
        ["gcloud", "compute", "instances", "list", "--quiet"].map(String::from).to_vec();
    command.push("--format=value(networkInterfaces[0].networkIP)".into());
    command.push(format!("--filter={}", filter.join(" AND ")));
    command.extend(get("project_name").map(|project| format!("--project={project}")));
    let file = get("credentials_file")
        .map(|file| ("CLOUDSDK_AUTH_CREDENTIAL_FILE_OVERRIDE", file.to_owned()));
    Some(Source::Exec { command, variables: Vec::from_iter(file), port })
}
