//! `quorate tls ca create` and `tls cert create`: create a private CA, and TLS certificates for
//! agents and the CLI. The files have the same names as with `consul tls`.

use std::{io::Write as _, net::IpAddr, path::Path, process::ExitCode, time::Duration};

use net_tokio::{
    base::{input::read_file, text::decode},
    certificates::tls::{CaSigner, check_signed, for_agent, for_authority, new_key},
};
use rcgen::{ExtendedKeyUsagePurpose, GeneralSubtree, NameConstraints, PublicKeyData as _};

use crate::{
    cli::{parse::Parsed, table::Action},
    output,
    pem::key_pem,
};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// Largest value of `-days`.
const MAX_DAYS: u32 = 36_500;

const SERVER_WARNING: &str = "\
==> WARNING: Server Certificates grants authority to become a
    server and access all state in the cluster including root keys
    and all ACL tokens. Do not distribute them to production hosts
    that are not server nodes. Store them as securely as CA keys.
";

pub(crate) fn command(p: &Parsed) -> ExitCode {
    let done = if p.spec.action == Action::CreateCa { write_ca(p) } else { certificate(p) };
    done.map_or_else(|e| output::fail(&e), |text| output::print(&text))
}

fn write_ca(p: &Parsed) -> Result<String, String> {
    let domain = p.one("domain").unwrap_or("consul");
    let files = [format!("{domain}-agent-ca.pem"), format!("{domain}-agent-ca-key.pem")];
    let key = new_key().map_err(|e| e.to_string())?;
    let mut params =
        for_authority("Quorate Agent CA", days(p, 1825)?).map_err(|e| e.to_string())?;
    if p.is_on("name-constraint") {
        let more = p.many("additional-name-constraint").into_iter().map(String::from);
        let names = [domain.to_owned(), "localhost".to_owned()].into_iter().chain(more);
        let permitted_subtrees = names.map(GeneralSubtree::DnsName).collect();
        params.name_constraints =
            Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
    }
    let made = params.self_signed(&key).map_err(|e| e.to_string())?;
    save(&files, &made.pem(), &key_pem(&key))
}

fn certificate(p: &Parsed) -> Result<String, String> {
    let is = |name| p.is_on(name);
    let kind = match (is("server"), is("client"), is("cli")) {
        (true, false, false) => "server",
        (false, true, false) => "client",
        (false, false, true) => "cli",
        (false, false, false) => {
            return Err("Please provide either -server, -client, or -cli".into());
        }
        _ => return Err("Please provide only one of -server, -client and -cli".into()),
    };
    let domain = p.one("domain").unwrap_or("consul");
    let datacenter = p.one("dc").unwrap_or("dc1");
    let name = format!("{kind}.{datacenter}.{domain}");
    let mut names = Vec::new();
    if kind == "server"
        && let Some(node) = p.one("node")
    {
        names.push(format!("{node}.{name}"));
    }
    names.extend([name.clone(), "localhost".to_owned()]);
    names.extend(p.many("additional-dnsname").into_iter().map(String::from));
    if kind != "cli" {
        names.push("127.0.0.1".to_owned());
    }
    for ip in p.many("additional-ipaddress") {
        ip.parse::<IpAddr>().map_err(|_| format!("'{ip}' is not an IP address"))?;
        names.push(ip.to_owned());
    }
    store::limits::check_certificate_names(&names).map_err(|e| e.to_string())?;
    let mut params =
        for_agent(names, &name, days(p, 365)?).map_err(|e| format!("wrong name: {e}"))?;
    if kind == "cli" {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    }
    let ca = p.one("ca").map_or_else(|| format!("{domain}-agent-ca.pem"), String::from);
    let ca_key = p.one("key").map_or_else(|| format!("{domain}-agent-ca-key.pem"), String::from);
    let wrong = |file: &str, e: &dyn std::fmt::Display| format!("cannot use {file}: {e}");
    let ca_pem = read(&ca)?;
    let signer = CaSigner::from_pem(&ca_pem, &read(&ca_key)?);
    let signer = signer.map_err(|e| wrong(&format!("{ca} and {ca_key}"), &e))?;
    let key = new_key().map_err(|e| e.to_string())?;
    let made = signer.sign(&params, &key.subject_public_key_info()).map_err(|e| e.to_string())?;
    check_signed(&ca_pem, &made).map_err(|e| wrong(&ca, &e))?;
    let files = |n: u32| {
        let start = format!("{datacenter}-{kind}-{domain}-{n}");
        [format!("{start}.pem"), format!("{start}-key.pem")]
    };
    let free = (0..).map(files).find(|files| files.iter().all(|file| !Path::new(file).exists()));
    let saved = save(&free.unwrap_or_default(), &made, &key_pem(&key))?;
    let warning = if kind == "server" { SERVER_WARNING } else { "" };
    Ok(format!("{warning}==> Using {ca} and {ca_key}\n{saved}"))
}

/// The lifetime that `-days` sets, or `default` days.
fn days(p: &Parsed, default: u32) -> Result<Duration, String> {
    let Some(text) = p.one("days") else { return Ok(DAY * default) };
    let number = text.parse().ok().filter(|n| (1..=MAX_DAYS).contains(n));
    Ok(DAY * number.ok_or_else(|| format!("-days cannot be '{text}'; use 1 to {MAX_DAYS}"))?)
}

fn read(file: &str) -> Result<String, String> {
    let failed = |e: &dyn std::fmt::Display| {
        format!("cannot read {file}: {e}; make an authority with 'quorate tls ca create'")
    };
    let bytes = read_file(file).map_err(|e| failed(&e))?;
    decode(&bytes).map(std::borrow::Cow::into_owned).map_err(|e| failed(&e))
}

/// Writes the certificate and the key. Fails if either file exists. Only this user can read the
/// key.
fn save(files: &[String; 2], certificate: &str, key: &str) -> Result<String, String> {
    let mut said = String::new();
    if let Some(file) = files.iter().find(|file| Path::new(file).exists()) {
        return Err(format!("{file} already exists."));
    }
    for (file, text, mode) in [(&files[0], certificate, 0o644), (&files[1], key, 0o600)] {
        let made = quorate_host::fs::create_new(file, mode);
        let written = made.and_then(|mut made| made.write_all(text.as_bytes()));
        written.map_err(|e| format!("cannot write {file}: {e}"))?;
        said += &format!("==> Saved {file}\n");
    }
    Ok(said)
}
