//! The one reader of certificates and private keys that people supply in PEM.
//!
//! It accepts what editors, configuration files and secret stores do to PEM: byte order marks,
//! CRLF, indentation, other line lengths, a single line, and text between the blocks.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// Why a text has no usable certificate or key.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PemError {
    #[error(
        "has no certificate in PEM format; convert it with 'openssl x509', or with 'openssl pkcs7 \
         -print_certs'"
    )]
    NoCertificate,
    #[error("has no private key in PEM format; convert it with 'openssl pkey'")]
    NoKey,
    #[error("is encrypted with a password; decrypt it with 'openssl pkey -in OLD -out NEW'")]
    Encrypted,
    #[error("has a PEM block that is damaged or cut off; copy it again")]
    Damaged,
}

/// The label and the text of each block. `None`: the block has no end.
fn blocks(text: &str) -> Vec<(String, Option<String>)> {
    let lines = text.split(['\n', '\r']).filter(|line| !line.trim_start().starts_with('#'));
    // Environment variables and JSON that was quoted twice spell line breaks out.
    let text = lines.collect::<Vec<_>>().join("\n").replace("\\r", "\n").replace("\\n", "\n");
    let block = |rest: &str| {
        let (label, rest) = rest.split_once("-----").unwrap_or((rest, ""));
        let body = rest.split_once(&format!("-----END {label}-----"));
        (label.to_owned(), body.map(|(body, _)| body.to_owned()))
    };
    text.split("-----BEGIN ").skip(1).map(block).collect()
}

fn decode(body: Option<String>) -> Result<Vec<u8>, PemError> {
    let body: String = body.ok_or(PemError::Damaged)?.split_whitespace().collect();
    STANDARD.decode(body).map_err(|_| PemError::Damaged)
}

/// All certificates in a text, at least one.
pub(crate) fn certificates(text: &str) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let all = blocks(text).into_iter().filter(|(label, _)| label == "CERTIFICATE");
    let all: Vec<_> =
        all.map(|(_, body)| decode(body).map(Into::into)).collect::<Result<_, _>>()?;
    if all.is_empty() { Err(PemError::NoCertificate) } else { Ok(all) }
}

/// The first private key in a text: PKCS#8, PKCS#1 or SEC1. Its content decides, not its label.
pub(crate) fn private_key(text: &str) -> Result<PrivateKeyDer<'static>, PemError> {
    let found = blocks(text).into_iter().find(|(label, _)| label.ends_with("PRIVATE KEY"));
    let (label, body) = found.ok_or(PemError::NoKey)?;
    if label.starts_with("ENCRYPTED") || body.as_ref().is_some_and(|b| b.contains(",ENCRYPTED")) {
        return Err(PemError::Encrypted);
    }
    PrivateKeyDer::try_from(decode(body)?).map_err(|_| PemError::NoKey)
}

/// One block in the strict form of RFC 7468.
pub(crate) fn encode(label: &str, der: &[u8]) -> String {
    let text = STANDARD.encode(der);
    let lines: Vec<_> = text.as_bytes().chunks(64).map(String::from_utf8_lossy).collect();
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}

/// Certificates in the strict form, and nothing else.
pub(crate) fn bundle(certificates: &[CertificateDer<'_>]) -> String {
    certificates.iter().map(|der| encode("CERTIFICATE", der)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const CERTIFICATE: &str = include_str!("examples/ca.pem");
    const KEY: &str = include_str!("examples/own-key.pem");

    #[test]
    fn the_layout_of_a_file_does_not_matter() {
        let plain = format!("{CERTIFICATE}{KEY}{CERTIFICATE}");
        let (all, key) = (certificates(&plain).unwrap(), private_key(&plain).unwrap());
        assert_eq!(bundle(&all), CERTIFICATE.repeat(2));
        for text in [
            plain.replace('\n', "\r\n"),
            plain.replace('\n', "\r"),
            plain.replace('\n', " \n\n\t"),
            plain.replace('\n', " "),
            plain.replace('\n', ""),
            plain.replace('\n', "\\n"),
            plain.replace("-----BEGIN", "\u{feff}-----BEGIN"),
            plain.replace("-----BEGIN", "Bag Attributes\n    localKeyID: 01\n-----BEGIN"),
            format!("#{}\n{plain}", CERTIFICATE.replace('\n', "\n#")),
            encode("EC PARAMETERS", &[6, 0]) + &plain.replace("PRIVATE KEY", "RSA PRIVATE KEY"),
        ] {
            assert_eq!(certificates(&text).as_ref(), Ok(&all), "{text}");
            assert_eq!(private_key(&text).as_ref(), Ok(&key), "{text}");
        }
    }

    #[test]
    fn errors_name_the_cause() {
        assert_eq!(certificates(KEY), Err(PemError::NoCertificate));
        assert_eq!(certificates(&CERTIFICATE[..200]), Err(PemError::Damaged));
        assert_eq!(private_key(CERTIFICATE), Err(PemError::NoKey));
        for encrypted in [
            KEY.replace("PRIVATE KEY", "ENCRYPTED PRIVATE KEY"),
            KEY.replacen('\n', "\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00\n\n", 1),
        ] {
            assert_eq!(private_key(&encrypted), Err(PemError::Encrypted));
        }
    }
}
