//! Reads the certificates and the private key of a CA from files: PEM, DER or PKCS#12, each also in
//! base64. The API takes only PEM.

use net_tokio::{
    base::{input::read_file, text::decode},
    certificates::tls::{CaSigner, PKCS12, armor},
};
use p12_keystore::{Pkcs12Archive, error::Error};
use pem::Pem;

use super::error::{CommandResult, Context as _};

/// Returns the certificates and the private key in PEM. `password_file` unlocks a PKCS#12 file.
pub(super) fn read(
    certificate_file: &str,
    key_file: &str,
    password_file: Option<&str>,
) -> CommandResult<(String, String)> {
    let bytes = |path: &str| read_file(path).context(path);
    let password = password_file.map(bytes).transpose()?.unwrap_or_default();
    let password = decode(&password).context("-password-file")?;
    let password = password.lines().next().unwrap_or_default();
    let both = |path: &str| {
        let text = armor(&bytes(path)?).ok_or_else(|| {
            format!("{path} is not PEM, DER or PKCS#12; export the CA in one of these forms")
        })?;
        match pem::parse(&text).ok().filter(|block| block.tag() == PKCS12) {
            Some(block) => unpack(block.contents(), password, path),
            None => Ok((text.clone(), text)),
        }
    };
    let certificates = both(certificate_file)?.0;
    let key = both(key_file)?.1;
    CaSigner::from_pem(&certificates, &key).map_err(|e| e.to_string())?;
    Ok((certificates, key))
}

/// The certificates and the private keys of a PKCS#12 file.
fn unpack(der: &[u8], password: &str, path: &str) -> CommandResult<(String, String)> {
    let archive = Pkcs12Archive::from_pkcs12(der, password).map_err(|e| match e {
        Error::MacError(_) => {
            format!("{path} is PKCS#12 with another password; give that with -password-file")
        }
        e => format!(
            "{path} is PKCS#12 that is damaged or has a cipher other than AES ({e}); convert it \
             with 'openssl pkcs12 -legacy -nodes -in OLD -out NEW'"
        ),
    })?;
    let block = |label, der: &[u8]| pem::encode(&Pem::new(label, der));
    Ok((
        archive.certs.iter().map(|bag| block("CERTIFICATE", bag.cert.as_der())).collect(),
        archive.keys.iter().map(|bag| block("PRIVATE KEY", bag.key.as_der())).collect(),
    ))
}
