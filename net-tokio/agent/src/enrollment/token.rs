//! The token of an invitation: `qrt1_`, and in Base64 its fields (postcard) with a checksum.

use std::str::FromStr;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

const PREFIX: &str = "qrt1_";
/// The bit for [`Invitation::is_rekeyed`].
const REKEYED: u8 = 0x80;
const CHECKSUM_BYTES: usize = 4;
/// Five host names of the greatest length fit.
const MAX_TOKEN_BYTES: usize = 2048;
/// Number of places in a text at which a token is looked for.
const MAX_CANDIDATES: usize = 16;

/// What a new host needs to find its cluster, to trust it, and to be admitted.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// Whether it is for a server. The servers decide by their own record.
    pub is_server: bool,
    /// The server ports, as `host:port`.
    pub servers: Vec<String>,
    /// SHA-256 of the certificates of the agent CAs.
    fingerprint: [u8; 32],
    secret: [u8; 16],
    /// In the token, it is a byte after the other fields, which version 0.7 ignores.
    #[serde(skip)]
    #[doc(hidden)]
    pub adopts: Adopts,
    /// Whether the cluster has replaced its CA in a rekeying, so that its hosts may lack the new
    /// one. In the token, it is a bit in the byte of `adopts`.
    #[serde(skip)]
    #[doc(hidden)]
    pub is_rekeyed: bool,
    /// The datacenter that it admits, in place of a host. In the token, the name follows `adopts`.
    #[serde(skip)]
    #[doc(hidden)]
    pub datacenter: Option<String>,
}

/// The hosts that an invitation admits with the settings and the data that they have.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Adopts {
    /// None, because the cluster is from `init`.
    #[default]
    Nobody,
    /// Any host, because the cluster was adopted.
    Hosts,
    /// Only the servers with which an adoption begins.
    FirstServers,
}

/// Why a text is no invitation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the invitation is mistyped or incomplete; copy all that 'quorate invite' has printed, from \
     {PREFIX} on"
)]
pub struct MistypedInvitation;

impl Invitation {
    /// Maximum number of server addresses.
    pub const MAX_SERVERS: usize = 5;

    /// `cas`: the certificates of the agent CAs. `secret`: random bytes.
    pub fn new(is_server: bool, servers: Vec<String>, cas: &str, secret: [u8; 16]) -> Self {
        Self {
            is_server,
            servers,
            fingerprint: Sha256::digest(cas).into(),
            secret,
            adopts: Adopts::Nobody,
            is_rekeyed: false,
            datacenter: None,
        }
    }

    /// Whether a text is meant as an invitation, and not as an address. No label of a host name is
    /// this long.
    pub fn is_meant(text: &str) -> bool {
        let is_base64 = |b: u8| b.is_ascii_alphanumeric() || b"-_".contains(&b);
        text.contains(PREFIX) || text.len() > 63 && text.bytes().all(is_base64)
    }

    /// Whether these are the CAs of its cluster.
    pub fn matches(&self, cas: &str) -> bool {
        Sha256::digest(cas)[..] == self.fingerprint
    }

    /// The beginning of `cas` that its cluster had when it was created. A rotation adds a CA at the
    /// end.
    pub(super) fn known_part<'a>(&self, cas: &'a str) -> Option<&'a str> {
        let ends = cas.match_indices("-----END CERTIFICATE-----\n");
        let ends = ends.map(|(at, line)| at + line.len()).chain([cas.len()]);
        ends.map(|end| &cas[..end]).find(|part| self.matches(part))
    }

    /// The secret, as servers get it.
    pub fn secret(&self) -> String {
        URL_SAFE_NO_PAD.encode(self.secret)
    }

    /// The whole token.
    pub fn reveal(&self) -> String {
        let mut bytes = postcard::to_allocvec(self).unwrap_or_default();
        let kind = self.adopts as u8 | if self.is_rekeyed { REKEYED } else { 0 };
        if kind != 0 || self.datacenter.is_some() {
            bytes.push(kind);
            bytes.extend(self.datacenter.iter().flat_map(|name| name.bytes()));
        }
        let checksum = Sha256::digest(&bytes);
        bytes.extend(&checksum[..CHECKSUM_BYTES]);
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for Invitation {
    type Err = MistypedInvitation;

    /// Finds the first invitation in a text. Terminals and mail programs break and quote lines, so
    /// only its checksum says where it ends.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_base64 = |c: &char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
        let text: String = text.chars().filter(is_base64).collect();
        let read = |token: &str| {
            let bytes = URL_SAFE_NO_PAD.decode(token).ok()?;
            let (fields, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
            let (mut read, rest) = postcard::take_from_bytes::<Self>(fields).ok()?;
            let mut kinds = [Adopts::Hosts, Adopts::FirstServers].into_iter();
            let byte = rest.first().copied().unwrap_or(0);
            read.adopts = kinds.find(|kind| byte & !REKEYED == *kind as u8).unwrap_or_default();
            read.is_rekeyed = byte & REKEYED != 0;
            let name = rest.get(1..).filter(|name| !name.is_empty());
            read.datacenter = name.map(|name| String::from_utf8_lossy(name).into_owned());
            let has_servers = (1..=Self::MAX_SERVERS).contains(&read.servers.len());
            (has_servers && Sha256::digest(fields).starts_with(checksum)).then_some(read)
        };
        let rests = text.match_indices(PREFIX).map(|(at, _)| &text[at + PREFIX.len()..]);
        let find =
            |rest: &str| (0..=rest.len().min(MAX_TOKEN_BYTES)).find_map(|end| read(&rest[..end]));
        rests.take(MAX_CANDIDATES).find_map(find).ok_or(MistypedInvitation)
    }
}

// Without the secret.
store::shows!(Invitation { servers });

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_says_whom_it_admits() {
        for adopts in [Adopts::Nobody, Adopts::Hosts, Adopts::FirstServers] {
            let plain = Invitation::new(true, vec!["10.0.0.1:8300".into()], "CA", [7; 16]);
            for (datacenter, is_rekeyed) in
                [(None, false), (None, true), (Some("dc2".into()), false)]
            {
                let invitation = Invitation { adopts, is_rekeyed, datacenter, ..plain.clone() };
                assert_eq!(invitation.reveal().parse(), Ok(invitation));
            }
        }
    }

    #[test]
    fn each_changed_or_missing_character_is_noticed() {
        let invitation = Invitation::new(false, vec!["10.0.0.1:8300".into()], "CA", [7; 16]);
        let token = invitation.reveal();
        for at in 0..token.len() {
            let (head, tail) = token.split_at(at);
            assert_eq!(format!("{head}\r\n {tail}\n").parse(), Ok(invitation.clone()));
            assert_eq!(
                format!("qrt1_... is\n> `{head}\n> {tail}` Bye").parse(),
                Ok(invitation.clone())
            );
            let other = if tail.starts_with('A') { "B" } else { "A" };
            for wrong in [[head, other, &tail[1..]].concat(), [head, &tail[1..]].concat()] {
                assert!(Invitation::is_meant(&wrong));
                assert_eq!(wrong.parse::<Invitation>(), Err(MistypedInvitation), "{wrong}");
            }
        }
    }
}
