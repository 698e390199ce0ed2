//! Issues certificates to agents.
//!
//! Agents learn of a new CA when they renew their certificates. A new CA therefore starts signing
//! only one certificate lifetime after it entered the Raft log. By then all agents trust it, so the
//! rotation causes no outage.

use std::time::Duration;

use rcgen::SubjectPublicKeyInfo;
use serde::{Deserialize, Serialize};

pub use crate::tls::system::now;
use crate::{
    names::{is_reserved, stable_server_name},
    tls::{Authority, CaError, check_signed},
};

/// How a server issues certificates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IssuerSettings {
    /// Lifetime of a certificate (`connect.ca_config.leaf_cert_ttl`).
    pub lifetime: Duration,
    /// Lifetime of a CA (`connect.ca_config.root_cert_ttl`).
    pub authority_lifetime: Duration,
    /// The operator's own CA (`connect.ca_config.root_cert` and `private_key`).
    pub authority: Option<Authority>,
}

impl Default for IssuerSettings {
    /// Certificates last three days and CAs ten years, as in Consul.
    fn default() -> Self {
        let day = Duration::from_secs(86_400);
        Self { lifetime: 3 * day, authority_lifetime: 3650 * day, authority: None }
    }
}

/// Signs certificates on a server.
#[derive(Debug)]
pub struct Issuer {
    /// The lifetimes and the CA that the operator has configured.
    pub settings: IssuerSettings,
    /// The datacenter and the domain, such as `dc1.consul`.
    pub domain: String,
    /// The DNS domains of the cluster, such as `consul`.
    pub zones: Vec<String>,
    /// Whether servers are issued certificates too. If this server's certificate comes from the
    /// operator, the other servers are expected to get theirs the same way.
    pub serves_servers: bool,
}

/// An agent's request for a certificate. With an empty key, it asks only for the CA certificates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Application {
    /// The agent's public key, as `SubjectPublicKeyInfo` in DER.
    pub key: Vec<u8>,
    /// The names and addresses of the agent.
    pub names: Vec<String>,
    /// Whether the requesting agent is a server.
    pub is_server: bool,
}

impl Application {
    /// A request for the CA certificates only, without a new certificate for the agent.
    pub const fn for_authorities() -> Self {
        Self { key: Vec::new(), names: Vec::new(), is_server: false }
    }

    /// Whether this request asks only for the CA certificates.
    pub const fn is_for_authorities(&self) -> bool {
        self.key.is_empty()
    }
}

/// The time at which a CA entered the Raft log, in seconds since 1970, and the CA.
pub type StoredCa = (u64, Authority);

impl Issuer {
    /// Whether a CA must be added to the valid ones in `known`: the operator's CA if it is missing,
    /// or a generated one once the newest is past half of its lifetime.
    ///
    /// # Errors
    /// Fails if the operator's CA is outside its validity period and `known` is empty.
    pub fn needs_another(&self, known: &[StoredCa]) -> Result<bool, CaError> {
        let Some(own) = &self.settings.authority else {
            return Ok(known.last().is_none_or(|(_, newest)| newest.is_old(now())));
        };
        let is_valid = own.is_valid(now());
        if !is_valid && known.is_empty() {
            return Err(CaError::AgentCaNotValid);
        }
        Ok(is_valid && known.iter().all(|(_, a)| a.certificate() != own.certificate()))
    }

    /// Signs an agent's certificate. Returns it in PEM, followed by the certificates of all CAs.
    pub fn sign(
        &self,
        known: &[StoredCa],
        application: &Application,
    ) -> Result<String, rcgen::Error> {
        let is_known_to_all =
            |(since, _): &&StoredCa| since + self.settings.lifetime.as_secs() <= now();
        let signer = known.iter().rfind(is_known_to_all).or_else(|| known.first());
        let (_, signer) = signer.ok_or(rcgen::Error::CouldNotParseCertificate)?;
        let kind = if application.is_server { "server" } else { "client" };
        let name = format!("{kind}.{}", self.domain);
        let is_free = |name: &&String| !is_reserved(name, &self.zones, application.is_server);
        let mut names = vec![name.clone()];
        names.extend(application.names.iter().filter(is_free).cloned());
        let key = SubjectPublicKeyInfo::from_der(&application.key)?;
        let sign = |names| signer.sign(&key, names, &name, self.settings.lifetime);
        let mut pem = sign(names.clone())?;
        if let Some(stable) = stable_server_name(&name).filter(|stable| *stable != name) {
            names.push(stable);
            let with_stable_name = sign(names)?;
            // The name constraints of an operator's own CA may allow only the configured domain.
            if check_signed(signer.certificate(), &with_stable_name).is_ok() {
                pem = with_stable_name;
            }
        }
        known.iter().for_each(|(_, ca)| pem.push_str(ca.certificate()));
        Ok(pem)
    }
}

#[cfg(test)]
mod tests {
    use rcgen::PublicKeyData as _;

    use super::*;
    use crate::tls::new_key;

    fn application(names: &[&str], is_server: bool) -> Application {
        let key = new_key().unwrap().subject_public_key_info();
        Application { key, names: names.iter().map(|n| (*n).to_owned()).collect(), is_server }
    }

    /// Splits the result of `sign` into the agent's certificate and the CA certificates.
    fn parts(signed: &str) -> (&str, &str) {
        const END: &str = "-----END CERTIFICATE-----\n";
        signed.split_at(signed.find(END).unwrap() + END.len())
    }

    #[test]
    fn a_ca_signs_when_all_agents_know_it() {
        let settings = IssuerSettings::default();
        let life = settings.lifetime.as_secs();
        let issuer =
            Issuer { settings, domain: "dc1.consul".into(), zones: vec![], serves_servers: true };
        let make =
            |age| (now() - age, Authority::create("dc1.consul", Duration::from_secs(900)).unwrap());
        let old = make(life + 5);
        let new = make(life - 5);
        let signer = |known: &[StoredCa]| {
            let signed = issuer.sign(known, &application(&["a"], false)).unwrap();
            let (own, all) = parts(&signed);
            assert_eq!(all.matches("BEGIN").count(), known.len());
            let is_from = |(_, a): &StoredCa| check_signed(a.certificate(), own).is_ok();
            known.iter().position(is_from)
        };
        assert_eq!(signer(&[old.clone(), new.clone()]), Some(0));
        assert_eq!(signer(&[old, make(life)]), Some(1));
        // If a new CA is the only one, it signs without waiting until all agents know it.
        assert_eq!(signer(&[new]), Some(0));
        assert!(issuer.sign(&[], &application(&[], false)).is_err());
    }

    #[test]
    fn a_ca_that_has_expired_is_not_added_again() {
        let make = |life| Authority::create("dc1.consul", Duration::from_secs(life)).unwrap();
        let needs = |own: &Authority, known: &[StoredCa]| {
            let settings =
                IssuerSettings { authority: Some(own.clone()), ..IssuerSettings::default() };
            Issuer { settings, domain: "dc1.consul".into(), zones: vec![], serves_servers: true }
                .needs_another(known)
                .map_err(|e| e.to_string())
        };
        let expired = make(0);
        let valid = make(900);
        assert!(
            needs(&expired, &[])
                .unwrap_err()
                .contains("has expired, or is not valid yet; replace it")
        );
        assert_eq!(needs(&expired, &[(0, valid.clone())]), Ok(false));
        assert_eq!(needs(&valid, &[]), Ok(true));
        assert_eq!(needs(&valid, &[(0, valid.clone())]), Ok(false));
    }

    #[test]
    fn only_servers_get_the_names_of_servers() {
        let issuer = Issuer {
            settings: IssuerSettings::default(),
            domain: "dc1.consul".into(),
            zones: vec!["consul".into()],
            serves_servers: true,
        };
        let known = [(0, Authority::create("dc1.consul", Duration::from_secs(900)).unwrap())];
        let wanted = ["localhost", "127.0.0.1", "web-1", "SERVER.dc1.consul", "*.dc1.consul"];
        let wanted = [&wanted[..], &["db.service.consul"]].concat();
        for (is_server, name) in [(false, "client.dc1.consul"), (true, "server.dc1.consul")] {
            let signed = issuer.sign(&known, &application(&wanted, is_server)).unwrap();
            let names = crate::tls::names_in(parts(&signed).0);
            assert_eq!(names, [name, "localhost", "127.0.0.1", "web-1"]);
        }
    }

    #[test]
    fn another_ca_is_needed_after_half_the_life_of_the_newest() {
        let settings = IssuerSettings::default();
        let issuer =
            Issuer { settings, domain: "dc1.consul".into(), zones: vec![], serves_servers: true };
        let now = quorate_host::clock::now();
        let day = Duration::from_secs(86_400);
        for (age, is_needed) in [(4, false), (6, true)] {
            let validity = now - day * age..now + day * (10 - age);
            let known = [(0, Authority::create_for("dc1.consul", validity).unwrap())];
            assert_eq!(issuer.needs_another(&known).unwrap(), is_needed, "{age}");
        }
    }
}
