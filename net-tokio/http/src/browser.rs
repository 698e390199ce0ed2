//! Finds out which web page has made a browser send a request, to prevent cross-site request
//! forgery and DNS rebinding. Other clients do not send the headers that are examined here.

use std::{net::IpAddr, sync::LazyLock};

use hyper::{HeaderMap, http::uri::Authority};
use quorate_base::relay::SERVERS;
use quorate_host::{fs, process};
use store::names;

/// The header with which the web UI marks its requests. A page of another origin can set it only if
/// a CORS preflight allows that.
const UI_HEADER: &str = "x-requested-with";
/// Domains in which nobody on the internet can create a name.
const PRIVATE_DOMAINS: [&str; 9] =
    ["localhost", "local", "localdomain", "internal", "home.arpa", "home", "corp", "lan", "test"];

/// The DNS names of this host, which count as safe from DNS rebinding. They are read when a browser
/// first uses a name in a public domain.
static HOST_NAMES: LazyLock<Vec<String>> = LazyLock::new(|| {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let name = process::host_name();
    host_names(&name, &read("/etc/hosts"), &read(SERVERS))
});

/// A host name, its aliases in `/etc/hosts`, and the name in each search domain of `resolv.conf`.
fn host_names(name: &str, hosts: &str, resolv_conf: &str) -> Vec<String> {
    fn lines(text: &str) -> impl Iterator<Item = Vec<&str>> {
        text.lines().map(|l| l.split_whitespace().take_while(|w| !w.starts_with('#')).collect())
    }
    let aliases = lines(hosts).filter(|words| words.iter().any(|word| names::same(word, name)));
    let search = lines(resolv_conf).filter(|l| matches!(l[..], ["search" | "domain", ..]));
    let domains = search.flat_map(|words| words.into_iter().skip(1));
    let qualified = domains.map(|domain| format!("{name}.{}", domain.trim_matches('.')));
    aliases.flatten().chain([name]).map(str::to_owned).chain(qualified).collect()
}

/// Which kind of web page has made a browser send a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Page {
    /// The request is not from a browser, or is from the web UI or an origin that the configuration
    /// allows.
    Trusted,
    /// A page of another origin.
    CrossOrigin,
    /// A page that may use DNS rebinding: its host name resolves to this agent now, but an
    /// attacker's server may have delivered the page.
    Rebindable,
}

/// The settings and names of this agent that decide which web pages it trusts.
#[derive(Clone, Copy, Debug)]
pub(super) struct Site<'a> {
    /// The setting `http_config.response_headers`, whose CORS headers can allow other origins.
    pub(super) response_headers: &'a HeaderMap,
    /// The setting `http_config.allowed_hosts`: further host names that are safe from DNS
    /// rebinding.
    pub(super) allowed_hosts: &'a [String],
    /// Whether the request uses TLS, where the certificate check rules out DNS rebinding.
    pub(super) is_tls: bool,
    pub(super) node: &'a str,
    /// The agent's DNS domains.
    pub(super) domains: &'a [&'a str],
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or("null"))
}

/// Whether a browser has sent a `GET` over plain HTTP, where it sends no `Origin`. Over HTTPS, it
/// would add `Sec-Fetch-Mode`, which no page can set. The main sign is `Accept-Language`, which a
/// page cannot remove. Some HTTP libraries send that too, so a second sign is needed: `Connection`,
/// which a page cannot change, or `User-Agent`, which survives reverse proxies.
fn is_plain_browser_get(headers: &HeaderMap) -> bool {
    let get = |name: &str| header(headers, name);
    get("accept-language").is_some()
        && get("sec-fetch-mode").is_none()
        && (get("connection") == Some("keep-alive")
            || get("user-agent").is_some_and(|agent| agent.starts_with("Mozilla/5.0 (")))
}

impl Site<'_> {
    /// Finds out where a request with these headers comes from.
    pub(super) fn page(&self, headers: &HeaderMap) -> Page {
        let get = |name: &str| header(headers, name);
        let origin = get("origin");
        let host = get("host").unwrap_or_default();
        if origin.is_some_and(|origin| self.allows(origin)) {
            return Page::Trusted;
        }
        let is_at = |host: &str| {
            let parts = origin.and_then(|origin| origin.split_once("://"));
            parts.is_some_and(|(_, authority)| names::same(authority, host))
        };
        let proof = |name: &str| if self.lets_every_page_set(name) { None } else { get(name) };
        let is_same_origin = match get("sec-fetch-site") {
            Some(site) => matches!(site, "same-origin" | "none"),
            // Browsers send `Sec-Fetch-Site` only over HTTPS and to the loopback address. Without
            // it, compare `Origin` with `Host`, which a reverse proxy may have replaced.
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
            None => is_plain_browser_get(headers),
        };
        match is_page_of_host && !self.is_tls && self.is_rebindable(host) && !self.allows(&own()) {
            true => Page::Rebindable,
            false => Page::Trusted,
        }
    }

    /// Whether the configured CORS headers let pages of `origin` write. The allowed origin `*`
    /// counts only if the allowed methods include one that writes.
    fn allows(&self, origin: &str) -> bool {
        let get = |name: &str| header(self.response_headers, name).unwrap_or_default();
        let is_write = |method: &str| matches!(method.trim(), "*" | "PUT" | "POST" | "DELETE");
        match get("access-control-allow-origin") {
            "*" => get("access-control-allow-methods").split(',').any(is_write),
            allowed => !allowed.is_empty() && names::same(allowed, origin),
        }
    }

    /// Whether the CORS headers of the configuration let every origin read.
    pub(super) fn lets_every_page_read(&self) -> bool {
        header(self.response_headers, "access-control-allow-origin") == Some("*")
    }

    /// Whether the configured CORS headers let every origin set the request header `name`. Its
    /// presence then does not prove that a request is from the same origin.
    fn lets_every_page_set(&self, name: &str) -> bool {
        let get = |name: &str| header(self.response_headers, name).unwrap_or_default();
        let mut allowed = get("access-control-allow-headers").split(',').map(str::trim);
        self.lets_every_page_read()
            && allowed.any(|allowed| allowed == "*" || allowed.eq_ignore_ascii_case(name))
    }

    /// Whether the `Host` header has a name that an attacker's DNS server could resolve to this
    /// agent (DNS rebinding). The port is ignored, because ports may be forwarded.
    fn is_rebindable(&self, host: &str) -> bool {
        let Ok(authority) = host.parse::<Authority>() else { return true };
        let name = names::canonical(authority.host());
        // Look for dots before trimming, because `name.` is a public top-level domain.
        let is_single_label = !name.contains('.');
        let name = name.trim_end_matches('.');
        let is_below = |domain: &&str| name.ends_with(&format!(".{}", domain.trim_matches('.')));
        let is_allowed = |pattern: &String| match pattern.strip_prefix('*') {
            Some(end) => name.ends_with(&*names::canonical(end)),
            None => names::same(name, pattern),
        };
        let is_own = is_single_label
            || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || names::same(name, self.node)
            || PRIVATE_DOMAINS.iter().any(is_below)
            || self.domains.iter().any(is_below)
            || self.allowed_hosts.iter().any(is_allowed)
            || HOST_NAMES.iter().any(|own| names::same(name, own));
        !is_own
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
        let node = "one.example.com";
        let domains = &["consul"];
        let allowed_hosts = &["ui.example.com".to_owned(), "*.Example.org".to_owned()];
        Site { response_headers, allowed_hosts, is_tls: false, node, domains }
            .page(&headers(request))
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
            "accept-language=* connection=keep-alive",
        ] {
            assert_eq!(page("", &format!("host=page.example:8500 {more}")), Rebindable, "{more}");
        }
        for host in [
            "127.0.0.1.page.example",
            "consul.page.example",
            "page.example.",
            "a.xlocal",
            "xui.example.com",
            "xexample.org",
        ] {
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
            "host=agent.example.com:8500 accept-language=en,* connection=Keep-Alive",
            "host=a.example accept-language=en connection=keep-alive sec-fetch-mode=navigate",
            "host=a.b.example.org origin=http://a.b.example.org",
            "host=ui.example.com:8080 origin=http://ui.example.com:8080",
            "host=a.example:8500 origin=https://a.example:8500",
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
        let named = "host=a.example:8500 accept-language=en connection=keep-alive";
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

    #[test]
    fn a_host_has_its_aliases_and_its_name_in_the_search_domains() {
        let hosts = "0.0.0.0 ads.example # one\n10.0.0.1 one.a.example one";
        let found = host_names("one", hosts, "nameserver ::1\nsearch b.example. # c.example");
        assert_eq!(found, ["10.0.0.1", "one.a.example", "one", "one", "one.b.example"]);
    }
}
