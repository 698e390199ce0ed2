//! The CAs of the secure datacenters of a federation. Each counts only for its own datacenter.

use std::{collections::BTreeMap, sync::Arc};

use tokio_rustls::rustls::pki_types::CertificateDer;

use super::{
    Certificates,
    direct::{Direct, Side},
    keys, pem,
    system::unix_time,
};

/// Where [`Certificates::trust`] keeps all these CAs. No datacenter has this name.
pub(super) const POOL: &str = "*";

#[derive(Default)]
pub(super) struct FederatedCas {
    /// By the name of the datacenter in lower case.
    cas: BTreeMap<String, Vec<CertificateDer<'static>>>,
    /// The datacenter whose CAs also count for those that were set up by hand.
    primary: String,
}

impl Certificates {
    /// Trusts exactly these CAs of secure datacenters, in PEM by their names in lower case.
    #[doc(hidden)]
    pub async fn trust_federation(self: &Arc<Self>, cas: BTreeMap<&str, &str>, primary: &str) {
        let read = |text| pem::certificates(text).unwrap_or_default();
        let cas = BTreeMap::from_iter(cas.iter().map(|(name, text)| ((*name).into(), read(text))));
        let pool = cas.values().map(|own| pem::bundle(own)).collect();
        self.trust(POOL, pool).await;
        self.federated.store(Arc::new(FederatedCas { cas, primary: primary.to_ascii_lowercase() }));
    }

    /// Whether [`Self::trust_federation`] has named this datacenter.
    #[doc(hidden)]
    pub fn is_federated(&self, datacenter: &str) -> bool {
        self.federated.load().cas.contains_key(&datacenter.to_ascii_lowercase())
    }

    /// Whether a verified certificate is from a CA that counts for `server.DATACENTER.DOMAIN`.
    pub(super) fn vouches_for(&self, certificate: &CertificateDer<'_>, name: &str) -> bool {
        let files = &self.loaded.load().files;
        if files.federated_cas.is_empty() {
            return true;
        }
        let FederatedCas { cas: listed, primary } = &**self.federated.load();
        let datacenter = name.split('.').nth(1).unwrap_or_default().to_ascii_lowercase();
        let its_own = listed.get(&datacenter).or_else(|| listed.get(primary));
        let mut cas = files.cas.clone();
        cas.splice(files.federated_cas.clone(), its_own.into_iter().flatten().cloned());
        let algorithms = keys::provider().signature_verification_algorithms;
        Direct { cas, algorithms }.accepts(certificate, Side::Server, unix_time())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::tls::{Authority, PeerCertificate, TlsSettings, new_key};

    #[tokio::test]
    async fn a_foreign_ca_counts_for_its_datacenter_and_that_of_the_primary_for_unlisted_ones() {
        let life = Duration::from_secs(3600);
        let names = ["dc1", "dc2", "dc3"];
        let cas = names.map(|name| Authority::create(name, life).unwrap());
        let ca_text = Some(cas[1].certificate().to_owned());
        let dc2 = Certificates::new(TlsSettings { ca_text, ..TlsSettings::default() }).unwrap();
        let mut listed =
            BTreeMap::from_iter(names.into_iter().zip(cas.iter().map(|a| a.certificate())));
        let is_server = |signer: usize, datacenter: &str| {
            let name = format!("server.{datacenter}.consul");
            let made = cas[signer].sign(&new_key().unwrap(), vec![name.clone()], &name, life);
            let certificate = pem::certificates(&made.unwrap()).unwrap().remove(0);
            dc2.is_server(&PeerCertificate(certificate), &name)
        };
        dc2.trust_federation(listed.clone(), "dc1").await;
        for (signer, own) in names.into_iter().enumerate() {
            for name in ["dc1", "dc2", "dc3", "by-hand"] {
                let is_due = [name, "dc2"].contains(&own) || (own, name) == ("dc1", "by-hand");
                assert_eq!(is_server(signer, name), is_due, "{name} by {own}");
            }
        }
        listed.insert("dc3", "");
        dc2.trust_federation(listed, "dc1").await;
        assert!(!is_server(2, "dc3") && is_server(0, "dc1"));
    }
}
