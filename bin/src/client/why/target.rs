//! What a program connects to, as it is given to `why`.

use std::net::IpAddr;

use hyper::Uri;
use quorate_host::user::User;

/// A name, with all else that is known of the program's connection.
#[derive(Clone, Debug, Default)]
pub(super) struct Target {
    pub(super) name: String,
    pub(super) port: Option<u16>,
    /// The URL, if it is one of HTTP or HTTPS.
    pub(super) url: Option<Uri>,
    /// The user who runs the program.
    pub(super) user: Option<User>,
}

impl Target {
    /// Splits a URL or `HOST:PORT`. Any other text is a name, because a service's name may contain
    /// a colon.
    pub(super) fn parse(text: &str) -> Self {
        let mut target = Self::default();
        let mut authority = text;
        if let Some((scheme, rest)) = text.split_once("://") {
            let with_user = rest.split(['/', '?']).next().unwrap_or(rest);
            authority = with_user.rsplit('@').next().unwrap_or(with_user);
            if matches!(scheme, "http" | "https") {
                target.port = Some(if scheme == "http" { 80 } else { 443 });
                target.url = text.parse().ok();
            }
        }
        if let Some((host, port)) = authority.rsplit_once(':')
            && (host.contains(['.', '[']) || host == "localhost" || authority != text)
            && let Ok(port) = port.parse()
        {
            authority = host.trim_matches(['[', ']']);
            target.port = Some(port);
        }
        Self { name: authority.to_owned(), ..target }
    }

    /// Whether the program uses a fixed address, and so never asks the agent.
    pub(super) fn is_address(&self) -> bool {
        self.port.is_some() && (self.name == "localhost" || self.name.parse::<IpAddr>().is_ok())
    }
}

#[cfg(test)]
mod tests {
    use super::Target;

    #[test]
    fn a_program_s_address_is_split() {
        let host = "db.service.consul";
        for (text, name, port) in [
            ("db.service.consul:80", host, Some(80)),
            ("pg://u:p@db.service.consul:5432/a", host, Some(5432)),
            ("https://db.service.consul/a:1", host, Some(443)),
            ("[::1]:80", "::1", Some(80)),
            ("db:1", "db:1", None),
        ] {
            let target = Target::parse(text);
            assert_eq!((target.name.as_str(), target.port), (name, port));
        }
    }
}
