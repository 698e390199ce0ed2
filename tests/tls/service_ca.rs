//! Tests the service CA with a company's own keys and chains, and the files that
//! `quorate certificate` writes.

use std::{
    fs,
    os::unix::fs::{lchown, symlink},
    process::Command,
    time::Duration,
};

use serde_json::{Value, json};

use crate::{
    mesh::intentions::{ask, get, is_accepted},
    support::{Agent, Lab, binary, eventually, lab, quorate, require},
};

const SOON: Duration = Duration::from_secs(30);
const CA: &str = "-addext basicConstraints=critical,CA:TRUE -addext keyUsage=keyCertSign";
const P256: &str = "-newkey ec -pkeyopt ec_paramgen_curve:P-256";

/// Runs openssl in the directory of the test.
pub(crate) fn openssl(lab: &Lab, words: &str) -> String {
    let mut command = Command::new("openssl");
    let out = command.current_dir(lab.path(".")).args(words.split_whitespace()).output().unwrap();
    assert!(out.status.success(), "{words}: {}", String::from_utf8_lossy(&out.stderr));
    String::from_utf8_lossy(&out.stdout).into_owned()
}

fn read(lab: &Lab, name: &str) -> String {
    fs::read_to_string(lab.path(name)).unwrap()
}

/// Creates a CA with `openssl req` in the files `NAME.crt` and `NAME.key`. Returns the certificate
/// and the key as PEM.
fn make_ca(lab: &Lab, name: &str, options: &str) -> [String; 2] {
    lab.write("empty.cnf", "[req]\ndistinguished_name = none\n[none]\n");
    let files = format!("-keyout {name}.key -out {name}.crt");
    openssl(lab, &format!("req -config empty.cnf -x509 -nodes -days 90 {files} {options}"));
    ["crt", "key"].map(|end| read(lab, &format!("{name}.{end}")))
}

fn server(lab: &Lab, settings: &str) -> Agent {
    let agent = lab.agent("one", "127.0.0.11").server().arg(format!("-hcl={settings}")).start();
    eventually("it signs", SOON, || get(&agent, "/v1/agent/connect/ca/leaf/web").0 == 200);
    agent
}

fn set_ca(agent: &Agent, certificate: &str, key: &str) -> (u16, Value) {
    let config = json!({ "Config": { "RootCert": certificate, "PrivateKey": key } });
    ask(agent, "PUT", "/v1/connect/ca/configuration", &config)
}

fn write_files(lab: &Lab, agent: &Agent, dir: &str) -> String {
    let out = format!("-out={}", lab.path(dir).display());
    agent.run(&["certificate", "web", "-once", &out]).stderr
}

/// Configures a new CA. Returns the previous `ca.crt`, and the first `web.crt` from the new CA.
fn rotate(lab: &Lab, agent: &Agent, certificate: &str, key: &str) -> (String, String) {
    let files = || {
        assert_eq!(write_files(lab, agent, "tls"), "");
        (read(lab, "tls/ca.crt"), read(lab, "tls/web.crt"))
    };
    let (old_cas, old) = files();
    let set = set_ca(agent, certificate, key);
    assert_eq!(set.0, 200, "{set:?}\n{certificate}");
    eventually("the new CA signs", SOON, || files().1 != old);
    (old_cas, files().1)
}

#[test]
#[ignore = "needs openssl"]
fn every_form_of_key_signs_for_services_and_agents() {
    let Some(lab) = lab!() else { return };
    require(&["openssl"]);
    let agent = server(&lab, "");
    let curve = |name| format!("-newkey ec -pkeyopt ec_paramgen_curve:{name}");
    for (options, subject, conversion, bits) in [
        (curve("P-256"), "/CN=sec1", "ec", 256),
        (curve("P-256"), "/CN=half", "ec -no_public", 256),
        (curve("P-384"), "/DC=com/DC=example/OU=a/OU=b/CN=directory", "ec", 384),
        (curve("P-521"), "/O=no-common-name", "pkey", 521),
        (
            "-newkey rsa:2048".into(),
            "/CN=pkcs1/emailAddress=a@example.com",
            "pkey -traditional",
            2048,
        ),
        ("-newkey ed25519 -multivalue-rdn".into(), "/O=a+CN=edwards", "pkey", 256),
    ] {
        let [certificate, _] = make_ca(&lab, "ca", &format!("{options} -subj {subject} {CA}"));
        let key = openssl(&lab, &format!("{conversion} -in ca.key"));
        // The key and the certificate in one file, with a BOM and CRLF line ends as from Windows.
        let both = format!("\u{feff}{key}{}", certificate.trim()).replace('\n', "\r\n");
        let (old_cas, leaf) = rotate(&lab, &agent, &both, &both);
        assert!(is_accepted(&lab, &leaf, &certificate), "{subject}");
        assert!(is_accepted(&lab, &leaf, &old_cas), "{subject}");
        let roots = get(&agent, "/v1/connect/ca/roots").1;
        let active = roots["Roots"].as_array().unwrap().last().unwrap();
        assert_eq!(
            (&active["RootCert"], &active["PrivateKeyBits"]),
            (&json!(certificate), &json!(bits))
        );
        assert!(!get(&agent, "/v1/connect/ca/configuration").1.to_string().contains("PRIVATE"));

        let file = lab.write("both.pem", &both);
        let mut create = Command::new(crate::support::binary::path());
        create.args(["tls", "cert", "create", "-server", "-ca=both.pem", "-key=both.pem"]);
        let out = create.current_dir(file.parent().unwrap()).output().unwrap();
        assert!(out.status.success(), "{subject}: {out:?}");
        let settings = json!({
            "server": true, "data_dir": lab.path("data"), "auto_encrypt": { "allow_tls": true },
            "encrypt": quorate(&["keygen"]).stdout.trim(),
            "connect": { "ca_config": { "root_cert": both, "private_key": both } },
        });
        let file = lab.write("agent.json", &settings.to_string());
        let out = quorate(&["validate", &file.display().to_string()]);
        assert_eq!(out.code, Some(0), "{subject}: {}", out.stderr);
    }
}

#[test]
#[ignore = "needs openssl"]
fn the_command_reads_der_and_pkcs12_and_errors_name_other_forms() {
    let Some(lab) = lab!() else { return };
    require(&["openssl"]);
    let agent = server(&lab, "");
    let hours = json!({ "Config": { "LeafCertTTL": "5h" } });
    assert_eq!(ask(&agent, "PUT", "/v1/connect/ca/configuration", &hours).0, 200);
    lab.write("password", "s3cret\r\n");
    let make = || {
        let [certificate, _] = make_ca(&lab, "ca", &format!("-subj /CN=ca {P256} {CA}"));
        let export = "pkcs12 -export -in ca.crt -inkey ca.key -passout";
        for words in [
            "pkey -in ca.key -outform DER -out key.der",
            "x509 -in ca.crt -outform DER -out ca.der",
            "pkcs8 -topk8 -in ca.key -passout pass:s3cret -outform DER -out locked.der",
            "crl2pkcs7 -nocrl -certfile ca.crt -outform DER -out ca.p7b",
            &format!("{export} pass:s3cret -keypbe aes-256-cbc -certpbe aes-256-cbc -out ca.p12"),
            &format!("{export} pass: -keypbe PBE-SHA1-3DES -certpbe PBE-SHA1-3DES -out old.p12"),
            "base64 -in ca.p12 -out p12.txt",
            "base64 -in key.der -out key.txt",
        ] {
            openssl(&lab, words);
        }
        certificate
    };
    let set = |flags: &str| {
        let flags = flags.replace('=', &format!("={}/", lab.path(".").display()));
        let words = ["connect", "ca", "set-config"].into_iter().chain(flags.split(' '));
        agent.run(&words.collect::<Vec<_>>())
    };
    let mut certificate = String::new();
    for flags in [
        "-private-key=ca.key -root-cert=ca.crt",
        "-private-key=key.der -root-cert=ca.der",
        "-private-key=ca.p12 -password-file=password",
        "-private-key=p12.txt -password-file=password",
    ] {
        certificate = make();
        assert_eq!(set(flags).stderr, "", "{flags}");
        eventually(flags, SOON, || {
            let roots = get(&agent, "/v1/connect/ca/roots").1;
            roots["Roots"].as_array().unwrap().last().unwrap()["RootCert"] == certificate
        });
    }
    let config = get(&agent, "/v1/connect/ca/configuration").1;
    assert!(config["Config"]["LeafCertTTL"] == "5h" && !config.to_string().contains("PRIVATE"));
    for (flags, want) in [
        ("-private-key=ca.p12", "with another password"),
        ("-private-key=old.p12", "openssl pkcs12 -legacy"),
        ("-private-key=locked.der -root-cert=ca.crt", "decrypt it with 'openssl pkey"),
        ("-private-key=ca.key -root-cert=ca.p7b", "is PKCS#7; convert it with 'openssl pkcs7"),
        ("-private-key=password", "is not PEM, DER or PKCS#12"),
        ("-root-cert=ca.crt", "need -private-key"),
    ] {
        let out = set(flags);
        assert!(out.code == Some(1) && out.stderr.contains(want), "{flags}: {}", out.stderr);
    }
    for (file, want) in [("p12.txt", "is PKCS#12"), ("key.txt", "base64"), ("key.der", "binary")] {
        let key = String::from_utf8_lossy(&fs::read(lab.path(file)).unwrap()).into_owned();
        let (status, why) = set_ca(&agent, &certificate, &key);
        assert!(status >= 400 && why.to_string().contains(want), "{file}: {why}");
    }
}

#[test]
#[ignore = "needs openssl"]
fn a_ca_that_clients_would_refuse_is_refused() {
    let Some(lab) = lab!() else { return };
    require(&["openssl"]);
    let agent = server(&lab, "");
    let make = |options: &str| make_ca(&lab, "ca", &format!("-subj /CN=ca {options}"));
    let [good, _] = make(&format!("{P256} {CA}"));
    let encrypted = openssl(&lab, "pkey -in ca.key -aes128 -passout pass:secret");
    let limited = "-addext nameConstraints=permitted;DNS:example.com";
    let own = net_tokio::certificates::tls::new_key().unwrap();
    let mut expired = net_tokio::certificates::tls::for_authority("old", Duration::ZERO).unwrap();
    expired.not_after -= Duration::from_secs(60);
    let before = get(&agent, "/v1/connect/ca/roots");
    for ([certificate, key], want) in [
        ([good.clone(), encrypted], "encrypted with a password"),
        ([good.clone(), own.serialize_pem()], "belongs to none"),
        ([good.repeat(200), own.serialize_pem()], "more than 65536 bytes"),
        ([expired.self_signed(&own).unwrap().pem(), own.serialize_pem()], "is only valid from"),
        (make(&format!("-newkey rsa:1024 {CA}")), "2048 to 4096 bits"),
        (make(&format!("{P256} -addext basicConstraints=CA:FALSE")), "is not that of a CA"),
        (make(&format!("{P256} {CA} {limited}")), "name constraints"),
    ] {
        let (status, why) = set_ca(&agent, &certificate, &key);
        assert!(status >= 400 && why.to_string().contains(want), "{want}: {why}");
    }
    assert_eq!(get(&agent, "/v1/connect/ca/roots"), before);
}

/// The certificate chain that Java's `keytool` reads from `web.p12`, which is what a Java server
/// would present.
fn java_chain(lab: &Lab) -> String {
    let mut list = Command::new("keytool");
    list.args(["-list", "-rfc", "-alias", "web", "-storepass", "changeit", "-keystore"]);
    String::from_utf8(list.arg(lab.path("tls/web.p12")).output().unwrap().stdout).unwrap()
}

#[test]
#[ignore = "needs openssl and Java's keytool"]
fn clients_of_the_old_ca_and_of_the_company_accept_a_rotated_chain() {
    let Some(lab) = lab!() else { return };
    require(&["openssl", "keytool"]);
    let agent = server(&lab, "");
    let make = |name: &str, parent: &str| {
        let parent = match parent {
            "" => String::new(),
            _ => format!("-CA {parent}.crt -CAkey {parent}.key"),
        };
        make_ca(&lab, name, &format!("{P256} -subj /CN={name} {CA} {parent}"))
    };
    let [plain, plain_key] = make("plain", "");
    let [root, _] = make("root", "");
    let [middle, _] = make("middle", "root");
    let [first, first_key] = make("a", "middle");
    let [second, second_key] = make("b", "middle");
    for (bundle, key, anchor) in [
        (plain.clone(), plain_key, &plain),
        (format!("{root}{first}{middle}"), first_key, &root),
        (format!("{second}{middle}{root}"), second_key, &root),
    ] {
        let (old_cas, leaf) = rotate(&lab, &agent, &bundle, &key);
        for chain in [leaf, java_chain(&lab)] {
            for known in [&old_cas, anchor, &read(&lab, "tls/ca.crt")] {
                assert!(is_accepted(&lab, &chain, known), "{chain}\n{known}");
            }
        }
    }
}

#[test]
#[ignore = "needs openssl"]
fn no_agent_passes_for_a_service() {
    let Some(lab) = lab!() else { return };
    require(&["openssl"]);
    let key = quorate(&["keygen"]).stdout.trim().to_owned();
    let names = r#"dns_san = ["db.service.consul", "db.service.other", "one.example.com"]"#;
    let settings = format!("auto_encrypt {{ allow_tls = true {names} }} alt_domain = \"other\"");
    let agent = server(&lab, &format!("encrypt = \"{key}\" {settings}"));
    agent.line("\"db.service.consul\" has no effect", SOON);
    let roots = |more: &str| agent.get(&format!("/v1/connect/ca/roots?pem=true{more}")).body;
    eventually("it has a certificate", SOON, || roots("").matches("BEGIN").count() == 2);
    assert_eq!(write_files(&lab, &agent, "tls"), "");
    let cas = read(&lab, "tls/ca.crt");
    assert_eq!((cas.matches("BEGIN").count(), &cas), (1, &roots("&services-only")));
    let own = lab.agent("one", "127.0.0.11").data().join("certificates.pem");
    let own = fs::read_to_string(own).unwrap();
    assert!(is_accepted(&lab, &own, &roots("")) && !is_accepted(&lab, &own, &cas));
    let names = openssl(&lab, "x509 -in chain.pem -noout -ext subjectAltName");
    assert!(names.contains("one.example.com") && !names.contains("db."), "{names}");
}

#[test]
fn links_in_the_directory_make_the_command_touch_nothing_else() {
    let Some(lab) = lab!() else { return };
    let agent = server(&lab, "");
    let count = |dir: &str| fs::read_dir(lab.path(dir)).unwrap().count();
    for _ in 0..2 {
        assert_eq!(write_files(&lab, &agent, "a/tls"), "");
        assert_eq!(count("a/tls"), 7, "five files, a directory, and the link to it");
    }
    let kept = ["other/ca.crt", "a/tls/sub/ca.crt", "a/tls/.web-2/ca.crt", "a/tls/.web-2/more"];
    for path in kept.map(|name| lab.path(name)) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "data").unwrap();
    }
    let link = |target: &str, name: &str| {
        let _ = fs::remove_file(lab.path(name));
        symlink(target, lab.path(name)).unwrap();
    };
    link("../../other", "a/tls/.web-1");
    for target in [&*lab.path("other").to_string_lossy(), "sub", ".web-1", ".web-2", ".web-2/.."] {
        link(target, "a/tls/.web");
        link("../../other/ca.crt", "a/tls/web.key");
        assert_eq!(write_files(&lab, &agent, "a/tls"), "");
        assert!(read(&lab, "a/tls/web.key").contains("PRIVATE KEY"));
    }
    link("a/tls", "own");
    assert_eq!(write_files(&lab, &agent, "own"), "");
    link("loop", "loop");
    assert!(write_files(&lab, &agent, "loop").contains("cannot write to"));
    assert_eq!(
        (kept.map(|name| read(&lab, name)), count("other")),
        (["data"; 4].map(String::from), 1)
    );
}

#[test]
#[ignore = "needs root"]
fn no_files_are_written_through_a_link_of_another_user() {
    let Some(lab) = lab!() else { return };
    fs::create_dir(lab.path("other")).unwrap();
    symlink("other", lab.path("foreign")).unwrap();
    lchown(lab.path("foreign"), Some(1001), None).expect("only root can give a link away");
    let agent = server(&lab, "");
    for dir in ["foreign", "foreign/below"] {
        assert!(write_files(&lab, &agent, dir).contains("user 1001 controls"), "{dir}");
    }
    assert_eq!(fs::read_dir(lab.path("other")).unwrap().count(), 0);
}

#[test]
fn an_operators_own_ca_is_not_replaced_by_accident() {
    const PATH: &str = "/v1/connect/ca/configuration";
    let Some(lab) = lab!() else { return };
    let agent = server(&lab, "");
    let mut create = Command::new(binary::path());
    create.current_dir(lab.path(".")).args(["tls", "ca", "create"]).output().unwrap();
    let own = read(&lab, "consul-agent-ca.pem");
    fs::create_dir(lab.path("tls")).unwrap();
    lab.write("tls/ca.crt", &own);
    assert!(write_files(&lab, &agent, "tls").contains("ca.crt stays as it is"));
    assert_eq!(read(&lab, "tls/ca.crt"), own);

    let mut outdated = get(&agent, PATH).1;
    assert_eq!(set_ca(&agent, &own, &read(&lab, "consul-agent-ca-key.pem")).0, 200);
    assert_eq!(ask(&agent, "PUT", PATH, &outdated).0, 500);
    let current = get(&agent, PATH).1;
    assert!(current["Config"]["RootCert"].as_str().unwrap().contains("CERTIFICATE"));
    outdated["ModifyIndex"] = current["ModifyIndex"].clone();
    assert_eq!(ask(&agent, "PUT", PATH, &outdated).0, 200);
}
