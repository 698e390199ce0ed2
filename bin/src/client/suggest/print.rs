//! Formats the suggested services as an HCL configuration file, with explanations as comments.

use std::{fmt::Write as _, net::SocketAddr};

use net_tokio::base::listening::Protocol;

use super::{
    host::Labeled,
    plan::{Plan, Service, SuggestedPort},
    probe::Check,
};
use crate::text::{printable, wrap};

/// The width at which comments are wrapped, in bytes.
const COLUMNS: usize = 100;

pub(super) fn file(plan: &Plan) -> String {
    let mut out = String::new();
    if plan.services.is_empty() {
        comment(&mut out, "", "No new service was found on this host.");
        out.push('\n');
    }
    for service in &plan.services {
        definition(&mut out, service);
    }
    if !plan.left_out.is_empty() {
        comment(&mut out, "", "Left out:");
    }
    for (port, why) in &plan.left_out {
        let ip = port.ips.iter().min_by_key(|ip| ip.is_loopback());
        let at = ip.map(|ip| SocketAddr::new(*ip, port.number).to_string()).unwrap_or_default();
        let line = format!("{at}/{} ({}): {why}", port.protocol.as_str(), port.owner.about);
        let _ = writeln!(out, "#   {}", printable(&line, &[]));
    }
    out
}

/// Writes a comment. Line breaks are escaped, because other users choose the names of their
/// programs, and could otherwise inject HCL.
fn comment(out: &mut String, indent: &str, text: &str) {
    *out += &wrap(&format!("{indent}#"), printable(text, &[]).split(' '), COLUMNS);
}

/// Quotes a string for HCL. The author of an image chooses its labels, and must not be able to
/// inject HCL through them.
fn quoted(text: &str) -> String {
    let escaped = text.chars().map(|c| match c {
        '"' | '\\' => format!("\\{c}"),
        _ if c == '$' || c.is_control() => format!("\\u{:04x}", u32::from(c)),
        _ => c.to_string(),
    });
    format!("\"{}\"", escaped.collect::<String>())
}

fn definition(out: &mut String, service: &Service) {
    let Some(first) = service.ports.first() else { return };
    comment(out, "", &first.port.owner.about);
    service.notes.iter().for_each(|note| comment(out, "", note));
    let _ = writeln!(out, "service {{\n  name = {}", quoted(&service.name));
    if service.id != service.name {
        let _ = writeln!(out, "  id = {}", quoted(&service.id));
    }
    let Labeled { tags, meta, .. } = &first.port.owner.labeled;
    if !tags.is_empty() {
        let tags: Vec<_> = tags.iter().map(|tag| quoted(tag)).collect();
        let _ = writeln!(out, "  tags = [{}]", tags.join(", "));
    }
    if !meta.is_empty() {
        let meta: Vec<_> =
            meta.iter().map(|(k, v)| format!("{} = {}", quoted(k), quoted(v))).collect();
        let _ = writeln!(out, "  meta = {{ {} }}", meta.join(", "));
    }
    if let Some(address) = service.address {
        let _ = writeln!(out, "  address = \"{address}\"");
    }
    if service.ports.len() == 1 {
        let _ = writeln!(out, "  port = {}", first.port.number);
    } else {
        out.push_str("  ports = [\n");
        for (at, SuggestedPort { name, port, .. }) in service.ports.iter().enumerate() {
            let default = if at == 0 { ", default = true" } else { "" };
            let _ = writeln!(out, "    {{ name = \"{name}\", port = {}{default} }},", port.number);
        }
        out.push_str("  ]\n");
    }
    service.ports.iter().for_each(|named| check(out, named));
    out.push_str("}\n\n");
}

fn check(out: &mut String, SuggestedPort { port, probed, .. }: &SuggestedPort) {
    let title = format!("{} port {}", port.protocol.as_str().to_ascii_uppercase(), port.number);
    comment(out, "  ", &format!("{title} {}", probed.note));
    let mut fields = match &probed.check {
        None => return,
        Some(Check::Http(url)) if url.starts_with("https") => {
            let advice = "To verify the certificate, replace tls_skip_verify with tls_server_name.";
            comment(out, "  ", advice);
            format!("http = \"{url}\"\n    tls_skip_verify = true")
        }
        Some(Check::Http(url)) => format!("http = \"{url}\""),
        Some(Check::Tcp(to)) => format!("tcp = \"{to}\""),
        Some(Check::Listening(at, Protocol::Tcp)) => format!("listening = \"{at}\""),
        Some(Check::Listening(at, Protocol::Udp)) => format!("listening = \"{at}/udp\""),
    };
    // With an HTTP redirect, a container could point the check at the agent, or at anything else on
    // the host.
    if port.owner.is_forwarded && matches!(probed.check, Some(Check::Http(_))) {
        fields += "\n    disable_redirects = true";
    }
    let _ = writeln!(
        out,
        "  check {{\n    name = \"{title}\"\n    {fields}\n    interval = \"10s\"\n  }}"
    );
}
