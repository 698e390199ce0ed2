//! Reads `connect.ca_config`: the CA of certificates that the cluster issues.

use super::{
    error::ConfigError,
    ignored::CONNECT,
    key::{
        Found,
        KeyBinding::{self, One},
    },
    settings::Settings,
};

/// Adds the settings of `connect.ca_config`. As in Consul, names may also be written like
/// `LeafCertTTL`. Unknown names only cause a warning, because they may belong to other CA
/// providers.
pub(super) fn add_ca(settings: &mut Settings, found: Found<'_>) -> Result<(), ConfigError> {
    let source = found.source;
    for (_, entries) in found.objects()? {
        for entry in entries {
            let shown = format!("connect.ca_config.{}", entry.key);
            let target: KeyBinding<Settings> =
                match &*entry.key.replace('_', "").to_ascii_lowercase() {
                    "leafcertttl" => One(|s| &mut s.ca.leaf_ttl),
                    "rootcertttl" => One(|s| &mut s.ca.root_ttl),
                    "clusterid" => One(|s| &mut s.agent.server.cluster_id),
                    "rootcert" => One(|s| &mut s.ca.certificate),
                    "privatekey" => One(|s| &mut s.ca.key),
                    _ => {
                        settings.ignore(&CONNECT, shown, &entry.value);
                        continue;
                    }
                };
            let found = Found { source, name: &shown, at: entry.at, value: entry.value };
            found.store(target, settings)?;
        }
    }
    Ok(())
}
