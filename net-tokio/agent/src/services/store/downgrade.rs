//! Recovers the fields of services and checks that an older version has dropped.
//!
//! After a downgrade, the older version reads `services.json` and writes it without the fields that
//! it does not know. It does not know the journal either. So this version keeps a copy of what it
//! wrote last. If the file comes from an older version, everything that is unchanged there is taken
//! from the copy and its journal.

use std::{collections::BTreeMap, io, path::Path};

use quorate_base::persist::{PersistError, checksum::from_json, replace_file};
use quorate_host::fs;
use serde_json::Value;

use super::{FILE, Stored, files};

/// A copy of `services.json` as this version last wrote it, which survives a rewrite by an older
/// version. It is a hard link, so it costs no space and no write.
pub(super) const COPY: &str = "services.copy";

/// Hard-links the copy to the current `services.json`, or writes `bytes` if linking fails.
pub(super) fn keep(dir: &Path, bytes: &[u8]) -> Result<(), PersistError> {
    let copy = dir.join(COPY);
    let link = dir.join(format!("{COPY}.tmp"));
    let linked = match fs::remove_file(&link) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        _ => fs::hard_link(dir.join(FILE), &link).and_then(|()| fs::rename(&link, &copy)),
    };
    linked.or_else(|_| replace_file(dir, COPY, bytes, true))
}

/// Restores from `services.copy` the fields that an older version dropped when it rewrote
/// `services.json`. `file` has the bytes that it wrote, and `stored` is their parsed form.
pub(super) fn complete(dir: &Path, file: &[u8], mut stored: Stored) -> Stored {
    let Ok(copy) = fs::read(dir.join(COPY)) else { return stored };
    let parsed = |bytes| serde_json::from_slice::<Value>(bytes).ok();
    let Some(older) = parsed(file) else { return stored };
    let Some(newer) = parsed(&copy) else { return stored };
    let Ok(mut known) = from_json::<Stored>(&copy) else { return stored };
    known.apply(files::read_journal(dir, known.journal));

    let stays = |section: &str| {
        let older = by_id(&older[section]);
        let newer = by_id(&newer[section]);
        move |id: &str| match (older.get(id), newer.get(id)) {
            (Some(older), Some(newer)) => is_part(older, newer),
            // A service or check that is in neither file was added in the journal. The older
            // version never read the journal, so it cannot have changed that entry.
            (None, None) => true,
            _ => false,
        }
    };
    let is_same = stays("services");
    stored.services.extend(known.services.into_iter().filter(|(id, _)| is_same(id)));
    let is_same = stays("checks");
    let same: Vec<_> = known.checks.into_iter().filter(|check| is_same(&check.id)).collect();
    stored.checks.retain(|check| same.iter().all(|c| c.id != check.id));
    stored.checks.extend(same);
    for (id, last) in known.results {
        stored.results.entry(id).or_insert(last);
    }
    // The older version drops all tag overrides from the catalog API, so take them from
    // `services.copy`.
    stored.tags = known.tags;
    stored
}

/// The values of an object or list by their IDs.
fn by_id(values: &Value) -> BTreeMap<&str, &Value> {
    match values {
        Value::Object(all) => all.iter().map(|(id, value)| (id.as_str(), value)).collect(),
        Value::Array(all) => all.iter().filter_map(|v| Some((v["id"].as_str()?, v))).collect(),
        _ => BTreeMap::new(),
    }
}

/// Whether `older` equals `newer` except for missing fields.
fn is_part(older: &Value, newer: &Value) -> bool {
    match (older, newer) {
        (Value::Object(older), Value::Object(newer)) => {
            older.iter().all(|(key, value)| newer.get(key).is_some_and(|n| is_part(value, n)))
        }
        (Value::Array(older), Value::Array(newer)) => {
            older.len() == newer.len() && older.iter().zip(newer).all(|(o, n)| is_part(o, n))
        }
        _ => older == newer,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::{CheckDefinition, Probe, store::files::Files};
    use serde_json::json;

    fn check(id: &str, probe: Value) -> Value {
        let time = json!({"secs": 10, "nanos": 0});
        json!({
            "id": id, "name": "", "notes": "", "service_id": "", "status": "critical",
            "probe": probe, "interval": time, "timeout": time, "output_max_size": 0,
            "success_before_passing": 0, "failures_before_warning": 3,
            "failures_before_critical": 5, "deregister_after": null,
        })
    }

    fn service(port: u16) -> Value {
        json!({
            "name": "web", "tags": ["a"], "address": "", "port": port, "tagged_addresses": [],
            "meta": [], "weights": {"passing": 1, "warning": 1}, "enable_tag_override": false,
            "extra": [],
        })
    }

    /// Removes `fields` from `value`, as an older version that does not know them would.
    fn without(fields: &[&str], value: Value) -> Value {
        match value {
            Value::Object(all) => {
                let kept = all.into_iter().filter(|(key, _)| !fields.contains(&key.as_str()));
                kept.map(|(key, value)| (key, without(fields, value))).collect()
            }
            Value::Array(all) => all.into_iter().map(|value| without(fields, value)).collect(),
            other => other,
        }
    }

    #[test]
    fn what_an_older_version_drops_comes_back() {
        let dir = tempfile::tempdir().unwrap();
        let later = json!({"Alias": {"node": "", "service": "", "instead_of": {"Quic": "a:1"}}});
        let checks = [
            check("udp", json!({"Alias": {"node": "", "service": "", "instead_of": {"Udp": "a"}}})),
            check("later", later),
            check("ttl", json!({"Ttl": {"secs": 9, "nanos": 0}})),
        ];
        let stored = json!({
            "version": 1, "services": {"same": service(1), "moved": service(1), "gone": service(1)},
            "checks": checks, "results": {}, "tags": {"file": {"from": ["a"], "to": ["b"]}},
        });
        let read = |value: &Value| serde_json::from_value::<Stored>(value.clone()).unwrap();
        let mut files = Files::new(dir.path().to_owned());
        files.replace(read(&stored)).unwrap();
        let added = json!({"services": {"added": service(1)}, "checks": {"ttl": null}});
        files.add(&serde_json::from_value(added).unwrap()).unwrap();
        let newest = Stored::load(dir.path()).unwrap();

        // Simulate an older version: it ignores the journal, drops the fields that it does not
        // know, and changes two services and a check.
        let saved = std::fs::read(dir.path().join(FILE)).unwrap();
        let unknown = ["checksum", "journal", "tags", "failures_before_warning", "instead_of"];
        let mut older = without(&unknown, serde_json::from_slice(&saved).unwrap());
        for service in older["services"].as_object_mut().unwrap().values_mut() {
            service["tags"] = json!(["a"]);
        }
        older["services"]["moved"]["port"] = json!(2);
        older["services"].as_object_mut().unwrap().remove("gone");
        older["checks"][2]["notes"] = json!("changed");
        replace_file(dir.path(), FILE, older.to_string().as_bytes(), true).unwrap();

        let again = Stored::load(dir.path()).unwrap();
        let ports: Vec<_> = again.services.iter().map(|(id, s)| (id.as_str(), s.port)).collect();
        assert_eq!(ports, [("added", 1), ("moved", 2), ("same", 1)]);
        assert_eq!(again.tags, newest.tags);
        let by_id = |s: &Stored, id: &str| s.checks.iter().find(|c| c.id == id).cloned();
        for id in ["udp", "later"] {
            assert_eq!(by_id(&again, id), by_id(&newest, id));
        }
        assert_eq!(by_id(&again, "ttl").unwrap().notes, "changed");
    }

    /// Loading a `services.json` that a past release wrote must lose no field. If this test fails,
    /// fix the code, and not the files in `tests/releases`.
    #[test]
    fn everything_in_the_file_of_a_release_is_kept() {
        let releases = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/releases");
        let mut count = 0;
        for release in std::fs::read_dir(releases).unwrap() {
            let dir = release.unwrap().path().join("data");
            let Ok(older) = std::fs::read(dir.join(FILE)) else { continue };
            let mut older: Value = serde_json::from_slice(&older).unwrap();
            older.as_object_mut().unwrap().remove("checksum");
            let newer = serde_json::to_value(Stored::load(&dir).unwrap()).unwrap();
            // The file `services.alive` can have a later time.
            let alive = older.as_object_mut().unwrap().remove("alive");
            assert!(newer["alive"].as_u64() >= alive.and_then(|time| time.as_u64()));
            assert!(is_part(&older, &newer), "{}:\n{older:#}\n{newer:#}", dir.display());
            count += 1;
        }
        assert!(count > 0);
    }

    #[test]
    fn a_check_of_a_later_version_is_kept() {
        let quic = json!({"Quic": {"target": "a:1"}});
        let alias = json!({"Alias": {"node": "", "service": "", "instead_of": quic}});
        for probe in [quic.clone(), alias] {
            let read: CheckDefinition = serde_json::from_value(check("a", probe)).unwrap();
            assert_eq!(read.probe, Probe::Later(quic.clone()));
            let saved = serde_json::to_value(&read).unwrap();
            assert_eq!(saved["probe"]["Alias"]["instead_of"], quic);
            assert_eq!(serde_json::from_value::<CheckDefinition>(saved).unwrap(), read);
        }
    }
}
