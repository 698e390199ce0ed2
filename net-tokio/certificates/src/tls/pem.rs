//! The one reader of certificates and private keys that people supply in PEM.
//!
//! It accepts what editors, configuration files and secret stores do to PEM: byte order marks,
//! CRLF, indentation, other line lengths, a single line, and text between the blocks.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// The PEM label, the word after `BEGIN`, under which [`armor`] encodes a binary PKCS#12 file.
pub const PKCS12: &str = "PKCS12";

/// Why a text has no usable certificate or key.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PemError {
    #[error(
        "has no certificate in PEM format; convert it with 'openssl x509', or with 'openssl pkcs7 \
         -print_certs'"
    )]
    /// There is no certificate.
    NoCertificate,
    /// There is no private key.
    #[error("has no private key in PEM format; convert it with 'openssl pkey'")]
    NoKey,
    /// The private key is encrypted.
    #[error("is encrypted with a password; decrypt it with 'openssl pkey -in OLD -out NEW'")]
    Encrypted,
    /// A block cannot be decoded.
    #[error("has a PEM block that is damaged or cut off; copy it again")]
    Damaged,
}

/// The label and the body of each PEM block. The body is `None` if the `END` line is missing.
fn blocks(text: &str) -> Vec<(String, Option<String>)> {
    let lines = text.split(['\n', '\r']).filter(|line| !line.trim_start().starts_with('#'));
    // Environment variables and doubly quoted JSON may hold a literal `\n` for each line break.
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

/// Parses all certificates in a PEM text. Fails if there is none, or if one is damaged.
pub fn certificates(text: &str) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let all = blocks(text).into_iter().filter(|(label, _)| label == "CERTIFICATE");
    let all: Vec<_> =
        all.map(|(_, body)| decode(body).map(Into::into)).collect::<Result<_, _>>()?;
    if all.is_empty() { Err(PemError::NoCertificate) } else { Ok(all) }
}

/// The first private key in a text. Its format (PKCS#8, PKCS#1 or SEC1) is detected from the
/// content, because the PEM label may be wrong.
pub(crate) fn private_key(text: &str) -> Result<PrivateKeyDer<'static>, PemError> {
    let found = blocks(text).into_iter().find(|(label, _)| label.ends_with("PRIVATE KEY"));
    let (label, body) = found.ok_or(PemError::NoKey)?;
    if label.starts_with("ENCRYPTED") || body.as_ref().is_some_and(|b| b.contains(",ENCRYPTED")) {
        return Err(PemError::Encrypted);
    }
    PrivateKeyDer::try_from(decode(body)?).map_err(|_| PemError::NoKey)
}

/// Converts a file to PEM. DER and Java keystores are labelled according to their structure, and an
/// outer layer of Base64, as secret stores add it, is removed. Returns `None` for any other format.
pub fn armor(file: &[u8]) -> Option<String> {
    let armored = |bytes: &[u8]| match quorate_base::text::decode(bytes) {
        Ok(text) if text.contains("-----BEGIN ") => Some(text.into_owned()),
        _ => Some(encode(label(bytes)?, bytes)),
    };
    let unwrapped = || decode(Some(quorate_base::text::decode(file).ok()?.into_owned())).ok();
    armored(&unwrapped().unwrap_or_else(|| file.to_vec()))
}

fn label(der: &[u8]) -> Option<&'static str> {
    /// What follows the tag and the length of a `SEQUENCE`.
    fn inside(der: &[u8]) -> Option<&[u8]> {
        let [0x30, length, rest @ ..] = der else { return None };
        rest.get(usize::from(length.saturating_sub(0x80))..)
    }
    if der.starts_with(&[0xfe, 0xed, 0xfe, 0xed]) {
        return Some("JKS");
    }
    // The first element identifies the format. DER tag 2 is an integer, here a version number, and
    // tag 6 is an object identifier.
    Some(match inside(der)? {
        [2, 1, 3, ..] => PKCS12,
        [2, ..] => "PRIVATE KEY",
        [6, ..] => "PKCS7",
        first if inside(first)?.starts_with(&[6]) => "ENCRYPTED PRIVATE KEY",
        _ => "CERTIFICATE",
    })
}

/// Explains why `text` is unusable. If it is in a known format other than PEM, names that format
/// and the command that converts it.
pub(crate) fn explain(text: &str, error: &PemError) -> String {
    let armored = armor(text.as_bytes()).unwrap_or_default();
    let label = blocks(&armored).into_iter().next().unwrap_or_default().0;
    let is_bare = !text.contains("-----BEGIN ");
    let (form, command) = match label.as_str() {
        // A binary file was passed as a JSON string, which mangled it beyond identification.
        _ if is_bare && text.contains(['\0', '\u{fffd}']) => {
            return "is binary, such as DER or PKCS#12; convert it to PEM with 'openssl pkey', \
                    'openssl x509' or 'openssl pkcs12 -nodes'"
                .into();
        }
        PKCS12 => ("PKCS#12 in base64", "base64 -d OLD | openssl pkcs12 -nodes -out NEW"),
        "PKCS7" => ("PKCS#7", "openssl pkcs7 -print_certs -in OLD -out NEW [-inform DER]"),
        "JKS" => ("a Java keystore", "keytool -importkeystore -srckeystore OLD -destkeystore NEW"),
        "OPENSSH PRIVATE KEY" => ("an OpenSSH key", "ssh-keygen -p -m PKCS8 -f COPY"),
        "CERTIFICATE" if is_bare => ("in base64", "base64 -d OLD | openssl x509 -out NEW"),
        _ if is_bare && !label.is_empty() => ("in base64", "base64 -d OLD | openssl pkey -out NEW"),
        _ => return error.to_string(),
    };
    format!("is {form}; convert it with '{command}'")
}

/// Encodes `der` as one PEM block in the strict form of RFC 7468.
pub fn encode(label: &str, der: &[u8]) -> String {
    let text = STANDARD.encode(der);
    let lines: Vec<_> = text.as_bytes().chunks(64).map(String::from_utf8_lossy).collect();
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}

/// Encodes certificates as consecutive PEM blocks in the strict form of RFC 7468.
pub fn bundle(certificates: &[CertificateDer<'_>]) -> String {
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
        let all = certificates(&plain).unwrap();
        let key = private_key(&plain).unwrap();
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
