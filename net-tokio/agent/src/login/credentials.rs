//! Where a request to an OIDC provider has the client's ID and secret.
//!
//! Providers contradict each other, and their discovery documents do not say how. Okta refuses
//! `client_id` in the form beside an `Authorization` header. At the device endpoint, Google and
//! older versions of Authentik look for `client_id` only in the form. Others accept only the way
//! that the client was registered with. So the leader tries the likeliest placement first, and the
//! next one only if the provider has not accepted the client.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quorate_base::text::escape;
use serde_json::{Value, json};
use store::login::oidc::{Client, Step};

/// The flow of a login, and which client of the auth method it uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Usage {
    Browser,
    /// The device flow, with the client that browsers use, too.
    Device,
    /// The device flow, with the client `OIDCDeviceClientID`.
    DeviceClient,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Placement {
    /// `client_secret_basic`.
    Header,
    /// `client_secret_basic`, and the ID in the form as well.
    HeaderAndId,
    /// `client_secret_post`, or only the ID for a public client.
    Form,
}

impl Usage {
    pub(super) fn of(step: Step, client: &Client) -> Self {
        match step {
            Step::AuthUrl | Step::Callback => Self::Browser,
            Step::DeviceCode | Step::DeviceToken if client.has_device_client() => {
                Self::DeviceClient
            }
            Step::DeviceCode | Step::DeviceToken => Self::Device,
        }
    }

    /// The placements to try, in order. There is at least one.
    pub(super) fn placements(self, client: &Client, discovery: &Value) -> &'static [Placement] {
        let ways = discovery["token_endpoint_auth_methods_supported"].as_array();
        let has_basic = ways.is_none_or(|ways| ways.contains(&json!("client_secret_basic")));
        if client.secret.is_empty() || !has_basic {
            return &[Placement::Form];
        }
        match self {
            Self::Browser => &[Placement::Header, Placement::Form],
            // The form must not come first. Dex accepts any request for a device code, and up to
            // version 2.45 shows the form's secret to whoever enters that code.
            Self::Device => &[Placement::HeaderAndId, Placement::Header, Placement::Form],
            // A client for devices is made to be handed out, and Google wants it in the form.
            Self::DeviceClient => &[Placement::Form, Placement::Header],
        }
    }

    /// What to do if the provider refuses the client.
    pub(super) const fn advice(self) -> &'static str {
        match self {
            Self::Browser => "; check OIDCClientID and OIDCClientSecret of the auth method",
            Self::Device => {
                "; check OIDCClientID and OIDCClientSecret of the auth method, and allow that \
                 client the device flow, or set OIDCDeviceClientID to a client that may use it"
            }
            Self::DeviceClient => {
                "; check OIDCDeviceClientID and OIDCDeviceClientSecret of the auth method, and \
                 allow that client the device flow"
            }
        }
    }
}

impl Placement {
    /// The value of the `Authorization` header, or an empty text for none.
    pub(super) fn authorization(self, client: &Client) -> String {
        if matches!(self, Self::Form) {
            return String::new();
        }
        // Both parts are encoded as in a form first (RFC 6749, section 2.3.1).
        let parts = [&client.id, &client.secret].map(|part| escape(part).replace(':', "%3A"));
        format!("Basic {}", STANDARD.encode(parts.join(":")))
    }

    /// The fields to add to the form.
    pub(super) fn fields(self, client: &Client) -> Vec<(&'static str, &str)> {
        let id = ("client_id", client.id.as_str());
        match self {
            Self::Header => Vec::new(),
            Self::HeaderAndId => vec![id],
            Self::Form => vec![id, ("client_secret", client.secret.as_str())],
        }
    }
}
