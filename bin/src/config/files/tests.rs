//! Tests of merging, and of the errors for wrong files.

use std::time::Duration;

use super::*;

fn file(settings: &mut Settings, text: &str) -> Result<(), ConfigError> {
    settings.add_text(Path::new("a.json"), Format::Json, text)
}

fn hcl(text: &str) -> Result<Settings, ConfigError> {
    let mut s = Settings::default();
    s.add_text(Path::new("a.hcl"), Format::Hcl, text).map(|()| s)
}

fn refused(text: &str) -> String {
    file(&mut Settings::default(), text).unwrap_err().to_string()
}

#[test]
fn later_values_replace_earlier_ones_and_lists_are_joined() {
    let mut s = Settings::default();
    file(&mut s, r#"{"node_name":"a","start_join":["1.1.1.1"],"node_meta":{"x":"1","y":"1"}}"#)
        .unwrap();
    file(&mut s, r#"{"node_name":"b","start_join":["2.2.2.2"],"node_meta":{"x":"2"}}"#).unwrap();
    s.add_flag("node", "node_name", "c").unwrap();
    s.add_flag("join", "start_join", "3.3.3.3").unwrap();
    s.add_flag("node-meta", "node_meta", "y:z:3").unwrap();
    assert_eq!(s.node_name.as_deref(), Some("c"));
    assert_eq!(s.agent.pool.start_join, ["1.1.1.1", "2.2.2.2", "3.3.3.3"]);
    let meta: Vec<_> = s.node_meta.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
    assert_eq!(meta, [("x", "2"), ("y", "z:3")]);
}

#[test]
fn keys_in_sections_are_read() {
    let mut s = Settings::default();
    file(
        &mut s,
        r#"{"ports":{"dns":53,"http":-1},"addresses":{"http":"0.0.0.0"},
            "dns_config":{"node_ttl":"5s","soa":{"min_ttl":30}},"retry_interval":"1m"}"#,
    )
    .unwrap();
    assert_eq!((s.dns_port, s.http_port, s.server_port), (Some(53), Some(-1), None));
    assert_eq!(s.http_addr.as_deref(), Some("0.0.0.0"));
    assert_eq!(s.node_ttl, Duration::from_secs(5));
    assert_eq!(s.agent.dns.soa.min_ttl_s, 30);
    assert_eq!(s.agent.pool.retry_interval, Duration::from_secs(60));
}

#[test]
fn settings_without_effect_are_listed_once() {
    let mut s = Settings::default();
    file(
        &mut s,
        r#"{"connect":{"enabled":false},"ports":{"expose_min_port":8503,"rpc":-1},
            "disable_update_check":true,"service":{"name":"web"},"service":{"name":"db"},
            "performance":null,"ui_dir":"","disable_remote_exec":false}"#,
    )
    .unwrap();
    s.add_flag("ui-dir", "ui_dir", "/x").unwrap();
    s.add_flag("enable-script-checks", "enable_script_checks", "false").unwrap();
    let names: Vec<_> = s.idle.iter().flat_map(|(_, names)| names).collect();
    assert_eq!(
        names,
        ["connect.enabled", "ports.expose_min_port", "disable_remote_exec", "-ui-dir"]
    );
}

#[test]
fn settings_that_restrict_access_are_found() {
    let found = |text: &str| {
        let s = hcl(text).unwrap();
        s.protections.into_values().flatten().collect::<Vec<_>>().join(", ")
    };
    for (text, want) in [
        ("\n auto_config { enabled = true }", "auto_config.enabled (a.hcl: line 2, column 16)"),
        ("Partition = \"true\"", "partition (a.hcl: line 1, column 1)"),
        ("auto_config { enabled = false }", ""),
        ("verify_incoming = true partition = \"default\"", ""),
        ("partition = \"team-a\"", "partition (a.hcl: line 1, column 1)"),
        ("auto_config { enabled = true } auto_config { enabled = false }", ""),
    ] {
        assert_eq!(found(text), want, "{text}");
    }
}

#[test]
fn hcl_means_the_same_as_json() {
    for (text, json) in [
        (
            "server = true\nports {\n http = 8500\n dns = 53\n}",
            r#""server":true,"ports":{"http":8500,"dns":53}"#,
        ),
        ("\"server\" = true \"ports\" { \"http\" = 1 }", r#""server":true,"ports":{"http":1}"#),
        ("{\n \"server\": true,\n \"domain\": \"x\",\n}", r#""server":true,"domain":"x""#),
        ("ports { http = 8500, dns = 53 }", r#""ports":{"http":8500,"dns":53}"#),
        ("ports { http = 1 } ports = [{ dns = 2 }]", r#""ports":{"http":1,"dns":2}"#),
        ("dns_config \"soa\" { retry = 2 }", r#""dns_config":{"soa":{"retry":2}}"#),
        ("retry_join = [\"a\"] retry_join = [[\"b\"]]", r#""retry_join":["a","b"]"#),
        (
            "retry_join = \"a\" recursor = \"8.8.8.8\"",
            r#""retry_join":["a"],"recursors":["8.8.8.8"]"#,
        ),
        ("serf_lan_bind = \"10.0.0.1\"", r#""serf_lan":"10.0.0.1""#),
        (
            "http_api_response_headers { X-A = \"b\" }",
            r#""http_config":{"response_headers":{"X-A":"b"}}"#,
        ),
        ("log_level = <<EOF\nINFO\nEOF\n", r#""log_level":"INFO""#),
        ("Server = \"true\" Data_Dir = [\"/d\"]", r#""server":true,"data_dir":"/d""#),
        ("protocol = 0x2 ports { dns = 5.3e1 }", r#""protocol":2,"ports":{"dns":53}"#),
        ("node_name = \"${HOSTNAME}\"", r#""node_name":"${HOSTNAME}""#),
        ("node_meta { \"rack-1\" = \"a\" b_c = \"d\" }", r#""node_meta":{"rack-1":"a","b_c":"d"}"#),
        (
            "service { name = \"a\" check { ttl = \"1s\" } } service { name = \"b\" }",
            r#""service":[{"name":"a","checks":[{"ttl":"1s"}]},{"name":"b"}]"#,
        ),
    ] {
        let mut want = Settings::default();
        file(&mut want, &format!("{{{json}}}")).unwrap();
        // HCL and JSON must give the same settings, apart from the positions in the file.
        let got = Settings { defined: want.defined.clone(), ..hcl(text).unwrap() };
        assert_eq!(format!("{got:?}"), format!("{want:?}"), "{text}");
    }
}

#[test]
fn errors_in_json_name_the_place_and_the_key() {
    for (text, want) in [
        (r#"{"node_nme": "x"}"#, "2: unknown key 'node_nme' (did you mean 'node_name'?)"),
        (
            r#"{"banana": 1}"#,
            "2: unknown key 'banana'; Consul does not have it either, so correct or remove it",
        ),
        (r#"{"ports": {"htp": 1}}"#, "12: unknown key 'ports.htp' (did you mean 'ports.http'?)"),
        (r#"{"server": "yes"}"#, "2: server must be true or false, not another string"),
        (
            r#"{"ports": {"dns": 1.5}}"#,
            "12: ports.dns must be a whole number, not a number with a fraction",
        ),
        (r#"{"ports": 3}"#, "2: ports must be an object, not a whole number"),
        (r#"{"retry_join": ["a", 2]}"#, "2: retry_join[1] must be a string, not a whole number"),
        (r#"{"node_meta": {"a": 2}}"#, "16: node_meta.a must be a string, not a whole number"),
        (
            r#"{"retry_interval": "soon"}"#,
            "2: retry_interval must be a duration in a string, such as \"30s\", not another \
             string",
        ),
        (r#"{"retry_max": -1}"#, "2: retry_max must be 0 or a larger whole number, not -1"),
        ("[]", "1: the whole file must be an object, not a list"),
    ] {
        assert_eq!(refused(text), format!("a.json: line 1, column {want}"));
    }
    assert_eq!(refused("{\n  \"é\" 1\n}"), "a.json: line 2, column 7: expected ':', found '1'");
}

#[test]
fn errors_in_hcl_name_the_place_and_the_key() {
    for (text, want) in [
        ("\nservr = true", "line 2, column 1: unknown key 'servr' (did you mean 'server'?)"),
        ("http = 1", "line 1, column 1: unknown key 'http' (did you mean 'ports.http'?)"),
        (
            "service \"web\" {\n port = 80\n}",
            "line 1, column 9: unknown key 'service.web'; if it is a name",
        ),
        ("ports.http = 1", "line 1, column 1: 'ports.http' is not a key; write nested settings"),
        (
            "service {\n nme = \"web\"\n}",
            "line 2, column 2: unknown key 'service.nme' (did you mean 'name'?)",
        ),
        ("services = [{ check { htp = \"\" } }]", "line 1, column 23: unknown key 'check.htp'"),
        (
            "node_meta {\n \"rack-1\" = \"a\"\n rack.two = \"b\"\n}",
            "line 3, column 2: node_meta has an invalid key 'rack.two'; use letters, digits,",
        ),
        ("service = 3", "line 1, column 1: service must be an object, not a whole number"),
        ("server = yes", "line 1, column 10: write strings in double quotes: \"yes\""),
    ] {
        let got = hcl(text).unwrap_err().to_string();
        assert!(got.starts_with(&format!("a.hcl: {want}")), "{got}");
    }
}

#[test]
fn a_key_that_is_set_twice_gives_a_warning() {
    let s = hcl("server = true\nserver = false\nserver = false\nports {}\nports {}").unwrap();
    assert!(!s.server);
    assert_eq!(s.warnings, ["a.hcl: server is set twice; the last value counts"]);
}

#[test]
fn a_directory_is_read_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
    write("b.hcl", "node_name = \"b\" retry_join = [\"b\"]");
    write("a.json", r#"{"node_name":"a","retry_join":["a"]}"#);
    write("notes.txt", "server = true");
    write("empty.json", "");
    fs::create_dir_all(dir.path().join("c.hcl")).unwrap();
    std::os::unix::fs::symlink("user@host.123", dir.path().join(".#b.hcl")).unwrap();
    let mut s = Settings::default();
    s.add_path(dir.path(), None).unwrap();
    assert_eq!((s.node_name.as_deref(), s.server), (Some("b"), false));
    assert_eq!(s.agent.pool.retry_join, ["a", "b"]);
    assert!(s.warnings.len() == 1 && s.warnings[0].contains("notes.txt"), "{:?}", s.warnings);

    std::os::unix::fs::symlink("nowhere", dir.path().join("lost.hcl")).unwrap();
    let e = s.add_path(dir.path(), None).unwrap_err().to_string();
    assert!(e.contains("lost.hcl: cannot be read"), "{e}");
    fs::remove_file(dir.path().join("lost.hcl")).unwrap();
    let mut s = Settings::default();
    s.add_path(&dir.path().join("notes.txt"), Some(Format::Hcl)).unwrap();
    assert!(s.server);
    let all = s.add_path(dir.path(), Some(Format::Hcl)).map(|()| s.agent.pool.retry_join.len());
    assert_eq!(all.unwrap(), 2);
    let e = Settings::default().add_path(&dir.path().join("none"), None).unwrap_err().to_string();
    assert!(e.contains("none: cannot be read"), "{e}");
}

#[cfg(unix)]
#[test]
fn an_endless_file_is_refused() {
    let e = Settings::default().add_path(Path::new("/dev/zero"), Some(Format::Json));
    let e = e.unwrap_err().to_string();
    assert!(e.starts_with("/dev/zero: ") && e.contains("too large"), "{e}");
}

#[test]
fn errors_name_the_flag() {
    let mut s = Settings::default();
    let e = s.add_flag("http-port", "ports.http", "x").unwrap_err().to_string();
    assert_eq!(e, "-http-port: 'x' is not a whole number");
    let e = s.add_flag("node-meta", "node_meta", "a b").unwrap_err().to_string();
    assert!(e.starts_with("-node-meta: 'a b' is not key:value, with letters, digits,"), "{e}");
}

#[test]
fn an_empty_value_counts_as_not_given() {
    let mut s = hcl("node_name = \"a\" retry_interval = \"5s\" ports { http = 1 }").unwrap();
    let text = r#"{"node_name": "", "retry_interval": "", "retry_join": [""], "encrypt": "",
        "node_meta": {"rack": null}}"#;
    file(&mut s, text).unwrap();
    for (name, key) in [
        ("join", "start_join"),
        ("recursor", "recursors"),
        ("http-port", "ports.http"),
        ("node-meta", "node_meta"),
        ("allow-write-http-from", "http_config.allow_write_http_from"),
    ] {
        s.add_flag(name, key, "").unwrap();
    }
    // Apart from the recorded positions, the settings are still the defaults.
    s.defined = Settings::default().defined;
    assert_eq!(format!("{s:?}"), format!("{:?}", Settings::default()));
    s.add_flag("node-meta", "node_meta", "alone").unwrap();
    assert_eq!(s.node_meta, [("alone".to_owned(), String::new())]);
}

#[test]
fn the_warning_about_a_variable_shows_no_secret() {
    let s = hcl(r#"acl { tokens { default = "a$b" } }"#).unwrap();
    assert!(s.warnings[0].starts_with("acl.tokens.default is taken literally: <hidden> ("));
}

#[test]
fn variables_are_taken_literally() {
    let s = hcl("node_name = \"${HOST}\" start_join = [\"$SERVER\"] domain = \"a$\"").unwrap();
    assert_eq!(s.node_name.as_deref(), Some("${HOST}"));
    let starts: Vec<&str> = s.warnings.iter().filter_map(|w| w.split(" (").next()).collect();
    let want = ["node_name is taken literally: ${HOST}", "start_join is taken literally: $SERVER"];
    assert_eq!(starts, want);
}

#[test]
fn files_from_other_editors() {
    let dir = tempfile::tempdir().unwrap();
    let text = "node_name = \"Zürich\"\r\nserver = true\r\n";
    let utf16 = |mark: u16, of: fn(u16) -> [u8; 2]| {
        let units = [mark].into_iter().chain(text.encode_utf16());
        units.flat_map(of).collect::<Vec<u8>>()
    };
    for (name, bytes) in [
        ("mark.hcl", format!("\u{feff}{text}").into_bytes()),
        ("little.hcl", utf16(0xfeff, u16::to_le_bytes)),
        ("big.HCL", utf16(0xfeff, u16::to_be_bytes)),
        ("old.hcl", format!("# a comment\r{}", text.replace("\r\n", "\r")).into_bytes()),
    ] {
        let path = dir.path().join(name);
        fs::write(&path, bytes).unwrap();
        let mut s = Settings::default();
        s.add_path(&path, None).unwrap();
        assert_eq!((s.node_name.as_deref(), s.server), (Some("Zürich"), true), "{name}");
    }
    let path = dir.path().join("latin1.hcl");
    fs::write(&path, b"server = true\nnode_name = \"Z\xfcrich\"").unwrap();
    let e = Settings::default().add_path(&path, None).unwrap_err().to_string();
    assert!(
        e.ends_with("line 2, column 15: the text is not valid UTF-8; save the file as UTF-8"),
        "{e}"
    );
}
