//! Compares the configuration of a running agent with a newer one: what a reload applies, and what
//! needs a restart.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use net_tokio::{dns::DnsConfig, start::TlsConfig};

use super::plan::Plan;

/// Stands for all TLS settings, if a reload cannot apply them.
const TLS: &str = "tls";

impl Plan {
    /// Takes the settings from `new` that the table marks as reloadable.
    pub(crate) fn adopt(&mut self, new: &Self) {
        self.paths.clone_from(&new.paths);
        self.log.level = new.log.level;
        self.request_limits = new.request_limits;
        self.watches.clone_from(&new.watches);
        self.service_tokens.clone_from(&new.service_tokens);
        // The defaults depend on the role, and a running server must not leave like a client.
        if self.agent.role.is_server() == new.agent.role.is_server() {
            self.leave_on = new.leave_on;
        }
        let agent = &mut self.agent;
        let new = &new.agent;
        agent.services = new.services.clone();
        agent.meta = new.meta.clone();
        agent.dns = DnsConfig { addrs: agent.dns.addrs.clone(), ..new.dns.clone() };
        agent.access.tokens = new.access.tokens.clone();
        agent.access.keeps_tokens = new.access.keeps_tokens;
        agent.http.max_per_address = new.http.max_per_address;
        agent.server.entries.clone_from(&new.server.entries);
        // An enrolled agent relies on TLS settings that only the check of an enrolled configuration
        // enforces.
        if agent.tls.can_become(&new.tls) && agent.enrollment.is_on() == new.enrollment.is_on() {
            let auto_encrypt = agent.tls.auto_encrypt.take();
            agent.tls = TlsConfig { auto_encrypt, ..new.tls.clone() };
        }
    }

    /// The names of the settings in `new` that take effect only after a restart. Call
    /// [`Self::adopt`] first.
    pub(crate) fn needs_restart(&self, new: &Self) -> Vec<&'static str> {
        let changed =
            new.restart_only.iter().filter(|setting| !self.restart_only.contains(setting));
        let mut keys = Vec::from_iter(changed.map(|(key, _)| *key));
        if !self.agent.tls.can_become(&new.agent.tls) {
            keys.push(TLS);
        }
        // The effective configuration is unchanged if a file merely spells out or omits a default.
        if !keys.is_empty() && self.is_same(new) {
            keys.clear();
        }
        keys
    }

    /// The configuration files that were added, changed or removed until `new` was read.
    pub(crate) fn changed_files<'a>(&'a self, new: &'a Self) -> BTreeSet<&'a Path> {
        let [old, new] = [self, new].map(|plan| {
            let stamps = plan.paths.iter().flat_map(|given| &given.stamps);
            BTreeMap::from_iter(stamps.map(|(path, stamp)| (path.as_path(), stamp)))
        });
        let all = old.keys().chain(new.keys()).copied();
        all.filter(|path| old.get(path) != new.get(path)).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::config::{addr::Host, files::Format, keys, plan::Mode, settings::Settings};

    fn plan(json: &str) -> Plan {
        let mut settings = Settings::default();
        let text = format!(r#"{{"data_dir": "/x", "node_name": "a", "bind_addr": "::1", {json}}}"#);
        settings.add_text(Path::new("a.json"), Format::Json, &text).unwrap();
        Plan::new(Mode::Normal, settings, &Host::current()).unwrap()
    }

    fn after_reload(old: &Plan, new: &Plan) -> Vec<&'static str> {
        let mut running = old.clone();
        running.adopt(new);
        running.needs_restart(new)
    }

    /// Changes each key alone, to its example in `tests/settings.txt`.
    #[test]
    fn a_reload_applies_or_names_each_change() {
        let host = crate::config::addr::tests::host(&[("eth0", "10.0.0.9/8")]);
        for key in keys::settings() {
            let (_, text) = keys::examples().find(|(name, _)| *name == key.path).unwrap();
            let mut with = Settings { data_dir: Some("/d".into()), ..Settings::default() };
            with.add_text("example".as_ref(), Format::Hcl, text).unwrap();
            let without = keys::without(&with, key);
            let Ok(mut running) = Plan::new(Mode::Normal, without, &host) else { continue };
            let new = Plan::new(Mode::Normal, with, &host).unwrap();
            running.adopt(&new);
            let named = running.needs_restart(&new);
            if !key.is_reloadable {
                assert!(named.contains(&key.path), "{}: {named:?}", key.path);
            } else if named != [TLS] {
                assert!(running.is_same(&new), "Plan::adopt lacks {}", key.path);
            }
        }
    }

    #[test]
    fn a_server_does_not_adopt_how_a_client_leaves() {
        let mut running = plan(r#""server": true"#);
        running.adopt(&plan(r#""server": false"#));
        assert!(!running.leave_on.terminate && !running.leave_on.interrupt);
    }

    #[test]
    fn only_changed_settings_are_named() {
        let old = plan(r#""server": true, "ports": {"http": 8500}, "log_rotate_bytes": 1"#);
        for (json, want) in [
            (r#""server": true, "ports": {"http": 8500}, "log_rotate_bytes": 1"#, ""),
            // Writing out a default needs no restart.
            (r#""server": true, "log_rotate_bytes": 1, "retry_interval": "30s""#, ""),
            (
                r#""server": true, "bootstrap_expect": 3, "log_rotate_bytes": 1,
                "ports": {"http": 8500}"#,
                "bootstrap_expect",
            ),
            (
                r#""server": true, "ports": {"http": 80}, "log_rotate_bytes": 2"#,
                "ports.http, log_rotate_bytes",
            ),
            (
                r#""server": true, "log_rotate_bytes": 1, "ui_config": {"enabled": true},
                "ports": {"http": 8500}, "dns_config": {"node_ttl": "5s"}, "recursor": "::2""#,
                "ui",
            ),
        ] {
            assert_eq!(after_reload(&old, &plan(json)).join(", "), want, "{json}");
        }
    }
}
