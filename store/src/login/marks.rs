//! The marks with which a provider says whether it has verified a claim.
//!
//! People can enter any address or phone number in their profile. The provider passes it on, and
//! says in a second claim whether the person has proved to own it: `email_verified` for `email`.

use serde_json::Value;

/// The claims that have a standard mark (OpenID Connect Core, section 5.1), with that mark.
const STANDARD: [(&str, &str); 2] =
    [("email", "email_verified"), ("phone_number", "phone_number_verified")];
/// Claims with the marks that Entra ID, Google and Auth0 use beside the standard ones.
const VENDORS: [(&str, &str); 3] =
    [("email", "xms_edov"), ("email", "verified_email"), ("phone_number", "phone_verified")];
const SUFFIX: &str = "_verified";

/// Whether the value of a mark is present, and is anything but a clear yes. Some providers send
/// marks as texts or numbers.
fn denies(mark: &Value) -> bool {
    match mark {
        Value::Null | Value::Bool(true) => false,
        Value::String(text) => !text.eq_ignore_ascii_case("true") && text != "1",
        other => *other != 1,
    }
}

/// Whether the claim `name` of `object` has a mark that denies it.
fn is_denied(object: &Value, name: &str) -> bool {
    let is_vendor_denial = |(claim, mark): &(&str, &str)| *claim == name && denies(&object[*mark]);
    denies(&object[format!("{name}{SUFFIX}")]) || VENDORS.iter().any(is_vendor_denial)
}

/// Whether the claim `name` repeats an unverified address, as Keycloak's `preferred_username` does
/// with "Email as username". `sub` does not count, because the provider assigns it.
fn repeats_denied_address(claims: &Value, name: &str) -> bool {
    let value = if name.starts_with('/') { claims.pointer(name) } else { claims.get(name) };
    let texts = value.and_then(Value::as_str).zip(claims["email"].as_str());
    !matches!(name, "sub" | "/sub")
        && is_denied(claims, "email")
        && texts.is_some_and(|(text, address)| text.eq_ignore_ascii_case(address))
}

/// Whether the provider marks a claim as unverified. A name that begins with a slash is a JSON
/// pointer, and is also unverified if an object on its path is.
pub(super) fn is_unverified(claims: &Value, name: &str) -> bool {
    if repeats_denied_address(claims, name) {
        return true;
    }
    if !name.starts_with('/') {
        return is_denied(claims, name);
    }
    name.match_indices('/').any(|(slash, _)| {
        let step = name[slash + 1..].split('/').next().unwrap_or_default();
        let step = step.replace("~1", "/").replace("~0", "~");
        claims.pointer(&name[..slash]).is_some_and(|object| is_denied(object, &step))
    })
}

/// The standard mark of the claim `name`, if it has one.
pub(super) fn standard(name: &str) -> Option<&'static str> {
    let name = name.strip_prefix('/').unwrap_or(name);
    STANDARD.iter().find(|(claim, _)| *claim == name).map(|(_, mark)| *mark)
}

/// Whether the claim `name` with this value is a mark that denies another claim.
pub(super) fn is_denial(name: &str, value: &Value) -> bool {
    let is_mark = name.ends_with(SUFFIX) || VENDORS.iter().any(|(_, mark)| *mark == name);
    is_mark && denies(value)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_unverified_address_counts_in_no_other_claim() {
        for is_verified in [true, false] {
            let claims = json!({
                "email": "ann@example.com", "email_verified": is_verified, "name": "Ann",
                "preferred_username": "Ann@example.com", "sub": "ann@example.com",
            });
            let names = ["preferred_username", "/preferred_username", "name", "sub"];
            let found = names.map(|name| is_unverified(&claims, name));
            assert_eq!(found, [!is_verified, !is_verified, false, false]);
        }
    }

    #[test]
    fn only_a_clear_yes_or_no_mark_lets_a_claim_count() {
        let yes = json!([true, "true", "True", "1", 1, null]);
        let no = json!([false, "false", "FALSE", "0", 0, "", "no", [], {}]);
        for (marks, wanted) in [(yes, false), (no, true)] {
            for mark in marks.as_array().unwrap() {
                for (name, claims) in [
                    ("email", json!({ "email_verified": mark })),
                    ("/email", json!({ "email_verified": mark })),
                    ("email", json!({ "email_verified": true, "xms_edov": mark })),
                    ("email", json!({ "verified_email": mark })),
                    ("phone_number", json!({ "phone_number_verified": mark })),
                    ("phone_number", json!({ "phone_verified": mark })),
                    ("/profile/email", json!({ "profile": { "email_verified": mark } })),
                    ("/address/country", json!({ "address_verified": mark })),
                    ("https://a/email", json!({ "https://a/email_verified": mark })),
                    ("/https:~1~1a~1email", json!({ "https://a/email_verified": mark })),
                ] {
                    assert_eq!(is_unverified(&claims, name), wanted, "{name} in {claims}");
                    assert!(!is_unverified(&claims, "groups"), "{claims}");
                }
            }
        }
    }
}
