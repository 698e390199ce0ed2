//! Fuzzing of PEM, keys, and the certificates that rustls rejects but quorate accepts as Consul
//! does.

use std::{
    sync::{Arc, LazyLock},
    time::Duration,
};

use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P384_SHA384, PublicKeyData as _,
};
use tokio_rustls::rustls::{
    CertificateError, Error, RootCertStore,
    client::{WebPkiServerVerifier, danger::ServerCertVerifier as _},
    pki_types::{CertificateDer, ServerName, UnixTime},
};
use x509_parser::{certificate::X509Certificate, prelude::FromDer, x509::X509Version};

use super::{
    CaSigner,
    direct::{Direct, Side},
    is_signed_by, key_type, names_in, new_key, pem, provider,
    signer::parse,
    verifier::{Names, ServerVerifier},
};
use crate::fuzzing::{Parser, fixed_key, mentions, outline, signed_der};

/// The fuzzed parsers of certificates and keys.
pub const X509: [Parser; 5] = [
    Parser { check: text, seeds: || vec![OWN.concat().into(), OLD.concat().into()] },
    Parser { check: leaf, seeds: || leaves().iter().map(|der| body(der)).collect() },
    Parser { check: ca, seeds: || vec![body(&CA)] },
    Parser { check: ca_with_key, seeds: cas_with_keys },
    Parser { check: public_key, seeds: || keys().map(|key| key.subject_public_key_info()).into() },
];

const SERVER_NAME: &str = "server.dc1.consul";
const NOW: u64 = 1_800_000_000;
const OWN: [&str; 2] = [include_str!("examples/own.pem"), include_str!("examples/own-key.pem")];
const OLD: [&str; 2] = [include_str!("examples/old.pem"), include_str!("examples/half-key.pem")];

static KEY: LazyLock<KeyPair> = LazyLock::new(|| fixed_key(1));
static CA: LazyLock<CertificateDer<'static>> = LazyLock::new(|| self_signed(&KEY));
/// An ordinary server certificate, with its host name only in `subjectAltName`.
static LEAF: LazyLock<CertificateDer<'static>> = LazyLock::new(|| leaves().swap_remove(0));

fn ca_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

fn self_signed(key: &KeyPair) -> CertificateDer<'static> {
    ca_params().self_signed(key).expect("a certificate").into()
}

fn keys() -> [KeyPair; 3] {
    let p384 = KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384);
    [fixed_key(1), new_key().expect("a key"), p384.expect("a key")]
}

/// Server certificates from which the fuzzer starts. rustls accepts the first. The others pass only
/// quorate's more lenient checks, see [`Direct`].
fn leaves() -> Vec<CertificateDer<'static>> {
    let mut usual = CertificateParams::new([SERVER_NAME.into(), "10.0.0.1".into()]).expect("names");
    usual.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    usual.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    let mut as_ca = usual.clone();
    as_ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    as_ca.custom_extensions = vec![CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0])];
    let mut common_name = CertificateParams::default();
    common_name.distinguished_name.push(DnType::CommonName, "*.dc1.consul");
    let issuer = Issuer::new(ca_params(), &*KEY);
    let sign = |params: CertificateParams| params.signed_by(&fixed_key(2), &issuer);
    [usual, as_ca, common_name].map(|params| sign(params).expect("a certificate").into()).into()
}

/// The signed part of a certificate (`TBSCertificate`), in the form that the fuzzer mutates.
fn body(certificate: &[u8]) -> Vec<u8> {
    outline(parse(certificate).expect("a certificate").tbs_certificate.as_ref())
}

fn cas_with_keys() -> Vec<Vec<u8>> {
    let made = keys().map(|key| [&self_signed(&key)[..], key.serialized_der()].concat());
    let examples = [OWN, OLD].map(|[certificate, key]| {
        let all = pem::certificates(certificate).expect("PEM");
        [&all[0][..], pem::private_key(key).expect("PEM").secret_der()].concat()
    });
    made.into_iter().chain(examples).collect()
}

fn now() -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(NOW))
}

fn trusting(ca: CertificateDer<'static>) -> Direct {
    Direct { cas: vec![ca], algorithms: provider().signature_verification_algorithms }
}

fn is_current(certificate: &X509Certificate<'_>) -> bool {
    let validity = certificate.validity();
    (validity.not_before.timestamp()..=validity.not_after.timestamp()).contains(&NOW.cast_signed())
}

/// Fuzzes a PEM file. Any certificates and key found must survive encoding and parsing again.
fn text(data: &[u8]) -> bool {
    let text = String::from_utf8_lossy(data);
    let certificates = pem::certificates(&text);
    let key = pem::private_key(&text);
    if let Ok(all) = &certificates {
        assert_eq!(pem::certificates(&pem::bundle(all)), certificates);
    }
    if let Ok(der) = &key {
        assert_eq!(pem::private_key(&pem::encode("PRIVATE KEY", der.secret_der())), key);
    }
    certificates.is_ok() && key.is_ok()
}

/// Fuzzes a server certificate, which is signed with the CA's key before it is verified.
fn leaf(data: &[u8]) -> bool {
    static VERIFIER: LazyLock<ServerVerifier> = LazyLock::new(|| {
        let mut roots = RootCertStore::empty();
        roots.add(CA.clone()).expect("a CA");
        let library = WebPkiServerVerifier::builder_with_provider(roots.into(), provider().into());
        let library: Arc<_> = library.build().expect("a verifier");
        ServerVerifier { library, direct: trusting(CA.clone()), names: Names::Dialed }
    });
    static NAMESAKE: LazyLock<Direct> = LazyLock::new(|| trusting(self_signed(&fixed_key(3))));
    let der = CertificateDer::from(signed_der(data, &KEY));
    names_in(&pem::encode("CERTIFICATE", &der));
    let host = ServerName::try_from(SERVER_NAME).expect("a name");
    if VERIFIER.verify_server_cert(&der, &[], &host, &[], now()).is_err() {
        return false;
    }
    assert!(mentions(&der, ".dc1.consul"), "accepted for another host");
    assert!(!NAMESAKE.accepts(&der, Side::Server, now()), "accepted with another CA's key");
    if let Err(refusal) = VERIFIER.library.verify_server_cert(&der, &[], &host, &[], now()) {
        use CertificateError::{ExpiredContext, NotValidYetContext};
        let is_outdated = matches!(
            refusal,
            Error::InvalidCertificate(ExpiredContext { .. } | NotValidYetContext { .. })
        );
        assert!(!is_outdated, "the fallback accepts what is not valid now: {refusal}");
        let own = parse(&der).expect("a certificate");
        assert!(is_current(&own));
        assert_eq!(own.issuer().as_raw(), parse(&CA).expect("a CA").subject().as_raw());
        let usage = own.extended_key_usage().ok().flatten().map(|usage| usage.value);
        assert!(usage.is_none_or(|usage| usage.any || usage.server_auth), "not for servers");
    }
    true
}

/// Fuzzes a CA certificate in `ca_file`. Only a valid CA with the right key may verify a leaf.
fn ca(data: &[u8]) -> bool {
    let der = signed_der(data, &KEY);
    if !trusting(der.clone().into()).accepts(&LEAF, Side::Server, now()) {
        return false;
    }
    let ca = parse(&der).expect("a certificate");
    let may_sign = is_current(&ca) && (ca.is_ca() || ca.version() == X509Version::V1);
    assert!(may_sign && ca.public_key().raw == KEY.subject_public_key_info() || der == **LEAF);
    true
}

/// Fuzzes a CA certificate followed by its private key, in DER. If they are accepted, they must
/// survive being stored and read again, and the key's signatures must be valid under the
/// certificate.
fn ca_with_key(data: &[u8]) -> bool {
    let Ok((key, ca)) = X509Certificate::from_der(data) else { return false };
    let certificate = pem::encode("CERTIFICATE", &data[..data.len() - key.len()]);
    let Ok(given) = CaSigner::from_pem(&certificate, &pem::encode("PRIVATE KEY", key)) else {
        return false;
    };
    let (certificate, key) = given.to_pem();
    let stored = CaSigner::from_pem(&certificate, &key).expect("a stored CA");
    let public = KEY.subject_public_key_info();
    let Ok(issued) = stored.sign(&CertificateParams::default(), &public) else { return false };
    let issued = pem::certificates(&issued).expect("PEM");
    let issued = parse(&issued[0]).expect("a certificate");
    let message = issued.tbs_certificate.as_ref();
    let signature = &issued.signature_value.data;
    assert!(is_signed_by(ca.public_key(), message, signature));
    assert_eq!(issued.issuer().as_raw(), ca.subject().as_raw());
    true
}

/// Fuzzes the public key in a signing request. The issued certificate must hold exactly that key.
fn public_key(data: &[u8]) -> bool {
    static SIGNER: LazyLock<CaSigner> = LazyLock::new(|| {
        CaSigner::from_pem(&pem::encode("CERTIFICATE", &CA), &KEY.serialize_pem()).expect("a CA")
    });
    let issued = SIGNER.sign(&CertificateParams::default(), data);
    assert_eq!(issued.is_ok(), key_type(data).is_some());
    let Ok(issued) = issued else { return false };
    let issued = pem::certificates(&issued).expect("PEM");
    assert_eq!(parse(&issued[0]).expect("a certificate").public_key().raw, data);
    true
}
