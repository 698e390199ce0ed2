//! When clients should renew (RFC 9773), and revocation (RFC 8555, section 7.6).
//!
//! Revocation is passive: there is no CRL and no OCSP. Its only effect is that the renewal window
//! tells the certificate's holder to renew immediately.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use hyper::StatusCode;
use quorate_base::clock::timestamp;
use quorate_certificates::{
    service::begin_and_life,
    tls::{is_signed_by, names_in, pem, signer::parse},
};
use serde_json::json;
use store::{
    access::AclState,
    authority::{Account, REVOCATION_PREFIX},
    manage::ops::RevokeAcmeLeaf,
};
use x509_parser::certificate::X509Certificate;

use super::{
    context::{AcmeContext, AcmeResponse, not_found},
    csr,
    message::{Problem, SignedRequest, decode, malformed},
};

/// The revocation reason codes (RFC 5280, section 5.3.1) that a client may give.
const REVOCATION_REASONS: [u64; 6] = [0, 1, 3, 4, 5, 9];

/// The start and end of a certificate's renewal window. It opens near the middle of the lifetime,
/// or as soon as the CA is replaced. `signs_since` is when the active CA was created. All times are
/// in seconds.
fn window(begin: u64, life: u64, signs_since: u64) -> (u64, u64) {
    let middle = begin + life * 45 / 100;
    // A certificate that is older than the active CA was signed by a former CA. Allow five seconds,
    // because a CA signs its first certificate just before it is recorded in the Raft log.
    let is_by_another = signs_since > begin + 5;
    let start = if is_by_another { middle.min(signs_since) } else { middle };
    (start, start + (life / 10).max(1))
}

/// Whether a service CA has signed a certificate.
fn is_issued(acls: &AclState, certificate: &X509Certificate<'_>) -> bool {
    let message = certificate.tbs_certificate.as_ref();
    let signature = &certificate.signature_value;
    let mut all = acls.roots().into_iter().flat_map(|root| pem::certificates(&root.certificate));
    all.any(|chain| {
        parse(&chain[0]).is_ok_and(|ca| is_signed_by(ca.public_key(), message, &signature.data))
    })
}

impl AcmeContext<'_> {
    /// The renewal window of the certificate `KEY-ID.SERIAL`.
    pub(super) fn renewal_info(&self, id: &str) -> Result<AcmeResponse, Problem> {
        let parts = id.split_once('.');
        let (_, serial) = parts.ok_or_else(|| malformed("the path needs KEY-ID.SERIAL"))?;
        let (begin, life) =
            begin_and_life(&decode(serial)?).ok_or_else(|| not_found("certificate"))?;
        let (start, end) = self.handle.access().with_book(|acls| {
            match acls.accounts().contains_key(&format!("{REVOCATION_PREFIX}{serial}")) {
                true => (begin.saturating_sub(1), begin),
                false => window(begin, life, acls.roots().last().map_or(0, |r| r.created / 1000)),
            }
        });
        let window = json!({ "start": timestamp(start), "end": timestamp(end) });
        let done = AcmeResponse::json(&json!({ "suggestedWindow": window }));
        Ok(AcmeResponse { retry_after: Some((life / 20).clamp(1, 21_600)), ..done })
    }

    /// The operation that revokes a certificate, and the certificate's subject. The request must be
    /// signed by the certificate's key, or by an account that may have all of its names.
    pub(super) async fn revocation(
        &self,
        signed: &SignedRequest,
    ) -> Result<(RevokeAcmeLeaf, String), Problem> {
        let by = match signed.kid {
            Some(_) => Ok(self.requester(signed).await?),
            None => Err(signed.own_key()?),
        };
        let payload = signed.payload()?;
        let reason = &payload["reason"];
        if !reason.is_null()
            && !reason.as_u64().is_some_and(|code| REVOCATION_REASONS.contains(&code))
        {
            let what = format!("'reason' must be one of {REVOCATION_REASONS:?}");
            return Err(Problem::new("badRevocationReason", &what));
        }
        let der = decode(payload["certificate"].as_str().unwrap_or_default())?;
        let certificate = parse(&der).map_err(|e| malformed(&e.to_string()))?;
        let serial = certificate.raw_serial();
        let find = || {
            let is_own = self.handle.access().with_book(|acls| is_issued(acls, &certificate));
            if !is_own {
                return Err(not_found("certificate"));
            }
            begin_and_life(serial).ok_or_else(|| not_found("certificate"))
        };
        let (begin, life) = self.or_after_catch_up(find).await?;
        let accessor = match by {
            Ok(account) => {
                let names = names_in(&pem::encode("CERTIFICATE", &der));
                self.authorize(&account, &self.owners(&names)?)?;
                account.accessor
            }
            Err(key) if csr::as_account_key(certificate.public_key()).as_ref() == Some(&key) => {
                String::new()
            }
            Err(_) => return Err(Problem::new("unauthorized", "the certificate has another key")),
        };
        let id = URL_SAFE_NO_PAD.encode(serial);
        let record = Account::revocation(accessor, (begin + life) * 1000);
        Ok((RevokeAcmeLeaf { serial: id, record }, certificate.subject().to_string()))
    }

    pub(super) async fn revoke(&self, signed: &SignedRequest) -> Result<AcmeResponse, Problem> {
        let (operation, subject) = self.revocation(signed).await?;
        match self.ask_leader(operation).await {
            Err(e) if e.status == StatusCode::CONFLICT => {
                return Err(Problem::new("alreadyRevoked", &e.what));
            }
            answer => answer?,
        };
        self.handle.access().catch_up().await;
        tracing::info!(%subject, "certificate for {subject}: revoked over ACME");
        Ok(AcmeResponse::empty(StatusCode::OK))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_replaced_in_the_middle_or_when_another_ca_signs() {
        for (signs_since, start) in [(0, 1450), (1002, 1450), (1100, 1100), (9000, 1450)] {
            assert_eq!(window(1000, 1000, signs_since), (start, start + 100), "{signs_since}");
        }
        assert_eq!(window(1000, 23, 0), (1010, 1012));
    }
}
