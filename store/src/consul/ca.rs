//! The CA of the service mesh, with its private key and trust domain.

use std::io;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::Value;

use super::{
    msgpack::{field, text},
    output::{NoteTopic, Output, derived_id},
};
use crate::{
    authority::Root,
    manage::ca,
    text::reader::{is_empty, plain_name},
};

/// Byte patterns that identify, in a DER certificate, the key types with which quorate can sign:
/// P-256, P-384, P-521, Ed25519, and RSA with 2048, 3072 and 4096 bits. Consul also supports P-224.
const SIGNING_KEYS: [&[u8]; 7] = [
    b"\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x03\x42\x00",
    b"\x06\x05\x2b\x81\x04\x00\x22\x03\x62\x00",
    b"\x06\x05\x2b\x81\x04\x00\x23\x03\x81\x86\x00",
    b"\x06\x03\x2b\x65\x70\x03\x21\x00",
    b"\x0d\x01\x01\x01\x05\x00\x03\x82\x01\x0f\x00",
    b"\x0d\x01\x01\x01\x05\x00\x03\x82\x01\x8f\x00",
    b"\x0d\x01\x01\x01\x05\x00\x03\x82\x02\x0f\x00",
];

/// Whether the first certificate in `pem` has a key type from [`SIGNING_KEYS`].
fn can_sign(pem: &str) -> bool {
    let block = pem.split("-----BEGIN CERTIFICATE-----").nth(1).unwrap_or_default();
    let digits = block.chars().take_while(|c| *c != '-').filter(|c| !c.is_whitespace());
    let der = STANDARD.decode(digits.collect::<String>()).unwrap_or_default();
    SIGNING_KEYS.iter().any(|start| der.windows(start.len()).any(|bytes| bytes == *start))
}

#[derive(Default)]
pub(super) struct Ca {
    pub(super) roots: Vec<Value>,
    /// The state records of Consul's built-in CA provider, which hold the private keys.
    pub(super) keys: Vec<Value>,
    pub(super) config: Value,
}

impl Ca {
    pub(super) fn finish(self, out: &mut Output<'_>) -> io::Result<()> {
        let Some(active) = self.roots.iter().find(|root| root["Active"] == true) else {
            return Ok(());
        };
        // Look for the private key of the active root. A state with an `IntermediateCert`, as in a
        // secondary datacenter, has the intermediate's key instead.
        let has_key = |state: &&Value| {
            text(state, "RootCert").trim() == text(active, "RootCert").trim()
                && text(state, "IntermediateCert").is_empty()
                && !text(state, "PrivateKey").is_empty()
        };
        let cluster_id = text(&self.config, "ClusterID").to_ascii_lowercase();
        let state = if cluster_id.is_empty() { None } else { self.keys.iter().find(has_key) };
        let Some(state) = state else {
            out.note(NoteTopic::Ca, format!(
                "CA of the provider {:?}: left out, because the snapshot lacks the root's private \
                 key; quorate signs with its own CA, or that of the primary datacenter",
                text(&self.config, "Provider")
            ));
            return Ok(());
        };
        if !can_sign(text(active, "RootCert")) {
            let note = "CA: left out, because its key is not P-256, P-384, P-521, Ed25519, or RSA \
                        with 2048 to 4096 bits; rotate it in Consul, or quorate signs with its own";
            out.note(NoteTopic::Ca, note);
            return Ok(());
        }
        let times =
            self.roots.iter().map(|root| &root["RotatedOutAt"]).chain([&active["NotBefore"]]);
        let since = times.filter_map(Value::as_u64).fold(1, u64::max);
        for record in &self.roots {
            let mut root = Root {
                id: derived_id(text(record, "RootCert")),
                domain: format!("{cluster_id}.consul"),
                certificate: format!("{}\n", text(record, "RootCert").trim()),
                // quorate signs with the newest CA, so date the inactive roots just before the
                // active one. They stay trusted until their certificates expire.
                created: since - 1,
                ..Root::default()
            };
            if std::ptr::eq(record, active) {
                root.cross = field::<Vec<String>>(record, "IntermediateCerts")?.join("\n");
                root.key = text(state, "PrivateKey").into();
                root.created = since;
            }
            out.own("authority", &root.id, &root)?;
        }
        for (name, value) in self.config["Config"].as_object().into_iter().flatten() {
            if plain_name(name).starts_with("csrmax") && !is_empty(value) {
                out.note(NoteTopic::Harmless, format!("CA configuration: {name} has no effect"));
            }
        }
        match ca::imported(field(&self.config, "Config")?) {
            Ok(settings) => out.own("ca", "", &settings)?,
            Err(why) => out.note(NoteTopic::Ca, format!("CA configuration: left out: {why}")),
        }
        Ok(())
    }
}
