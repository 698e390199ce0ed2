//! An agent CA vouches for its successor, so that a host which was off during a CA rotation can
//! trust the new CA. The endorsement is a certificate for the successor's key under the servers'
//! TLS name. A client agent cannot obtain one, because it is never issued that name.

use std::time::Duration;

use rcgen::SubjectPublicKeyInfo;
use serde::{Deserialize, Serialize};

use crate::{
    names::stable_server_name,
    tls::{Authority, check_signed, names_in, pem, public_key, read_authority},
};

/// The validity of the certificate by which a CA vouches for its successor. It can be short,
/// because a new one is signed whenever a host asks.
const LIFETIME: Duration = Duration::from_secs(3600);

/// A successor CA's certificate, and the certificate by which an older CA vouches for it, in PEM.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Endorsement {
    successor: String,
    certificate: String,
}

impl Endorsement {
    /// Lets the CA `by` vouch for `successor`. `name` is the servers' TLS name, such as
    /// `server.dc1.consul`. Returns `None` if signing fails.
    pub fn new(by: &Authority, successor: &Authority, name: &str) -> Option<Self> {
        let successor = read_authority(successor.certificate())?.pem;
        let key = SubjectPublicKeyInfo::from_der(&public_key(&successor)?).ok()?;
        let certificate = by.sign(&key, vec![name.into()], name, LIFETIME).ok()?;
        Some(Self { successor, certificate })
    }

    /// The certificate of the successor CA, if one of the `trusted` CAs has signed its key for
    /// `name`, the servers' TLS name. The signing server may have another DNS domain.
    fn verify(&self, trusted: &str, name: &str) -> Option<String> {
        check_signed(trusted, &self.certificate).ok()?;
        let [endorsed] = <[String; 1]>::try_from(names_in(&self.certificate)).ok()?;
        let is_right = stable_server_name(&endorsed)? == stable_server_name(name)?
            && public_key(&self.certificate)? == public_key(&self.successor)?;
        if !is_right {
            return None;
        }
        // The endorsement covers only the first certificate, so drop any that follow it.
        let all = pem::certificates(&self.successor).ok()?;
        Some(pem::bundle(&all[..1]))
    }
}

/// Returns the new CAs in `chain` for which a `trusted` CA vouches, directly or through an earlier
/// one of them, in PEM. `name` is the servers' TLS name.
pub fn successors(trusted: &str, chain: &[Endorsement], name: &str) -> String {
    chain.iter().fold(String::new(), |found, next| {
        let new = next.verify(&format!("{trusted}\n{found}"), name);
        found + &new.unwrap_or_default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: &str = "server.dc1.consul";

    #[test]
    fn only_a_trusted_ca_names_a_successor() {
        let [a, b, c, other] =
            ["a", "b", "c", "x"].map(|n| Authority::create(n, LIFETIME).unwrap());
        let endorse = |by, new| Endorsement::new(by, new, NAME).unwrap();
        let found = |chain: &[Endorsement]| successors(a.certificate(), chain, NAME);
        let both = [b.certificate(), c.certificate()].concat();
        assert_eq!(found(&[endorse(&a, &b), endorse(&other, &other), endorse(&b, &c)]), both);
        assert_eq!(found(&[endorse(&b, &c)]), "");
        // A certificate with a client's name must not make a CA trusted, because any client can get
        // one for a key of its choice.
        assert_eq!(found(&[Endorsement::new(&a, &other, "client.dc1.consul").unwrap()]), "");
        assert_eq!(found(&[Endorsement::new(&a, &b, "server.dc2.consul").unwrap()]), "");
        assert_eq!(found(&[Endorsement::new(&a, &b, "server.dc1.lon").unwrap()]), b.certificate());
        let with = |successor: String| [Endorsement { successor, ..endorse(&a, &b) }];
        assert_eq!(found(&with(other.certificate().into())), "");
        assert_eq!(found(&with([b.certificate(), other.certificate()].concat())), b.certificate());
    }
}
