//! The CA of the service mesh, with its private key and trust domain.

use std::io;

use serde_json::Value;

use super::{
    msgpack::{field, text},
    output::{Output, derived_id},
};
use crate::{authority::Root, manage::ca};

#[derive(Default)]
pub(super) struct Ca {
    pub(super) roots: Vec<Value>,
    /// The states of the built-in provider.
    pub(super) keys: Vec<Value>,
    pub(super) config: Value,
}

impl Ca {
    pub(super) fn finish(self, out: &mut Output<'_>) -> io::Result<()> {
        let Some(active) = self.roots.iter().find(|root| root["Active"] == true) else {
            return Ok(());
        };
        // A secondary datacenter has the key of an intermediate CA instead.
        let has_key = |state: &&Value| {
            text(state, "RootCert").trim() == text(active, "RootCert").trim()
                && text(state, "IntermediateCert").is_empty()
                && !text(state, "PrivateKey").is_empty()
        };
        let cluster_id = text(&self.config, "ClusterID").to_ascii_lowercase();
        let Some(state) = self.keys.iter().find(has_key).filter(|_| !cluster_id.is_empty()) else {
            out.note(format!(
                "CA of the provider {:?}: left out, because the snapshot lacks the root's private \
                 key; quorate signs with its own CA, or that of the primary datacenter",
                text(&self.config, "Provider")
            ));
            return Ok(());
        };
        let times =
            self.roots.iter().map(|root| &root["RotatedOutAt"]).chain([&active["NotBefore"]]);
        let since = times.filter_map(Value::as_u64).fold(1, u64::max);
        for record in &self.roots {
            let mut root = Root {
                id: derived_id(text(record, "RootCert")),
                domain: format!("{cluster_id}.consul"),
                certificate: format!("{}\n", text(record, "RootCert").trim()),
                // The newest one signs. The others are trusted until their certificates expire.
                created: since - 1,
                ..Root::default()
            };
            if std::ptr::eq(record, active) {
                root.cross = field::<Vec<String>>(record, "IntermediateCerts")?.join("\n");
                (root.key, root.created) = (text(state, "PrivateKey").into(), since);
            }
            out.own("authority", &root.id, &root)?;
        }
        match ca::imported(field(&self.config, "Config")?) {
            Ok(settings) => out.own("ca", "", &settings)?,
            Err(why) => out.note(format!("CA configuration: left out: {why}")),
        }
        Ok(())
    }
}
