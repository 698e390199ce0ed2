//! Login: programs exchange a bearer token, such as one of Nomad or Kubernetes, for an ACL token.
//!
//! A [`Method`] says which bearer tokens are accepted. Verifying one may need network IO, which the
//! store does not do. So the leader hands a [`Question`] to the agent that it runs in, which sends
//! the request again with a [`Proof`]. Binding rules say what the new ACL token may do.

mod config;
mod lenient;
mod marks;
#[doc(hidden)]
pub mod oidc;

use std::collections::BTreeMap;

use crate::{
    debug::shows,
    text::{
        filter::{Field, Kind},
        reader::BodyError,
    },
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

#[doc(hidden)]
pub use config::ClaimError;
pub use config::{Config, Jwt, KeySource, Kubernetes};

/// An ACL auth method: how the bearer tokens of another system are verified for a login.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Method {
    /// The name.
    pub name: String,
    /// `jwt`, `kubernetes` or `oidc`.
    pub kind: String,
    pub(crate) display_name: String,
    pub(crate) description: String,
    /// Lifetime of the ACL tokens that logins create, in milliseconds. 0: they never expire.
    pub(crate) lifetime: u64,
    /// Whether logins create `local` or `global` tokens (`TokenLocality`). Empty means `local`.
    pub(crate) locality: String,
    /// `TokenNameFormat`: a template for the names of the tokens that logins create. Empty: they
    /// have no name.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) name_format: String,
    /// The `Config` object as the operator has written it. [`Method::config`] parses it.
    pub(crate) config: Value,
}

impl Method {
    /// Whether the configuration has a secret with which the cluster calls the provider.
    pub(crate) fn has_secret(&self) -> bool {
        const SECRETS: [&str; 3] =
            ["oidcclientsecret", "oidcdeviceclientsecret", "serviceaccountjwt"];
        self.config.as_object().into_iter().flatten().any(|(name, value)| {
            SECRETS.contains(&&*crate::text::reader::plain_name(name))
                && !crate::text::reader::is_empty(value)
        })
    }
}

// `Debug` omits the configuration, which can contain a secret.
shows!(Method { name });

/// A bearer token that the agent on the leader has to verify with an auth method. The store cannot
/// do that itself, because it may need network IO.
#[derive(Clone, PartialEq, Eq)]
pub struct Question {
    /// The auth method with which to verify the token.
    pub method: Method,
    /// The bearer token to verify, such as a JWT. With `None`, the agent carries out the request's
    /// step of an OIDC login, or for other requests only checks that the auth method works.
    pub bearer: Option<String>,
}

// `Debug` omits the bearer token.
shows!(Question { method });

/// Confirms to the store that the agent on the leader has verified a bearer token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proof {
    /// The auth method with which the token was verified. If the method changes, the proof is void.
    pub method: Method,
    /// The verified claims about the owner of the bearer token.
    pub identity: Identity,
}

/// The claims about the owner of a bearer token, in groups, such as `{"value": {"name": "web"}}`.
/// A claim that its issuer marks as unverified has no value here, only its name in `unverified`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity(pub(crate) Value);

/// Who has logged in with OIDC. An [`Identity`] has it in a group that binding rules cannot read.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Person {
    pub(crate) name: String,
    /// The provider's ID of the person, which unlike the name is unique and never changes.
    pub(crate) subject: String,
    /// The `Meta` with which the login has begun.
    pub(crate) meta: BTreeMap<String, String>,
}

const JWT: &[Field] = &[Field("value", Kind::Map), Field("list", Kind::Lists)];
const KUBERNETES: &[Field] = &[Field(
    "serviceaccount",
    Kind::Object(&[
        Field("namespace", Kind::Text),
        Field("name", Kind::Text),
        Field("uid", Kind::Text),
    ]),
)];

/// Why the variables in the `BindName` of a binding rule cannot be replaced.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BindNameError {
    #[error("a '${{' has no '}}'")]
    Unclosed,
    #[error("unknown variable accessed: {0}")]
    UnknownVariable(String),
}

impl Method {
    /// Parses the configuration of the auth method.
    ///
    /// # Errors
    /// Fails with a message for the user if the configuration is invalid.
    #[deprecated(note = "only quorate's own crates need it")]
    pub fn config(&self) -> Result<Config, String> {
        Ok(self.parse_config()?)
    }

    #[doc(hidden)]
    pub fn parse_config(&self) -> Result<Config, BodyError> {
        Config::parse(&self.kind, &self.config)
    }

    /// The client's settings, if the auth method has the type `oidc`.
    pub(crate) fn oidc_client(&self) -> Option<oidc::Client> {
        let Ok(Config::Jwt(jwt)) = self.parse_config() else { return None };
        jwt.client
    }

    /// The fields that the selectors of binding rules can use.
    pub(crate) fn fields(&self) -> &'static [Field] {
        if self.kind == "kubernetes" { KUBERNETES } else { JWT }
    }

    /// A placeholder identity with a value for every claim that this auth method maps. It serves to
    /// check that the `BindName` and `Selector` of a binding rule use only known claims.
    pub(crate) fn anybody(&self) -> Identity {
        match self.parse_config() {
            Ok(Config::Jwt(jwt)) => jwt.anybody(),
            _ => Identity::of_account("x", "x", "x"),
        }
    }

    /// Replaces variables such as `${value.name}` in `text` with the claims of a login. As in
    /// Consul, values become lower case, and a missing claim is empty.
    ///
    /// # Errors
    /// Fails if the auth method maps no claim to a variable, or a `}` is missing.
    pub(crate) fn fill(&self, text: &str, identity: &Identity) -> Result<String, BindNameError> {
        let known = self.anybody();
        interpolate(text, |name| Some(identity.claim(&known, name)?.to_ascii_lowercase()))
    }

    /// The name of the ACL token for a login by `identity`, rendered from `TokenNameFormat`.
    /// Without a format, or with an unverified claim in it, a person's token has the person's name.
    pub(crate) fn token_name(&self, identity: &Identity) -> Result<String, BindNameError> {
        if self.name_format.is_empty() || identity.is_unverified_in(&self.name_format) {
            return Ok(identity.person().name);
        }
        let known = self.anybody();
        interpolate(&self.name_format, |name| match name {
            "auth_method_name" => Some(self.name.clone()),
            "auth_method_type" => Some(self.kind.clone()),
            _ => identity.claim(&known, name).map(str::to_owned),
        })
    }
}

/// Replaces each `${NAME}` in a text with the value of that variable.
fn interpolate(
    text: &str,
    value_of: impl Fn(&str) -> Option<String>,
) -> Result<String, BindNameError> {
    let mut out = String::new();
    let mut rest = text;
    while let Some((head, tail)) = rest.split_once("${") {
        let (name, tail) = tail.split_once('}').ok_or(BindNameError::Unclosed)?;
        let name = name.trim();
        let value = value_of(name).ok_or_else(|| BindNameError::UnknownVariable(name.into()))?;
        out.extend([head, &value]);
        rest = tail;
    }
    Ok(out + rest)
}

impl Identity {
    /// The identity of a login with a Kubernetes service account.
    pub fn of_account(namespace: &str, name: &str, uid: &str) -> Self {
        Self(serde_json::json!({
            "serviceaccount": { "namespace": namespace, "name": name, "uid": uid }
        }))
    }

    /// The person who has logged in. All fields are empty for the login of a program.
    pub(crate) fn person(&self) -> Person {
        Person::deserialize(&self.0["person"]).unwrap_or_default()
    }

    /// The variables, such as `value.email`, whose claims the issuer marks as unverified.
    pub(crate) fn unverified(&self) -> impl Iterator<Item = &str> {
        self.0["unverified"].as_array().into_iter().flatten().filter_map(Value::as_str)
    }

    /// Whether `text` has a variable such as `${value.email}` whose claim is unverified.
    pub(crate) fn is_unverified_in(&self, text: &str) -> bool {
        let mut variables = text.split("${").skip(1).filter_map(|rest| rest.split_once('}'));
        variables.any(|(name, _)| self.unverified().any(|other| other == name.trim()))
    }

    /// The value of the variable `name`, or an empty text if this identity lacks it. `None` if the
    /// variable does not exist in `known`, which has all that the auth method defines.
    fn claim(&self, known: &Self, name: &str) -> Option<&str> {
        known.value(name)?;
        Some(self.value(name).unwrap_or_default())
    }

    /// The value of a variable of the form `GROUP.NAME`, such as `value.name`.
    fn value(&self, name: &str) -> Option<&str> {
        let (group, name) = name.split_once('.')?;
        self.0.get(group)?.get(name)?.as_str()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_made_of_what_is_known() {
        let method = Method { kind: "kubernetes".into(), ..Method::default() };
        let identity = Identity::of_account("shop", "web", "7");
        for (text, want) in [
            ("a", Ok("a")),
            ("k8s-${serviceaccount.name}", Ok("k8s-web")),
            ("${ serviceaccount.namespace }-${serviceaccount.name}x", Ok("shop-webx")),
            ("$a{b}", Ok("$a{b}")),
            ("${value.name}", Err("unknown variable accessed: value.name")),
            ("${serviceaccount}", Err("unknown variable accessed: serviceaccount")),
            ("${serviceaccount.name", Err("a '${' has no '}'")),
        ] {
            let filled = method.fill(text, &identity).map_err(|e| e.to_string());
            assert_eq!(filled.as_deref().map_err(String::as_str), want, "{text}");
        }
    }
}
