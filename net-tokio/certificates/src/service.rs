//! Certificates for services, and the CA that signs them.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_host::clock;
use rcgen::{
    CertificateParams, CustomExtension, Error, ExtendedKeyUsagePurpose, PublicKeyData as _,
    SanType, SerialNumber,
};
use store::authority::{Leaf, Made, Order, Root, acme_life};
use tokio_rustls::rustls::pki_types::CertificateDer;
use x509_parser::{certificate::X509Certificate, oid_registry::OID_X509_EXT_NAME_CONSTRAINTS};

use crate::tls::{
    CaError, CaSigner, EARLY, check_signed, for_agent, for_authority, is_same_ca, is_valid_now,
    may_sign, new_key, pem,
    signer::{is_self_issued, key_id, parse},
};

/// The SPIFFE URI that identifies a service in its certificate, as in Consul.
pub fn uri(trust_domain: &str, datacenter: &str, service: &str) -> String {
    format!("spiffe://{trust_domain}/ns/default/dc/{datacenter}/svc/{service}")
}

/// Creates the CA or leaf certificate that the Raft leader has ordered, or both. `domain` is the
/// cluster's DNS domain.
///
/// # Errors
/// Fails if the CA is missing or cannot sign, or if the leaf's public key is invalid.
pub fn make(order: Order, domain: &str) -> Result<Made, CaError> {
    make_for_host(order, domain, None)
}

/// Like [`make`], but puts `host`, the number that identifies the requesting host, into the leaf's
/// serial number. Proxies can then refuse the certificate if that host is revoked.
#[doc(hidden)]
pub fn make_for_host(order: Order, domain: &str, host: Option<u64>) -> Result<Made, CaError> {
    let root = if order.replaces { Some(new_root(&order, domain)?) } else { None };
    let signer = root.as_ref().or(order.current.as_ref()).ok_or(CaError::Missing)?;
    let certificate = match &order.leaf {
        Some(leaf) => sign(signer, leaf, &order, domain, host)?,
        None => String::new(),
    };
    Ok(Made { root, certificate, order })
}

fn new_root(order: &Order, domain: &str) -> Result<Root, CaError> {
    let given = &order.given;
    let trust_domain = match &order.current {
        Some(current) => current.domain.clone(),
        None => format!("{}.consul", order.id),
    };
    let (certificate, key) = match given.0.as_str() {
        "" => create(&order.id, &trust_domain, Duration::from_millis(order.lifetimes.0))?,
        _ => given.clone(),
    };
    let signer = CaSigner::from_pem(&certificate, &key)?;
    check(&signer, domain)?;
    // A failure to cross-sign is not fatal. Peers that trust only the old CA then reject new
    // certificates until they learn of the new CA, a moment later.
    let cross = order.current.as_ref().and_then(|old| cross(old, &signer).ok());
    let cross = cross.unwrap_or_default();
    let (certificate, key) = signer.to_pem();
    Ok(Root {
        id: order.id.clone(),
        domain: trust_domain,
        certificate,
        key,
        cross,
        ..Root::default()
    })
}

/// Generates a self-signed service CA. Returns its certificate and its private key, in PEM.
fn create(id: &str, trust_domain: &str, life: Duration) -> Result<(String, String), Error> {
    let key = new_key()?;
    // The ID makes the subject unique, because verifiers look up issuers by name.
    let mut params = for_authority(&format!("Quorate Service CA {id}"), life)?;
    params.subject_alt_names.push(SanType::URI(format!("spiffe://{trust_domain}").try_into()?));
    Ok((params.self_signed(&key)?.pem(), key.serialize_pem()))
}

/// Fails if clients would reject the certificates that this CA signs for the DNS domain `domain`.
fn check(signer: &CaSigner, domain: &str) -> Result<(), CaError> {
    for der in signer.chain() {
        let ca = parse(der)?;
        let name = ca.subject();
        let valid = ca.validity();
        if !may_sign(&ca) {
            return Err(CaError::NotCa(name.to_string()));
        }
        if !is_valid_now(valid) {
            return Err(CaError::NotValidNow(name.to_string(), valid.not_before, valid.not_after));
        }
    }
    let name = format!("web.service.{domain}");
    let params = for_agent(vec![name.clone()], &name, EARLY)?;
    let key = new_key()?.subject_public_key_info();
    check_signed(&pem::bundle(&signer.chain()[..1]), &signer.sign(&params, &key)?)
        .map_err(|e| CaError::NameConstraints(name, Box::new(e)))
}

/// The cross-certificate: the old CA signs the top of the new CA's chain. So there is one chain
/// without branches for all clients, whichever of the CAs they trust. Returns an empty string if
/// the two chains already share a CA.
fn cross(old: &Root, new: &CaSigner) -> Result<String, CaError> {
    let old = CaSigner::from_pem(&old.certificate, &old.key)?;
    let is_shared = |der: &CertificateDer<'_>| old.chain().iter().any(|o| is_same_ca(o, der));
    if new.chain().iter().any(is_shared) {
        return Ok(String::new());
    }
    let Some(top) = new.chain().last() else {
        return Ok(String::new());
    };
    let top = parse(top)?;
    let mut params = for_authority("", Duration::ZERO)?;
    params.not_after = expiry(&top).min(end_of(&old)?).into();
    params.use_authority_key_identifier_extension = true;
    params.key_identifier_method = key_id(&top);
    if let Ok(Some(limits)) = top.get_extension_unique(&OID_X509_EXT_NAME_CONSTRAINTS) {
        let mut copy = CustomExtension::from_oid_content(&[2, 5, 29, 30], limits.value.to_vec());
        copy.set_criticality(limits.critical);
        params.custom_extensions.push(copy);
    }
    old.sign_as(&params, top.public_key().raw, Some(top.subject().as_raw()))
}

fn expiry(certificate: &X509Certificate<'_>) -> SystemTime {
    let seconds = certificate.validity().not_after.timestamp();
    UNIX_EPOCH + Duration::from_secs(seconds.try_into().unwrap_or(0))
}

/// The earliest expiry of any certificate in a CA's chain. Fails if that time has passed.
fn end_of(signer: &CaSigner) -> Result<SystemTime, CaError> {
    let ends = signer.chain().iter().filter_map(|der| parse(der).ok()).map(|ca| expiry(&ca));
    ends.min().filter(|end| *end > clock::now()).ok_or(CaError::Expired)
}

/// The chain that follows a service's certificate: intermediate CAs and the cross-certificate.
fn intermediates(root: &Root, signer: &CaSigner) -> Vec<CertificateDer<'static>> {
    let is_intermediate = |der: &&CertificateDer<'_>| parse(der).is_ok_and(|c| !is_self_issued(&c));
    let mut chain: Vec<_> = signer.chain().iter().filter(is_intermediate).cloned().collect();
    for cross in pem::certificates(&root.cross).unwrap_or_default() {
        if parse(&cross).is_ok_and(|cross| is_valid_now(cross.validity())) {
            // Put the cross-certificate before any other for the same CA, because OpenSSL tries
            // only the first.
            let at = chain.iter().position(|der| is_same_ca(der, &cross));
            chain.insert(at.unwrap_or(chain.len()), cross);
        }
    }
    chain
}

/// The certificate of a service, followed by its chain.
fn sign(
    root: &Root,
    leaf: &Leaf,
    order: &Order,
    domain: &str,
    host: Option<u64>,
) -> Result<String, CaError> {
    let signer = CaSigner::from_pem(&root.certificate, &root.key)?;
    let now = clock::now();
    let mut chain = intermediates(root, &signer);
    let is_acme = !leaf.names.is_empty();
    let wanted_ms = if is_acme { acme_life(order.lifetimes.1) } else { order.lifetimes.1 };
    let left = end_of(&signer)?.duration_since(now).unwrap_or_default();
    let life = Duration::from_millis(wanted_ms).min(left);
    let mut params = match is_acme {
        true => for_acme(leaf, order, life)?,
        false => for_service(root, &leaf.service, order, domain)?,
    };
    if let Some(host) = host {
        // Each certificate has a new key, so the key's last bytes make the serial number unique.
        let random = &leaf.key[leaf.key.len().saturating_sub(HOST_SERIAL_RANDOM_BYTES)..];
        let serial = [&[HOST_SERIAL_TAG][..], &host.to_be_bytes(), random].concat();
        params.serial_number = Some(SerialNumber::from_slice(&serial));
    }
    // Backdate by at most a quarter of the lifetime. Otherwise a short-lived certificate would look
    // nearly expired, and clients would renew it at once.
    params.not_before = (now - EARLY.min(life / 4)).into();
    params.not_after = (now + life).into();
    if is_acme && chain.is_empty() {
        // certbot refuses a certificate without a chain.
        chain = signer.chain().to_vec();
    }
    Ok(signer.sign(&params, &leaf.key)? + &pem::bundle(&chain))
}

fn for_service(
    root: &Root,
    service: &str,
    order: &Order,
    domain: &str,
) -> Result<CertificateParams, Error> {
    let is_dns_label = |name: &str| {
        let is_good = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
        (1..64).contains(&name.len()) && name.chars().all(is_good)
    };
    let datacenter = &order.datacenter;
    let names = match is_dns_label(service) {
        true => vec![
            format!("{service}.service.{domain}"),
            format!("{service}.service.{datacenter}.{domain}"),
            format!("{service}.virtual.{domain}"),
            format!("{service}.connect.{domain}"),
        ],
        // Add a harmless DNS name. Without any, OpenSSL falls back to the common name, and a
        // service named `db.service.consul` could impersonate the service `db`.
        false if store::names::canonical(service).contains(&format!(".{domain}")) => {
            vec![format!("service.{domain}")]
        }
        false => Vec::new(),
    };
    let common: String = service.chars().take(64).collect();
    let mut params = for_agent(names, &common, Duration::ZERO)?;
    let uri = uri(&root.domain, datacenter, service);
    params.subject_alt_names.insert(0, SanType::URI(uri.try_into()?));
    Ok(params)
}

/// The first byte of a serial number that contains a number identifying the host to which the
/// certificate was issued.
const HOST_SERIAL_TAG: u8 = 0x52;
const HOST_SERIAL_RANDOM_BYTES: usize = 10;

/// The number that identifies the host to which a certificate was issued, read from the serial
/// number. `None` if the serial number contains none.
#[doc(hidden)]
pub fn host_of(certificate: &CertificateDer<'_>) -> Option<u64> {
    let parsed = parse(certificate).ok()?;
    let (host, random) =
        parsed.raw_serial().strip_prefix(&[HOST_SERIAL_TAG])?.split_first_chunk()?;
    (random.len() == HOST_SERIAL_RANDOM_BYTES).then_some(u64::from_be_bytes(*host))
}

/// The first byte of a serial number that encodes the certificate's issue time and lifetime.
const LIFETIME_SERIAL_TAG: u8 = 0x51;

/// The parameters of a certificate for an ACME client.
fn for_acme(leaf: &Leaf, order: &Order, life: Duration) -> Result<CertificateParams, Error> {
    let common: String = leaf.service.chars().take(64).collect();
    let mut params = for_agent(leaf.names.clone(), &common, life)?;
    // Leave out client authentication, or an ACME client could use this certificate to connect to
    // ports that require mutual TLS.
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let begin = clock::since_epoch().as_secs();
    let random = order.id.as_bytes().iter().copied().filter(u8::is_ascii_hexdigit).take(7);
    let mut serial = vec![LIFETIME_SERIAL_TAG];
    serial.extend(begin.to_be_bytes().into_iter().skip(3));
    serial.extend(u32::try_from(life.as_secs()).unwrap_or(u32::MAX).to_be_bytes());
    serial.extend(random);
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    Ok(params)
}

/// Decodes the serial number of an ACME certificate into its issue time since 1970 and its
/// lifetime, both in seconds. `None` for other serial numbers.
pub fn begin_and_life(serial: &[u8]) -> Option<(u64, u64)> {
    let (&LIFETIME_SERIAL_TAG, rest) = serial.split_first()? else { return None };
    let number = |bytes: &[u8]| bytes.iter().fold(0, |n, byte| n << 8 | u64::from(*byte));
    Some((number(rest.get(..5)?), number(rest.get(5..9)?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Issues an ACME certificate with these lifetimes of CA and leaf. Returns by how many seconds
    /// it is backdated, and for how many more it is valid.
    fn validity(lifetimes: (u64, u64)) -> (i64, i64) {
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
            lifetimes,
            leaf: Some(leaf),
        };
        let made = make(order, "consul").unwrap();
        let chain = pem::certificates(&made.certificate).unwrap();
        let parsed = parse(&chain[0]).unwrap();
        let (begin, life) = begin_and_life(parsed.raw_serial()).unwrap();
        let now = i64::try_from(begin).unwrap();
        let validity = parsed.validity();
        assert!(validity.not_after.timestamp().abs_diff(now).abs_diff(life) < 3, "{life}");
        (now - validity.not_before.timestamp(), validity.not_after.timestamp() - now)
    }

    /// Backdating must be short, because clients such as Caddy renew a certificate after two thirds
    /// of its validity period.
    #[test]
    fn a_certificate_is_not_old_when_it_is_new() {
        for (leaf_life, early, life) in [(60_000, 35, 140), (259_200_000, 3600, 604_800)] {
            let (before, after) = validity((1_000_000_000_000, leaf_life));
            assert!((before - early).abs() < 3, "{leaf_life}: {before}");
            assert!((after - life).abs() < 3, "{leaf_life}: {after}");
        }
    }

    /// A certificate must not outlive its CA. Nor must the lifetime that its serial number encodes,
    /// because the renewal time suggested to ACME clients is computed from it.
    #[test]
    fn a_certificate_and_its_renewal_window_end_with_the_ca() {
        let (_, after) = validity((86_400_000, 259_200_000));
        assert!(after <= 86_400, "{after}");
    }
}
