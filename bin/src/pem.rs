//! Writes keys in SEC1, the format of Consul's commands.

use net_tokio::certificates::tls::pem::encode;
use rcgen::{KeyPair, PublicKeyData};

/// The OID of the curve `prime256v1`, in DER.
const CURVE: [u8; 10] = [6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7];

/// Encodes a DER value: tag, length and content (X.690).
fn wrap(kind: u8, content: &[u8]) -> Vec<u8> {
    let size = u8::try_from(content.len()).unwrap_or(u8::MAX);
    let length = if size < 128 { vec![size] } else { vec![0x81, size] };
    [&[kind], &length[..], content].concat()
}

/// The key as SEC1 in PEM, which Consul's commands need instead of PKCS#8.
pub(crate) fn key_pem(key: &KeyPair) -> String {
    const BEFORE: [u8; 5] = [2, 1, 1, 4, 32];
    let newer = key.serialize_der();
    let at = newer.windows(BEFORE.len()).position(|part| part == BEFORE);
    let Some(secret) = at.and_then(|at| newer.get(at..at + BEFORE.len() + 32)) else {
        return key.serialize_pem();
    };
    let public = wrap(3, &[&[0], key.der_bytes()].concat());
    let parts = [secret, &wrap(0xa0, &CURVE), &wrap(0xa1, &public)].concat();
    encode("EC PRIVATE KEY", &wrap(0x30, &parts))
}
