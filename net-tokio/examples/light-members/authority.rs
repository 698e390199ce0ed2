//! The keys of a simulated cluster that enforces signatures.

use std::{collections::BTreeMap, path::Path};

use quorate_base::persist::write_sealed;
use quorate_core::{
    Name, NodeId, Record,
    catalog::{self, Body, Entry, RecordKey, RecordKind, Top},
    signed::{Credential, SecretKey, ServiceRule, ServiceRules, Signer, Terms, Verifier},
};
use sha2::{Digest, Sha256};
use store::manage::ops::Issued;

use crate::{Result, host};

/// The real agent's node ID, which is also its host token. `scripts/large-cluster` configures both.
const AGENT_ID: &str = "11111111-1111-4111-8111-111111111111";
const AGENT_NAME: &str = "real";
/// The serial number of all credentials. Real ones are the time of their issue.
const SERIAL: u64 = 1_780_000_000_000_000;

pub(crate) struct Authority {
    secret: SecretKey,
    /// Number of instances on each host.
    instances: u32,
}

impl Authority {
    pub(crate) fn new(instances: u32) -> Self {
        Self { secret: SecretKey::from_seed([1; 32]), instances }
    }

    pub(crate) fn verifier(&self) -> Verifier {
        Verifier::new(self.secret.public(), true)
    }

    /// The keys of a simulated host, which is limited to the services that it has. Host 0 is the
    /// server.
    pub(crate) fn signer(&self, host: u32) -> Result<Signer> {
        let Record { id, name, .. } = host::record(host)?;
        let rule = |slot| ServiceRule {
            name: host::service_name(host::service_on(host, slot)),
            is_prefix: false,
            is_allowed: true,
        };
        let services = ServiceRules::new((0..self.instances).map(rule))?;
        Ok(self.issue(id, name, host == 0, services))
    }

    fn issue(&self, id: NodeId, name: Name, is_server: bool, services: ServiceRules) -> Signer {
        // An agent derives its key from its host token like this, and replaces any other key.
        let seed = Sha256::new_with_prefix("quorate gossip host").chain_update(id.to_string());
        let key = SecretKey::from_seed(seed.finalize().into());
        let host = host::hash(id);
        let terms =
            Terms { id, name, is_server, key: key.public(), host, serial: SERIAL, services };
        Signer {
            authority: self.secret.public(),
            key,
            credential: Credential::issue(&self.secret, terms),
            authority_secret: is_server.then(|| self.secret.clone()),
        }
    }

    /// Writes the file in which an enrolled agent keeps what the servers have issued to it.
    pub(crate) fn enroll_agent(&self, data_dir: &Path) -> Result {
        let Signer { authority, key, credential, .. } =
            self.issue(AGENT_ID.parse()?, Name::new(AGENT_NAME)?, false, ServiceRules::all());
        let grants = Vec::new();
        let issued = Issued {
            authority,
            authority_seed: None,
            credential,
            grants,
            receipt: None,
            is_enforced: true,
        };
        let pending_grants = BTreeMap::<String, String>::new();
        let trust = (Some(issued), key.seed(), Some(self.verifier()), pending_grants);
        write_sealed(data_dir, "gossip-credential", 4, &trust)?;
        Ok(())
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
