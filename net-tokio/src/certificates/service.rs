//! Certificates for services, and the authority that signs them.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{
    CertificateParams, DistinguishedName, DnType, DnValue, Error, ExtendedKeyUsagePurpose, Issuer,
    KeyIdMethod, KeyPair, SanType, SerialNumber, SubjectPublicKeyInfo,
};
use store::authority::{Leaf, Made, Order, Root, acme_life};
use tokio_rustls::rustls::pki_types::{CertificateDer, pem::PemObject};
use x509_parser::{
    certificate::X509Certificate, der_parser::asn1_rs::Tag, extensions::ParsedExtension,
    prelude::FromDer,
};

use crate::certificates::tls::{Authority, EARLY, for_agent, for_authority, new_key};

const fn life(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// The name of a service in its certificate, as in Consul.
pub(crate) fn uri(trust_domain: &str, datacenter: &str, service: &str) -> String {
    format!("spiffe://{trust_domain}/ns/default/dc/{datacenter}/svc/{service}")
}

/// Does what the leader of the store wants. `domain`: that of DNS names.
///
/// # Errors
/// The operator's certificate and key cannot sign, or the public key is none.
pub(crate) fn make(order: Order, domain: &str) -> Result<Made, String> {
    let root = if order.replaces { Some(new_root(&order)?) } else { None };
    let signer = root.as_ref().or(order.current.as_ref()).ok_or("there is no authority")?;
    let certificate = match &order.leaf {
        Some(leaf) => sign(signer, leaf, &order, domain).map_err(|e| e.to_string())?,
        None => String::new(),
    };
    Ok(Made { root, certificate, order })
}

fn new_root(order: &Order) -> Result<Root, String> {
    let given = &order.given;
    let trust_domain = match &order.current {
        Some(current) => current.domain.clone(),
        None => format!("{}.consul", order.id),
    };
    let (certificate, key) = match given.0.as_str() {
        "" => {
            create(&order.id, &trust_domain, life(order.lifetimes.0)).map_err(|e| e.to_string())?
        }
        certificate => {
            let pair = KeyPair::from_pem(&given.1).map_err(|e| format!("PrivateKey: {e}"))?;
            Authority::new(certificate, &pair).map_err(|e| e.to_string())?;
            given.clone()
        }
    };
    // Without it, those who only know the old one accept the new one a moment later.
    let cross = order.current.as_ref().and_then(|old| cross(old, &certificate, &key).ok());
    let cross = cross.unwrap_or_default();
    Ok(Root {
        id: order.id.clone(),
        domain: trust_domain,
        certificate,
        key,
        cross,
        ..Root::default()
    })
}

/// A certificate and its key.
fn create(id: &str, trust_domain: &str, life: Duration) -> Result<(String, String), Error> {
    let key = new_key()?;
    // No two authorities may have the same name.
    let mut params = for_authority(&format!("Quorate Service CA {id}"), life)?;
    params.subject_alt_names.push(SanType::URI(format!("spiffe://{trust_domain}").try_into()?));
    Ok((params.self_signed(&key)?.pem(), key.serialize_pem()))
}

fn issuer(root: &Root) -> Result<Issuer<'static, KeyPair>, Error> {
    Issuer::from_ca_cert_pem(&root.certificate, KeyPair::from_pem(&root.key)?)
}

/// A certificate for the key of a new authority that the old one signs.
fn cross(old: &Root, certificate: &str, key: &str) -> Result<String, Error> {
    let unreadable = |_| Error::CouldNotParseCertificate;
    let der = CertificateDer::from_pem_slice(certificate.as_bytes()).map_err(unreadable)?;
    let (_, parsed) =
        X509Certificate::from_der(&der).map_err(|_| Error::CouldNotParseCertificate)?;
    let mut params = for_authority("", Duration::ZERO)?;
    params.distinguished_name = subject(&parsed)?;
    let end = parsed.validity().not_after.timestamp().min(end_of(&old.certificate)?);
    let end = Duration::from_secs(end.try_into().unwrap_or(0));
    params.not_after = (UNIX_EPOCH + end).into();
    params.use_authority_key_identifier_extension = true;
    // Certificates name the key of their authority, and openssl names keys in another way.
    let name = parsed.iter_extensions().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(name) => Some(name.0.to_vec()),
        _ => None,
    });
    if let Some(name) = name {
        params.key_identifier_method = KeyIdMethod::PreSpecified(name);
    }
    Ok(params.signed_by(&KeyPair::from_pem(key)?, &issuer(old)?)?.pem())
}

/// When a certificate ends, in seconds since 1970.
fn end_of(certificate: &str) -> Result<i64, Error> {
    let der = CertificateDer::from_pem_slice(certificate.as_bytes());
    let der = der.map_err(|_| Error::CouldNotParseCertificate)?;
    let (_, parsed) =
        X509Certificate::from_der(&der).map_err(|_| Error::CouldNotParseCertificate)?;
    Ok(parsed.validity().not_after.timestamp())
}

/// The name of an authority with exactly the same bytes.
fn subject(certificate: &X509Certificate<'_>) -> Result<DistinguishedName, Error> {
    let mut name = DistinguishedName::new();
    for part in certificate.subject().iter_attributes() {
        let oid = part.attr_type().iter().ok_or(Error::CouldNotParseCertificate)?;
        let text = part.as_str().map_err(|_| Error::CouldNotParseCertificate)?;
        let value = match part.attr_value().header.tag() {
            Tag::Utf8String => DnValue::Utf8String(text.to_owned()),
            Tag::PrintableString => DnValue::PrintableString(text.try_into()?),
            _ => return Err(Error::CouldNotParseCertificate),
        };
        name.push(DnType::from_oid(&oid.collect::<Vec<_>>()), value);
    }
    Ok(name)
}

/// The certificate of a service. That of the authority follows, if others may not know it yet.
fn sign(root: &Root, leaf: &Leaf, order: &Order, domain: &str) -> Result<String, Error> {
    let Leaf { service, key, names } = leaf;
    if !names.is_empty() {
        return sign_names(root, leaf, order);
    }
    let is_host = |name: &str| {
        let is_good = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
        (1..64).contains(&name.len()) && name.chars().all(is_good)
    };
    let datacenter = &order.datacenter;
    let names = match is_host(service) {
        true => vec![
            format!("{service}.service.{domain}"),
            format!("{service}.service.{datacenter}.{domain}"),
            format!("{service}.virtual.{domain}"),
            format!("{service}.connect.{domain}"),
        ],
        // Without a DNS name, OpenSSL takes the common name for one, such as `db.service.consul`.
        false if store::names::canonical(service).contains(&format!(".{domain}")) => {
            vec![format!("service.{domain}")]
        }
        false => Vec::new(),
    };
    let common: String = service.chars().take(64).collect();
    let life = life(order.lifetimes.1);
    let mut params: CertificateParams = for_agent(names, &common, life)?;
    let uri = uri(&root.domain, datacenter, service);
    params.subject_alt_names.insert(0, SanType::URI(uri.try_into()?));
    finish(root, params, key, life)
}

fn finish(
    root: &Root,
    mut params: CertificateParams,
    key: &[u8],
    life: Duration,
) -> Result<String, Error> {
    let now = SystemTime::now();
    // Clients would renew a certificate at once if most of its time were over.
    params.not_before = (now - EARLY.min(life / 4)).into();
    let end = Duration::from_secs(end_of(&root.certificate)?.try_into().unwrap_or(0));
    params.not_after = ((now + life).min(UNIX_EPOCH + end)).into();
    let key = SubjectPublicKeyInfo::from_der(key)?;
    Ok(params.signed_by(&key, &issuer(root)?)?.pem() + &root.cross)
}

/// The first byte of the serial number of certificates that tell their life in it.
const TELLING: u8 = 0x51;

/// The certificate of an ACME client.
fn sign_names(root: &Root, leaf: &Leaf, order: &Order) -> Result<String, Error> {
    let life = life(acme_life(order.lifetimes.1));
    let common: String = leaf.service.chars().take(64).collect();
    let mut params = for_agent(leaf.names.clone(), &common, life)?;
    // With more, it would open ports whose clients need a certificate.
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let begin = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let random = order.id.as_bytes().iter().copied().filter(u8::is_ascii_hexdigit).take(7);
    let mut serial = vec![TELLING];
    serial.extend(begin.to_be_bytes().into_iter().skip(3));
    serial.extend(u32::try_from(life.as_secs()).unwrap_or(u32::MAX).to_be_bytes());
    serial.extend(random);
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    // certbot needs that of the authority, too.
    Ok(finish(root, params, &leaf.key, life)? + &root.certificate)
}

/// When a certificate with this serial number began, and how long it lives, in seconds.
pub(crate) fn begin_and_life(serial: &[u8]) -> Option<(u64, u64)> {
    let (&TELLING, rest) = serial.split_first()? else { return None };
    let number = |bytes: &[u8]| bytes.iter().fold(0, |n, byte| n << 8 | u64::from(*byte));
    Some((number(rest.get(..5)?), number(rest.get(5..9)?)))
}

#[cfg(test)]
mod tests {
    use rcgen::PublicKeyData as _;

    use super::*;

    /// How long a new certificate over ACME is valid before now and after it, in seconds.
    fn validity(leaf_life: u64) -> (i64, i64) {
        let leaf = Leaf {
            service: "web".into(),
            key: new_key().unwrap().subject_public_key_info(),
            names: vec!["web.service.consul".into()],
        };
        let order = Order {
            datacenter: "dc1".into(),
            current: None,
            replaces: true,
            given: Default::default(),
            id: "11111111-2222-3333-4444-555555555555".into(),
            lifetimes: (1_000_000_000_000, leaf_life),
            leaf: Some(leaf),
        };
        let made = make(order, "consul").unwrap();
        let der = CertificateDer::from_pem_slice(made.certificate.as_bytes()).unwrap();
        let (_, parsed) = X509Certificate::from_der(&der).unwrap();
        let (begin, _) = begin_and_life(parsed.raw_serial()).unwrap();
        let now = i64::try_from(begin).unwrap();
        let validity = parsed.validity();
        (now - validity.not_before.timestamp(), validity.not_after.timestamp() - now)
    }

    /// Clients such as Caddy ask for the next certificate when two thirds of this time are over.
    #[test]
    fn a_certificate_is_not_old_when_it_is_new() {
        for (leaf_life, early, life) in [(60_000, 35, 140), (259_200_000, 3600, 604_800)] {
            let (before, after) = validity(leaf_life);
            assert!((before - early).abs() < 3, "{leaf_life}: {before}");
            assert!((after - life).abs() < 3, "{leaf_life}: {after}");
        }
    }
}
