//! Tests of settings that overlap. The expected values are those of Consul.

use super::{Mode, Plan};
use crate::config::{addr, files::Format, settings::Settings};

/// Loads the texts as the files `0.hcl`, `1.hcl` and so on, and returns the resulting
/// configuration.
fn plan(files: &[&str]) -> Plan {
    let mut s = Settings { data_dir: Some("/d".into()), ..Settings::default() };
    for (n, text) in files.iter().enumerate() {
        s.add_text(format!("{n}.hcl").as_ref(), Format::Hcl, text).unwrap();
    }
    Plan::new(Mode::Normal, s, &addr::tests::host(&[("eth0", "10.0.0.9/8")])).unwrap()
}

#[test]
fn the_newer_name_wins_within_a_file() {
    let new = r#"acl { enabled = true, default_policy = "deny", tokens { default = "weak" } }
        tls { defaults { ca_file = "/own", verify_incoming = true } }"#;
    let old = r#"acl_default_policy = "allow", acl_token = "strong"
        ca_file = "/other", verify_incoming = false"#;
    for text in [format!("{new}\n{old}"), format!("{old}\n{new}")] {
        let Plan { agent, warnings, .. } = plan(&[&text]);
        assert!(agent.access.switch.unwrap().denies && agent.tls.https.verify_incoming);
        assert_eq!(agent.access.tokens.default.as_deref(), Some("weak"));
        assert_eq!(agent.tls.https.ca_file, Some("/own".into()));
        assert_eq!(warnings.len(), 4, "{warnings:?}");
        assert!(!warnings.concat().contains("strong"));
    }
}

#[test]
fn an_old_name_or_an_empty_value_opens_no_acls() {
    let deny = r#"acl { enabled = true, default_policy = "deny" }"#;
    for files in [
        &[deny, r#"acl_default_policy = "allow""#][..],
        &[r#"acl { enabled = true, default_policy = "allow" }"#, r#"acl_default_policy = "deny""#],
        &[r#"acl_default_policy = "deny", acl { enabled = true, default_policy = "" }"#],
    ] {
        assert!(plan(files).agent.access.switch.unwrap().denies, "{files:?}");
    }
    let off = plan(&[r#"acl_datacenter = "dc1", acl { enabled = false }"#]);
    assert!(off.warnings[0].starts_with("ACLs are off because of acl.enabled"));
}

#[test]
fn one_old_key_makes_an_exception_from_verify_incoming_and_two_do_not() {
    let old = "verify_incoming = true, verify_incoming_https = false, verify_incoming_rpc = false";
    let Plan { agent, warnings, .. } = plan(&[old]);
    assert!(agent.tls.https.verify_incoming && agent.tls.servers.verify_incoming);
    assert!(warnings[0].contains("verify_incoming_https has no effect"), "{warnings:?}");
    for (port, want) in [("https", (false, true)), ("rpc", (true, false))] {
        let one = format!("verify_incoming = true, verify_incoming_{port} = false");
        let Plan { agent, warnings, .. } = plan(&[&one]);
        assert_eq!((agent.tls.https.verify_incoming, agent.tls.servers.verify_incoming), want);
        assert!(warnings[0].contains("admits clients without a certificate"), "{warnings:?}");
    }
    let new = plan(&["verify_incoming = true, tls { https { verify_incoming = false } }"]);
    assert!(!new.agent.tls.https.verify_incoming && new.warnings.is_empty());
}

#[test]
fn a_section_does_not_hide_a_stricter_setting() {
    let off = "tls { internal_rpc { verify_server_hostname = false } }";
    assert!(plan(&[off, "verify_server_hostname = true"]).agent.tls.servers.verify_server_hostname);
    let on = "tls { defaults { verify_server_hostname = true } }";
    let Plan { agent, warnings, .. } = plan(&["verify_server_hostname = false", on]);
    assert!(agent.tls.servers.verify_server_hostname && agent.tls.servers.verify_outgoing);
    assert!(warnings[0].contains("verify_server_hostname has no effect"), "{warnings:?}");
    let tls = plan(&[r#"ca_file = "/wide", tls { https { ca_file = "", ca_path = "/own" } }"#]);
    assert_eq!(tls.agent.tls.https.ca_file, None);
    let client = plan(&[r#"ca_file = "/c", auto_encrypt { tls = true }"#]);
    assert!(client.warnings[0].contains("set verify_server_hostname"));
}

#[test]
fn a_value_that_a_later_file_replaces_gives_a_warning() {
    let [few, more] =
        ["127.0.0.2", "127.0.0.2 127.0.0.3"].map(|all| format!("addresses {{ dns = {all:?} }}"));
    let want = "0.hcl: line 1, column 13: addresses.dns has no effect: addresses.dns in 1.hcl \
                overrides it (set it in one place only)";
    assert_eq!(plan(&[&more, &few]).warnings, [want]);
    assert_eq!(plan(&[&few, &few, &more]).warnings, [""; 0]);
    assert_eq!(plan(&["ui = true", r#"ui = "true""#]).warnings, [""; 0]);
}

#[test]
fn the_files_for_quorate_override_those_of_consul_without_a_warning() {
    let mut s = Settings::default();
    let mut warnings = |path: &str| {
        let text = format!("data_dir = {path:?}, log_file = {path:?}, pid_file = {path:?}");
        s.add_text(path.as_ref(), Format::Hcl, &text).unwrap();
        let host = addr::tests::host(&[("eth0", "10.0.0.9/8")]);
        let all = Plan::new(Mode::Normal, s.clone(), &host).unwrap().warnings;
        all.iter().filter(|warning| warning.contains("in one place only")).count()
    };
    assert_eq!(warnings("/etc/consul.d/consul.hcl"), 0);
    assert_eq!(warnings("/etc/quorate-consul.d/00-agent.hcl"), 0);
    assert_eq!(warnings("/etc/quorate-consul.d/own.hcl"), 3);
}
