//! Tests of the command line that need no running agent: exit codes and messages.

use std::process::{Command, Output};

use tokio::net::TcpSocket;

use crate::support::lab;

fn quorate(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_quorate"))
        .args(args)
        .env_remove("CONSUL_HTTP_ADDR")
        .env_remove("QUORATE_HTTP_ADDR")
        .output()
        .expect("the program starts")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("UTF-8")
}

/// Runs `quorate`, and returns its exit code, standard output and standard error.
fn run(args: &[&str]) -> (Option<i32>, String, String) {
    let out = quorate(args);
    (out.status.code(), text(&out.stdout), text(&out.stderr))
}

/// Starts an agent that must fail. Returns the line on standard error.
fn refused(args: &[&str]) -> String {
    let mut all = vec!["agent"];
    all.extend(args);
    let (code, out, err) = run(&all);
    assert_eq!((code, out.as_str()), (Some(1), ""), "{args:?}: {err}");
    let line = err.trim_end();
    assert!(!line.contains('\n'), "{args:?}: {err}");
    line.strip_prefix("==> ").unwrap_or_else(|| panic!("{args:?}: {err}")).to_owned()
}

/// An address that refuses connections. No other process can take it while the socket exists.
fn refusing_addr() -> (TcpSocket, String) {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind("127.0.0.1:0".parse().expect("an address")).expect("a free port");
    let addr = socket.local_addr().expect("bound").to_string();
    (socket, addr)
}

#[test]
fn missing_and_unknown_commands_print_the_usage_and_exit_with_127() {
    let Some(_lab) = lab!() else { return };
    for args in [&[][..], &["frobnicate"], &["-frobnicate"]] {
        let (code, out, err) = run(args);
        assert_eq!((code, out.as_str()), (Some(127), ""), "{args:?}");
        assert!(err.contains("Usage: quorate") && err.contains("force-leave"), "{err}");
    }
    assert!(run(&["membrs"]).2.contains("did you mean members?"));
    assert!(run(&["catalgo"]).2.contains("did you mean catalog?"));
    let missing = "'exec' exists in Consul, but not in this version of quorate\n";
    assert_eq!(run(&["exec", "-node=web"]), (Some(127), String::new(), missing.to_owned()));
}

#[test]
fn help_and_version_exit_with_0() {
    let Some(_lab) = lab!() else { return };
    for args in [&["-h"][..], &["--help"], &["agent", "-h"], &["members", "--help"]] {
        let (code, out, err) = run(args);
        assert_eq!((code, err.as_str()), (Some(0), ""), "{args:?}");
        assert!(out.starts_with("Usage: quorate"), "{out}");
    }
    for help in ["--help", "help"] {
        assert_eq!(run(&[help, "members"]), run(&["members", "-h"]));
    }
    let token = run(&["acl", "token", "-h"]);
    assert_eq!(token, (Some(0), run(&["acl", "token"]).2, String::new()));
    assert!(token.1.contains("    acl token create ") && !token.1.contains("policy"), "{token:?}");
    for arg in ["version", "-v", "-version", "--version"] {
        let (code, out, _) = run(&[arg]);
        assert_eq!(code, Some(0), "{arg}");
        // Scripts parse the first line. The second names the commit, so a build without Git lacks
        // it.
        let lines: Vec<&str> = out.lines().collect();
        assert_eq!(lines[0], concat!("Quorate v", env!("CARGO_PKG_VERSION")));
        assert!(lines[1..].iter().all(|line| line.starts_with("Revision ")), "{out}");
    }
    let json = run(&["version", "-format=json"]).1;
    assert!(json.contains(concat!("\"Version\": \"", env!("CARGO_PKG_VERSION"), "\"")), "{json}");
}

/// Finds every command by walking the tree of shell completions, and checks its `-help` output.
#[test]
fn every_group_and_command_has_help_with_an_example() {
    let Some(_lab) = lab!() else { return };
    let mut groups = vec![Vec::<String>::new()];
    let mut commands = 0;
    while let Some(words) = groups.pop() {
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let (code, help, _) = run(&[&words[..], &["-help"]].concat());
        assert_eq!(code, Some(0), "{words:?}");
        assert!(help.lines().all(|line| line.len() <= 80), "{help}");
        assert!(words.is_empty() || help.contains("\nExamples:\n    "), "{help}");
        if !help.contains(" <command> [flags]\n") {
            commands += 1;
            continue;
        }
        // The help of a command group must fit a terminal of 24 lines, together with the two lines
        // of an "Unknown command" error and the prompt.
        assert!(help.lines().count() <= 21, "{help}");
        for line in run(&[&["completion", "next"], &words[..], &[""]].concat()).1.lines() {
            let (word, summary) = line.split_once('\t').expect("a word and its summary");
            assert!(help.contains(&format!(" {word}")) && !summary.is_empty(), "{line}: {help}");
            groups.push(words.iter().chain([&word]).map(ToString::to_string).collect());
        }
    }
    assert!(commands > 80, "{commands}");
}

#[test]
fn wrong_flags_and_arguments_exit_with_1() {
    let Some(_lab) = lab!() else { return };
    for (args, want) in [
        (&["agent", "-nod=x"][..], "unknown flag -nod (did you mean -node?)"),
        (&["members", "-zz"], "unknown flag -zz"),
        (&["members", "now"], "unexpected arguments: now"),
        (&["agent", "-server=perhaps"], "-server: 'perhaps' is not true or false"),
        (&["acl", "token", "creat"], "creat (did you mean acl token create?)"),
        (&["operator", "raft"], "Usage: quorate "),
        (&["join"], "At least one address to join must be specified."),
        (&["force-leave"], "The name of one member must be specified."),
        (&["force-leave", "a", "b"], "The name of one member must be specified."),
        (&["completion", "tcsh"], "name one shell"),
        (&["validate"], "name at least one configuration file"),
        (&["members", "-status=("], "Error: -status is not a regular expression"),
        (&["members", "-http-addr=ftp://x"], "'ftp://x' has an unknown scheme"),
        (&["demo", "-for=long"], "Error: -for needs a number with a unit"),
    ] {
        let (code, out, err) = run(args);
        assert_eq!((code, out.as_str()), (Some(1), ""), "{args:?}: {err}");
        assert!(err.contains(want), "{args:?}: {err}");
    }
}

#[test]
fn errors_at_startup() {
    let Some(_lab) = lab!() else { return };
    let dir = tempfile::tempdir().expect("a directory");
    let data = format!("-data-dir={}", dir.path().join("data").display());
    let data = data.as_str();
    for (args, want) in [
        (&["-node=x"][..], "data_dir cannot be empty"),
        (&[data, "-bootstrap-expect=1"], "'bootstrap_expect > 0' requires 'server = true'"),
        (
            &[data, "-server", "-bootstrap", "-bootstrap-expect=3"],
            "'bootstrap_expect > 0' and 'bootstrap = true' are mutually exclusive",
        ),
        (&["-dev", "-bootstrap-expect=3"], "'bootstrap_expect > 0' not allowed in dev mode"),
        (
            &[data, "-server", "-bootstrap-expect=-1"],
            "bootstrap_expect cannot be -1. Must be greater than or equal to zero",
        ),
        (&[data, "-datacenter=a.b"], "datacenter 'a.b' is not valid"),
        (&[data, "-encrypt=x"], "encrypt has an invalid key"),
        (
            &[data, "-encrypt=AAAA"],
            "encrypt has an invalid key: the key is 3 bytes long; use 16, 24",
        ),
        (&[data, "-advertise=0.0.0.0"], "advertise_addr cannot be 0.0.0.0"),
        (&[data, "-bind=::1", "-advertise=::"], "advertise_addr cannot be ::"),
        (&[data, "-log-level=loud"], "log_level 'loud' is not valid; use trace, debug, info"),
        (&[data, "extra"], "unexpected arguments: extra"),
        (&[data, "-hcl=x"], "-hcl: line 1, column 2: expected '=' or '{' after the key"),
        (
            &[data, "-hcl=partition=\"a\" auto_config { enabled = true }"],
            "cannot start with these security settings: auto_config.enabled (-hcl: line 1, column",
        ),
        (
            &[data, "-bind=127.0.0.1", "-serf-lan-allowed-cidrs=10.0.0.0/8"],
            "serf_lan_allowed_cidrs does not contain 127.0.0.1, the address of this agent",
        ),
        (&[data, "-allow-write-http-from=a"], "http_config.allow_write_http_from 'a' is not valid"),
        (&[data, "-node-meta=a b:c"], "-node-meta: 'a b:c' is not key:value"),
        (&[data, "-syslog", "-hcl=syslog_facility=\"x\""], "syslog_facility 'x' is not valid"),
        (&[data, "-node-id=x"], "node_id 'x' is not a UUID"),
        (&[data, "-retry-interval=5"], "-retry-interval: '5' is not a duration"),
        (&[data, "-config-file=/none/x.json"], "/none/x.json: cannot be read"),
        (&[data, "-config-dir=/none"], "/none: cannot be read"),
        (&[data, "-bind=127.0.0.1", "-log-file=/dev/null/x"], "log_file /dev/null/x cannot"),
        (&[data, "-bind=127.0.0.1", "-pid-file=/dev/null/x"], "pid_file /dev/null/x cannot"),
    ] {
        let got = refused(args);
        assert!(got.starts_with(want), "{args:?}: {got}");
    }
    assert!(!dir.path().join("data").exists(), "a failed start must not create the data directory");
}

#[test]
fn errors_in_files_have_a_path_and_position() {
    let Some(_lab) = lab!() else { return };
    let dir = tempfile::tempdir().expect("a directory");
    let file = |name: &str, text: &str| {
        let path = dir.path().join(name);
        std::fs::write(&path, text).expect("written");
        path.display().to_string()
    };
    for (name, text, want) in [
        (
            "a.json",
            r#"{"node_nme": "x"}"#,
            "line 1, column 2: unknown key 'node_nme' (did you mean 'node_name'?)",
        ),
        ("b.json", "{\n \"server\": true,\n}", "line 3, column 1: remove the comma before '}'"),
        (
            "c.hcl",
            "ports {\n  dns = \"x\"\n}",
            "line 2, column 3: ports.dns must be a whole number, not a string",
        ),
        ("d.hcl", "server = yes", "line 1, column 10: write strings in double quotes"),
    ] {
        let path = file(name, text);
        let got = refused(&["-data-dir=/none", &format!("-config-file={path}")]);
        assert!(got.starts_with(&format!("{path}: {want}")), "{got}");
        let (code, out, err) = run(&["validate", &path]);
        assert_eq!((code, out.as_str()), (Some(1), ""));
        assert!(err.starts_with(&format!("Config validation failed: {path}: {want}")), "{err}");
        std::fs::remove_file(path).expect("removed");
    }
    let good = file(
        "e.json",
        r#"{"data_dir": "/x", "bind_addr": "127.0.0.1", "connect": {"enabled": false}}"#,
    );
    for path in [good.as_str(), dir.path().to_str().expect("UTF-8")] {
        let (code, out, err) = run(&["validate", path]);
        assert_eq!((code, out.as_str()), (Some(0), "Configuration is valid!\n"), "{err}");
        assert!(err.contains("without effect: connect"), "{err}");
        assert_eq!(run(&["validate", "-quiet", path]).1, "");
    }
}

#[test]
fn validate_finds_what_would_end_the_start() {
    let Some(_lab) = lab!() else { return };
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("a.hcl");
    let base = "data_dir = \"data\" bind_addr = \"127.0.0.1\"\n";
    let check = |text: &str| {
        std::fs::write(&path, text).expect("written");
        run(&["validate", dir.path().to_str().expect("UTF-8")])
    };
    for (text, want) in [
        // Even a setting that another file might supply is reported as missing.
        (String::new(), "data_dir cannot be empty"),
        ("service { name = \"a\" } service { name = \"a\" port = 1 }".into(), "has the same ID as"),
    ] {
        let (code, _, err) = check(&text);
        assert!(code == Some(1) && err.contains(want), "{text}: {err}");
    }
    for (text, want) in [
        // Only a warning, because an application may register the service later.
        ("check { name = \"a\" service_id = \"web\" ttl = \"1s\" }", "ServiceID \"web\" does not"),
        // Only a warning, because a flag of the agent may allow scripts.
        ("check { name = \"a\" args = [\"true\"] interval = \"1s\" }", "Scripts are disabled on"),
    ] {
        let (code, _, err) = check(&format!("{base}{text}"));
        assert!(code == Some(0) && err.contains(want), "{text}: {err}");
    }
    let file = path.display();
    let text = "data_dir = \"/dev/null/x\" log_file = \"FILE/log\" bind_addr = \"192.0.2.1\"";
    let (code, _, err) = check(&text.replace("FILE", &file.to_string()));
    assert_eq!(code, Some(0), "{err}");
    for want in ["/dev/null: ", "cannot listen on 192.0.2.1 ", &format!("write to {file}: ")] {
        assert!(err.contains(want), "{want}: {err}");
    }
    std::fs::rename(&path, dir.path().join("consul.conf")).expect("renamed");
    let (_, _, err) = run(&["validate", dir.path().to_str().expect("UTF-8")]);
    assert!(err.contains("data_dir cannot be empty") && err.contains("consul.conf"), "{err}");
}

#[test]
fn commands_without_a_running_agent_show_the_request() {
    let Some(_lab) = lab!() else { return };
    let (_held, addr) = refusing_addr();
    let http = format!("-http-addr={addr}");
    let dial = format!(
        "dial tcp {addr}: connect: connection refused; is an agent running there? \
         -http-addr names another one"
    );
    for (args, want) in [
        (
            &["members"][..],
            format!(
                "Error retrieving members: Get \"http://{addr}/v1/agent/members?segment=_all\": \
                 {dial}\n"
            ),
        ),
        (&["leave"], format!("Error leaving: Put \"http://{addr}/v1/agent/leave\": {dial}\n")),
        (&["info"], format!("Error querying agent: Get \"http://{addr}/v1/agent/self\": {dial}\n")),
        (
            &["join", "10.0.0.1"],
            format!(
                "Error joining address '10.0.0.1': Put \"http://{addr}/v1/agent/join/10.0.0.1\": \
                 {dial}\nFailed to join any nodes.\n"
            ),
        ),
        (
            &["force-leave", "-prune", "x"],
            format!(
                "Error force leaving: Put \"http://{addr}/v1/agent/force-leave/x?prune\": {dial}\n"
            ),
        ),
    ] {
        let mut all = vec![args[0], http.as_str()];
        all.extend(&args[1..]);
        assert_eq!(run(&all), (Some(1), String::new(), want), "{args:?}");
    }
}

#[test]
fn the_agents_address_can_be_set_in_the_environment() {
    let Some(_lab) = lab!() else { return };
    let (_held, addr) = refusing_addr();
    for (name, value) in
        [("CONSUL_HTTP_ADDR", addr.clone()), ("QUORATE_HTTP_ADDR", format!("http://{addr}"))]
    {
        let out = Command::new(env!("CARGO_BIN_EXE_quorate"))
            .arg("members")
            .env(name, value)
            .output()
            .expect("the program starts");
        assert!(text(&out.stderr).contains(&format!("http://{addr}/")), "{name}");
    }
}

#[test]
fn keys_are_random() {
    let Some(_lab) = lab!() else { return };
    let (code, key, _) = run(&["keygen"]);
    assert_eq!((code, key.trim_end().len()), (Some(0), 44));
    assert_ne!(key, run(&["keygen"]).1);
}

#[test]
fn bash_completes_flags_with_one_dash() {
    let Some(_lab) = lab!() else { return };
    let script = r#"
        eval "$("$0" completion bash)"
        COMP_WORDS=(quorate agent -dev "$1") COMP_CWORD=3
        _quorate "$0"
        echo "${COMPREPLY[*]}"
    "#;
    for (word, found) in [("-bootstrap-e", "-bootstrap-expect"), ("-until", "")] {
        let args = ["-c", script, env!("CARGO_BIN_EXE_quorate"), word];
        let out = Command::new("bash").args(args).output().expect("bash starts");
        assert_eq!((text(&out.stdout).trim_end(), text(&out.stderr).as_str()), (found, ""));
    }
    for shell in ["zsh", "fish"] {
        let (code, out, err) = run(&["completion", shell]);
        assert!(code == Some(0) && out.contains("completion next"), "{shell}: {err}");
    }
}

#[test]
fn a_closed_pipe_is_not_an_error() {
    let Some(_lab) = lab!() else { return };
    for args in [&["-h"][..], &["version"], &["keygen"], &["agent", "-h"]] {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let child = Command::new(env!("CARGO_BIN_EXE_quorate"))
            .args(args)
            .stdout(writer)
            .stderr(std::process::Stdio::piped())
            .spawn()
            .expect("the program starts");
        let out = child.wait_with_output().expect("the program ends");
        assert_eq!((out.status.code(), text(&out.stderr).as_str()), (Some(0), ""), "{args:?}");
    }
}
