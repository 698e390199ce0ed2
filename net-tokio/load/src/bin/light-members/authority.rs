//! The keys of a simulated cluster that enforces signatures.

use std::path::Path;

use quorate_base::persist::read_sealed;
use quorate_core::{
    Record,
    catalog::{self, Body, Entry, RecordKey, RecordKind, Top},
    signed::{Credential, SecretKey, ServiceRule, ServiceRules, Signer, Terms, Verifier},
};
use sha2::{Digest, Sha256};
use store::manage::ops::Issued;

use crate::{Result, host};

/// The serial number of all credentials. Real ones are the time of their issue.
const SERIAL: u64 = 1_780_000_000_000_000;

pub(crate) struct Authority {
    secret: SecretKey,
    /// Number of instances on each host.
    instances: u32,
}

impl Authority {
    /// Takes the authority's key from the data directory of the real server.
    pub(crate) fn of_server(data_dir: &Path, instances: u32) -> Result<Self> {
        // What was issued to the server is the first field of the file.
        let issued = read_sealed::<Option<Issued>>(&data_dir.join("gossip-credential"), 4)?;
        let seed = issued.flatten().and_then(|issued| issued.authority_seed);
        let seed = seed.ok_or("the data directory has no credential of a server")?;
        Ok(Self { secret: SecretKey::from_seed(seed), instances })
    }

    pub(crate) fn verifier(&self) -> Verifier {
        Verifier::new(self.secret.public(), true)
    }

    /// The keys of a simulated host, which is limited to the services that it has.
    pub(crate) fn signer(&self, host: u32) -> Result<Signer> {
        let Record { id, name, .. } = host::record(host)?;
        let rule = |slot| ServiceRule {
            name: host::service_name(host::service_on(host, slot)),
            is_prefix: false,
            is_allowed: true,
        };
        let services = ServiceRules::new((0..self.instances).map(rule))?;
        let key = SecretKey::from_seed(Sha256::digest(id.as_bytes()).into());
        let host = host::hash(id);
        let terms =
            Terms { id, name, is_server: false, key: key.public(), host, serial: SERIAL, services };
        Ok(Signer {
            authority: self.secret.public(),
            key,
            credential: Credential::issue(&self.secret, terms),
            authority_secret: None,
        })
    }
}

/// The catalog record that carries a host's credential.
pub(crate) fn credential_entry(signer: &Signer) -> Result<Entry> {
    Ok((RecordKey::new(RecordKind::CREDENTIAL, "")?, Some(Body::new(signer.credential.encode())?)))
}

/// The entry that signs `all` records of a host.
pub(crate) fn signature_entry(signer: &Signer, top: Top, all: &[Entry]) -> Entry {
    catalog::sign(&signer.key, &signer.authority, signer.credential.terms.id, top, all)
}
