//! Warnings for a migration from Consul about changes in behavior, as opposed to lost records.
//!
//! A live migration asks Consul's agent to find out which warnings apply. A migration by snapshot
//! looks at the snapshot and the configuration files. Both take the texts and versions from here.

use std::fmt;

/// The Consul versions from which a migration was tested, by `scripts/try-migrate` and
/// `scripts/try-import`.
pub const TRIED: [&str; 2] = ["1.8.7", "1.14.11"];
/// The oldest Envoy version that accepts the xDS resources which quorate sends.
pub const OLDEST_ENVOY: (u32, u32) = (1, 23);
/// The first Consul version that refuses every Envoy older than [`OLDEST_ENVOY`].
const REFUSES_OLD_ENVOY: (u32, u32) = (1, 16);
/// The first Consul whose sidecars use incremental xDS.
const DELTA_XDS: (u32, u32) = (1, 10);

/// A difference from Consul that may break clients. Only the operator can tell whether it does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Caveat {
    AclsOff,
    AutoEncrypt,
    Federation,
    GrpcTls,
    KeyPaths,
    NoDeltaXds,
    OldEnvoy,
    Sessions,
    UnsavedTokens,
    UntriedVersion,
}

/// The first two numbers of a version such as `1.21.4+ent`.
pub fn release(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

/// The warnings for Envoy sidecars that run under this Consul `version`. `oldest_envoy` is the
/// oldest Envoy that this Consul supports. It is known only from a running Consul agent, and not
/// from a snapshot.
pub fn of_sidecars(version: &str, oldest_envoy: Option<(u32, u32)>) -> Vec<Caveat> {
    let consul = release(version);
    let accepts_old_envoy = match oldest_envoy {
        Some(oldest) => oldest < OLDEST_ENVOY,
        None => consul.is_none_or(|consul| consul < REFUSES_OLD_ENVOY),
    };
    let mut caveats = Vec::new();
    if accepts_old_envoy {
        caveats.push(Caveat::OldEnvoy);
    }
    if consul.is_some_and(|consul| consul < DELTA_XDS) {
        caveats.push(Caveat::NoDeltaXds);
    }
    caveats
}

impl fmt::Display for Caveat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AclsOff => {
                f.write_str("Consul has ACL tokens; set acl.enabled on quorate's servers")
            }
            Self::AutoEncrypt => {
                f.write_str("with auto_encrypt, clients of TLS ports must trust quorate's agent CA")
            }
            Self::Federation => {
                f.write_str("WAN federation: moved hosts do not reach Consul's other datacenters")
            }
            Self::GrpcTls => f.write_str(
                "ports.grpc has TLS here, but none in Consul 1.14 and later; if sidecars connect \
                 without TLS, set ports.grpc_tls = -1",
            ),
            Self::KeyPaths => f.write_str(
                "Consul redirects the KV path a//b to a/b, but quorate writes a key a//b; remove \
                 doubled slashes from clients that write or delete",
            ),
            Self::NoDeltaXds => f.write_str(
                "an Envoy that this Consul has started uses no incremental xDS; restart it after \
                 the move, with 'quorate connect envoy'",
            ),
            Self::OldEnvoy => write!(
                f,
                "this Consul accepts an Envoy before {}.{}, which quorate refuses; check the \
                 version of each sidecar, also in containers",
                OLDEST_ENVOY.0, OLDEST_ENVOY.1
            ),
            Self::Sessions => f.write_str(
                "a session ends after the restore if its node is missing, or one of its health \
                 checks is critical",
            ),
            Self::UnsavedTokens => f.write_str(
                "Consul does not persist tokens from 'consul acl set-agent-token', so quorate \
                 lacks them; if you set the default or DNS token that way, repeat it at quorate",
            ),
            Self::UntriedVersion => write!(
                f,
                "a move was tried only from Consul {}; rehearse in a test cluster",
                TRIED.join(" and ")
            ),
        }
    }
}
