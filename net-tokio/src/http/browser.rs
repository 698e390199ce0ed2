//! Which web page has made a browser send a request: protection against cross-site request forgery
//! and DNS rebinding. Other clients send none of the headers that count here.

use std::net::IpAddr;

use hyper::{HeaderMap, http::uri::Authority};
use store::names;

/// The header with which the web UI marks its requests. Another origin needs a preflight for it.
const UI_HEADER: &str = "x-requested-with";
/// Domains in which nobody on the internet can create a name.
const PRIVATE_DOMAINS: [&str; 4] = ["localhost", "local", "internal", "home.arpa"];

/// Where a request comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Page {
    /// No page, the web UI, or an origin that the configuration allows.
    Trusted,
    /// A page of another origin.
    CrossOrigin,
    /// A page whose host name leads to this agent now, but which another server may have sent.
    Rebindable,
}

/// How browsers reach this agent.
#[derive(Clone, Copy, Debug)]
pub(super) struct Site<'a> {
    /// `http_config.response_headers`
    pub(super) response_headers: &'a HeaderMap,
    /// Its ports without TLS. With TLS, the certificate proves the host name.
    pub(super) plain_ports: &'a [u16],
    pub(super) node: &'a str,
    /// Its DNS domains.
    pub(super) domains: &'a [&'a str],
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or("null"))
}

impl Site<'_> {
    /// Finds out where a request with these headers comes from.
    pub(super) fn page(&self, headers: &HeaderMap) -> Page {
        let get = |name: &str| header(headers, name);
        let (origin, host) = (get("origin"), get("host").unwrap_or_default());
        if origin.is_some_and(|origin| self.allows(origin)) {
            return Page::Trusted;
        }
        let is_at = |host: &str| {
            let parts = origin.and_then(|origin| origin.split_once("://"));
            parts.is_some_and(|(_, authority)| names::same(authority, host))
        };
        let proof = |name: &str| get(name).filter(|_| !self.lets_every_page_set(name));
        let is_same_origin = match get("sec-fetch-site") {
            Some(site) => matches!(site, "same-origin" | "none"),
            // Browsers send that header only over HTTPS and to the loopback address. A reverse
            // proxy may have replaced `Host`.
            None => {
                origin.is_none()
                    || is_at(host)
                    || proof("x-forwarded-host").is_some_and(is_at)
                    || proof(UI_HEADER).is_some()
            }
        };
        if !is_same_origin {
            return Page::CrossOrigin;
        }
        let own = || format!("http://{host}");
        let is_page_of_host = match origin {
            Some(origin) => origin == "null" || names::same(origin, &own()),
            // A GET has no origin. `fetch` of Node.js sends a language, too, and only this mode.
            None => {
                get("sec-fetch-site").is_some()
                    || get("accept-language").is_some() && get("sec-fetch-mode").is_none()
            }
        };
        match is_page_of_host && self.is_rebindable(host) && !self.allows(&own()) {
            true => Page::Rebindable,
            false => Page::Trusted,
        }
    }

    /// Whether the CORS headers of the configuration let an origin write. `*` alone is for reading.
    fn allows(&self, origin: &str) -> bool {
        let get = |name: &str| header(self.response_headers, name).unwrap_or_default();
        let is_write = |method: &str| matches!(method.trim(), "*" | "PUT" | "POST" | "DELETE");
        match get("access-control-allow-origin") {
            "*" => get("access-control-allow-methods").split(',').any(is_write),
            allowed => !allowed.is_empty() && names::same(allowed, origin),
        }
    }

    /// Whether the preflight for a header succeeds for every origin, so that it proves nothing.
    fn lets_every_page_set(&self, name: &str) -> bool {
        let get = |name: &str| header(self.response_headers, name).unwrap_or_default();
        let mut allowed = get("access-control-allow-headers").split(',').map(str::trim);
        get("access-control-allow-origin") == "*"
            && allowed.any(|allowed| allowed == "*" || allowed.eq_ignore_ascii_case(name))
    }

    /// Whether a stranger's DNS server can lead a browser here with this `Host`. A page cannot
    /// change its port, so another one is that of a reverse proxy.
    fn is_rebindable(&self, host: &str) -> bool {
        let Ok(authority) = host.parse::<Authority>() else { return true };
        let name = names::canonical(authority.host());
        let is_below = |domain: &&str| {
            name.trim_end_matches('.').ends_with(&format!(".{}", domain.trim_matches('.')))
        };
        let is_own = !name.contains('.')
            || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || names::same(&name, self.node)
            || PRIVATE_DOMAINS.iter().any(is_below)
            || self.domains.iter().any(is_below);
        !is_own && self.plain_ports.contains(&authority.port_u16().unwrap_or(80))
    }
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderName;

    use super::{Page::*, *};

    fn headers(text: &str) -> HeaderMap {
        let pairs = text.split_whitespace().filter_map(|pair| pair.split_once('='));
        pairs.map(|(k, v)| (HeaderName::try_from(k).unwrap(), v.parse().unwrap())).collect()
    }

    fn page(configured: &str, request: &str) -> Page {
        let response_headers = &headers(configured);
        let (node, domains) = ("one.example.com", &["consul"]);
        Site { response_headers, plain_ports: &[8500], node, domains }.page(&headers(request))
    }

    #[test]
    fn pages_of_other_origins_are_found() {
        for request in [
            "host=127.0.0.1:8500 origin=http://page.example sec-fetch-site=cross-site",
            "host=localhost:8500 origin=http://localhost:3000 sec-fetch-site=same-site",
            "host=127.0.0.1:8500 sec-fetch-site=cross-site",
            "host=10.0.0.1:8500 origin=http://page.example",
            "host=10.0.0.1:8500 origin=http://10.0.0.1",
            "host=10.0.0.1:8500 origin=null",
        ] {
            assert_eq!(page("", request), CrossOrigin, "{request}");
        }
    }

    #[test]
    fn a_page_cannot_hide_dns_rebinding() {
        for more in [
            "origin=http://page.example:8500",
            "origin=http://page.example:8500 sec-fetch-site=same-origin",
            "origin=http://page.example:8500 x-forwarded-host=localhost x-forwarded-for=::1",
            "origin=null x-requested-with=quorate",
            "accept-language=*",
        ] {
            assert_eq!(page("", &format!("host=page.example:8500 {more}")), Rebindable, "{more}");
        }
        for host in ["127.0.0.1.page.example", "consul.page.example", "page.example.", "a.xlocal"] {
            let request = format!("host={host}:8500 origin=http://{host}:8500");
            assert_eq!(page("", &request), Rebindable, "{host}");
        }
    }

    #[test]
    fn ordinary_clients_and_reverse_proxies_are_trusted() {
        for request in [
            "",
            "host=agent.example.com:8500",
            "host=agent.example.com:8500 accept-language=* sec-fetch-mode=cors",
            "host=ui.example.com origin=http://ui.example.com",
            "host=ui.example.com:8080 origin=http://ui.example.com:8080",
            "host=ui.example.com:8500 origin=https://ui.example.com:8500",
            "host=127.0.0.1:8500 origin=https://ui.example.com sec-fetch-site=same-origin",
            "host=127.0.0.1:8500 origin=http://ui.example.com x-forwarded-host=ui.example.com",
            "host=agent.example.com:8500 origin=http://ui.example.com x-requested-with=quorate",
        ] {
            assert_eq!(page("", request), Trusted, "{request}");
        }
        for host in ["10.0.0.1", "[::1]", "localhost", "One.example.com", "consul.service.consul"] {
            let request = format!("host={host}:8500 origin=http://{host}:8500");
            assert_eq!(page("", &request), Trusted, "{host}");
        }
    }

    #[test]
    fn a_header_that_every_page_may_set_proves_nothing() {
        for (allowed, sent, want) in [
            ("Content-Type,X-Requested-With", "x-requested-with=quorate", CrossOrigin),
            ("*", "x-requested-with=quorate", CrossOrigin),
            ("*", "x-forwarded-host=page.example", CrossOrigin),
            ("Content-Type", "x-requested-with=quorate", Trusted),
        ] {
            let cors = format!("access-control-allow-headers={allowed}");
            let request = format!("host=10.0.0.1:8500 origin=http://page.example {sent}");
            let found = page(&format!("access-control-allow-origin=* {cors}"), &request);
            assert_eq!(found, want, "{allowed} {sent}");
        }
    }

    #[test]
    fn the_configuration_allows_an_origin() {
        let other = "host=127.0.0.1:8500 origin=http://a.example:8500 sec-fetch-site=cross-site";
        let named = "host=a.example:8500 accept-language=en";
        for (allowed, want) in [
            ("http://a.example:8500", [Trusted, Trusted]),
            ("http://b.example:8500", [CrossOrigin, Rebindable]),
            ("*", [CrossOrigin, Rebindable]),
            ("* access-control-allow-methods=GET", [CrossOrigin, Rebindable]),
            ("* access-control-allow-methods=GET,PUT", [Trusted, Trusted]),
        ] {
            let configured = format!("access-control-allow-origin={allowed}");
            assert_eq!([other, named].map(|request| page(&configured, request)), want, "{allowed}");
        }
    }
}
