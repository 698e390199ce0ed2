//! Makes CAs, and certificates that they have signed.

use std::{
    ops::Range,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use quorate_host::clock;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, Error, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData,
};
use sha2::{Digest, Sha256};

use super::{CaSigner, TlsError, check_signed, files::validity, now, pem, signer::parse};

/// How far certificates are backdated, because the clocks of other hosts may be behind.
pub const EARLY: Duration = Duration::from_secs(60 * 60);

/// Generates a P-256 key, the type that Consul uses.
///
/// # Errors
/// Fails if the operating system provides no random numbers.
pub fn new_key() -> Result<KeyPair, Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

fn params(names: Vec<String>, name: &str, life: Duration) -> Result<CertificateParams, Error> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name.push(DnType::CommonName, name);
    let now = clock::now();
    params.not_before = (now - EARLY).into();
    params.not_after = (now + life).into();
    Ok(params)
}

/// The parameters of a CA certificate with the common name `name`.
///
/// # Errors
/// Does not fail in practice, because there are no alternative names to validate.
pub fn for_authority(name: &str, life: Duration) -> Result<CertificateParams, Error> {
    let mut params = params(Vec::new(), name, life)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![
        KeyUsagePurpose::DigitalSignature,
        KeyUsagePurpose::KeyCertSign,
        KeyUsagePurpose::CrlSign,
    ];
    Ok(params)
}

/// The parameters of an agent's certificate. `names` are its host names and IP addresses, and
/// `name` is its common name.
///
/// # Errors
/// Fails if one of `names` has characters that a certificate cannot hold.
pub fn for_agent(
    names: Vec<String>,
    name: &str,
    life: Duration,
) -> Result<CertificateParams, Error> {
    let mut params = params(names, name, life)?;
    params.use_authority_key_identifier_extension = true;
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    Ok(params)
}

/// A CA with its key. Both are in PEM.
#[derive(Clone, PartialEq, Eq)]
pub struct Authority {
    certificate: String,
    key: String,
    begin: u64,
    end: u64,
}

impl std::fmt::Debug for Authority {
    /// Omits the private key, so that it cannot reach a log.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Authority").field(&self.certificate).finish()
    }
}

impl Authority {
    /// Generates an agent CA for `domain` that expires after `life`.
    pub fn create(domain: &str, life: Duration) -> Result<Self, Error> {
        Self::create_for(domain, clock::now() - EARLY..clock::now() + life)
    }

    /// Like [`Self::create`], with an explicit validity period.
    #[doc(hidden)]
    pub fn create_for(domain: &str, validity: Range<SystemTime>) -> Result<Self, Error> {
        let key = new_key()?;
        let id = clock::since_epoch().as_secs();
        // The timestamp sets the subject apart from earlier CAs: verifiers look up issuers by name.
        let name = format!("{GENERATED_NAME}{id} {domain}");
        let mut params = for_authority(&name, Duration::ZERO)?;
        params.not_before = validity.start.into();
        params.not_after = validity.end.into();
        let made = params.self_signed(&key)?;
        let pem = format!("{}{}", key.serialize_pem(), made.pem());
        Self::from_pem(&pem).ok_or(Error::CouldNotParseCertificate)
    }

    /// Loads the operator's own CA from its certificate in PEM and its key.
    ///
    /// # Errors
    /// Fails if the CA cannot sign certificates that agents would accept.
    pub fn new(certificate: &str, key: &KeyPair) -> Result<Self, TlsError> {
        Self::read(certificate, &key.serialize_pem())
    }

    /// Like [`Self::new`], with the private key in PEM.
    ///
    /// # Errors
    /// Fails if the CA cannot sign certificates that agents would accept.
    pub fn read(certificate: &str, key: &str) -> Result<Self, TlsError> {
        let wrong = |e: &dyn std::fmt::Display| TlsError::Authority(e.to_string());
        let (certificate, key) =
            CaSigner::from_pem(certificate, key).map_err(|e| wrong(&e))?.to_pem();
        let made = Self::from_pem(&(key + &certificate));
        let made = made.ok_or_else(|| wrong(&"root_cert has no certificate"))?;
        // Sign and verify a test certificate, to find out now whether agents will accept this CA.
        let key = new_key().map_err(|e| wrong(&e))?;
        let signed = made.sign(&key, Vec::new(), "test", Duration::from_secs(60));
        check_signed(&made.certificate, &signed.map_err(|e| wrong(&e))?).map_err(|e| wrong(&e))?;
        Ok(made)
    }

    /// The certificate, in PEM.
    pub fn certificate(&self) -> &str {
        &self.certificate
    }

    /// Reads what [`Authority::to_pem`] has written.
    pub fn from_pem(pem: &str) -> Option<Self> {
        let (key, certificate) = pem.split_at(pem.find("-----BEGIN CERTIFICATE")?);
        let all = pem::certificates(certificate).ok()?;
        let (begin, end) = validity(&all[0])?;
        Some(Self { certificate: pem::bundle(&all), key: key.into(), begin, end })
    }

    /// The private key followed by the certificate, in PEM.
    pub fn to_pem(&self) -> String {
        format!("{}{}", self.key, self.certificate)
    }

    /// Whether the CA is valid at `now`, in seconds since 1970.
    pub fn is_valid(&self, now: u64) -> bool {
        (self.begin..self.end).contains(&now)
    }

    /// Whether half of the CA's lifetime is over.
    pub(crate) const fn is_old(&self, now: u64) -> bool {
        let begin = self.begin + EARLY.as_secs();
        now > begin + self.end.saturating_sub(begin) / 2
    }

    /// Signs a certificate for an agent. It does not live longer than the CA.
    pub fn sign(
        &self,
        key: &impl PublicKeyData,
        names: Vec<String>,
        name: &str,
        life: Duration,
    ) -> Result<String, Error> {
        let mut params = for_agent(names, name, life)?;
        let end = (UNIX_EPOCH + Duration::from_secs(self.end)).into();
        params.not_after = params.not_after.min(end);
        CaSigner::from_pem(&self.certificate, &self.key)
            .and_then(|signer| signer.sign(&params, &key.subject_public_key_info()))
            .map_err(|e| Error::X509(e.to_string()))
    }
}

/// How the name of an agent CA from [`Authority::create`] begins. An ID and a domain follow.
const GENERATED_NAME: &str = "Quorate Agent CA ";

/// Whether a cluster has generated this CA, in DER, for its own agents.
pub(super) fn is_generated(ca: &[u8]) -> bool {
    let Ok(ca) = super::signer::parse(ca) else { return false };
    let name = ca.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
    name.and_then(|name| name.strip_prefix(GENERATED_NAME)).is_some_and(|rest| rest.contains(' '))
}

/// The details of a certificate that the API shows to clients.
#[derive(Clone)]
pub struct IssuedAuthority {
    /// SHA-256 of the certificate.
    pub id: String,
    /// The common name.
    pub name: String,
    /// The start of the validity period, in seconds since 1970.
    pub begin: u64,
    /// The end of the validity period, in seconds since 1970.
    pub end: u64,
    /// The serial number.
    pub serial: Vec<u8>,
    /// SHA-256 of the public key.
    pub key_id: String,
    /// The certificate in PEM.
    pub pem: String,
}

/// The currently valid CA certificates in `issued`, the PEM text that an agent has from
/// `auto_encrypt`.
pub fn issued_authorities(issued: &str) -> Vec<IssuedAuthority> {
    // If the file has a private key, its first certificate is the agent's own and not a CA.
    let has_own = issued.contains("PRIVATE KEY-----");
    let parts = issued.split_inclusive("-----END CERTIFICATE-----\n").skip(usize::from(has_own));
    let now = now();
    parts.filter_map(read_authority).filter(|a| (a.begin..a.end).contains(&now)).collect()
}

/// The public key of the first certificate in a text, in DER.
pub(crate) fn public_key(text: &str) -> Option<Vec<u8>> {
    let all = pem::certificates(text).ok()?;
    Some(parse(&all[0]).ok()?.public_key().raw.to_vec())
}

/// Describes the first certificate in a PEM text. The field `pem` keeps all certificates of the
/// text, and drops everything else, such as keys.
pub fn read_authority(text: &str) -> Option<IssuedAuthority> {
    let all = pem::certificates(text).ok()?;
    let der = &all[0];
    let parsed = parse(&all[0]).ok()?;
    let common = parsed.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
    let name = common.map_or_else(|| parsed.subject().to_string(), str::to_owned);
    let hex = |bytes: &[u8]| bytes.iter().map(|b| format!("{b:02x}")).collect::<Vec<_>>().join(":");
    let (begin, end) = validity(der)?;
    Some(IssuedAuthority {
        id: hex(&Sha256::digest(der)),
        name,
        begin,
        end,
        serial: parsed.raw_serial().to_vec(),
        key_id: hex(&Sha256::digest(parsed.public_key().raw)),
        pem: pem::bundle(&all),
    })
}
