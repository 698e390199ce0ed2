//! Tests of encryption (`-encrypt`): agents with another key, or without one, cannot join.

use std::{path::Path, time::Duration};

use crate::support::{Process, binary, eventually, lab, quorate, require};

const SOON: Duration = Duration::from_secs(20);

fn key() -> String {
    let out = quorate(&["keygen"]);
    assert_eq!(out.code, Some(0), "{}", out.stderr);
    out.stdout.trim().to_owned()
}

#[test]
fn agents_need_the_same_key_to_form_a_cluster() {
    let Some(lab) = lab!() else { return };
    let encrypt = format!("-encrypt={}", key());
    let one = lab.agent("agent-one", "127.0.0.10").server().arg(encrypt.as_str()).start();
    let mut two = lab.agent("agent-two", "127.0.0.11").arg(encrypt.as_str()).start();
    // The same key from a file.
    let text = format!(r#"{{"encrypt": "{}"}}"#, &encrypt["-encrypt=".len()..]);
    let file = lab.write("key.json", &text);
    let three =
        lab.agent("agent-three", "127.0.0.12").arg(format!("-config-file={}", file.display()));
    let three = three.start();
    one.line("Encrypted: yes", SOON);
    assert_eq!(one.run(&["join", "127.0.0.11", "127.0.0.12"]).code, Some(0));
    let all = [("agent-one", "alive"), ("agent-two", "alive"), ("agent-three", "alive")];
    for agent in [&one, &two, &three] {
        agent.sees(&all, SOON);
    }

    let other_key = lab.agent("other-key", "127.0.0.13").arg(format!("-encrypt={}", key())).start();
    let unencrypted = lab.agent("unencrypted", "127.0.0.14").start();
    for outsider in [&other_key, &unencrypted] {
        let out = outsider.run(&["join", "127.0.0.10"]);
        assert_eq!(out.code, Some(1));
        assert!(out.stderr.contains("encryption keys do not match"), "{}", out.stderr);
    }
    let out = one.run(&["join", "127.0.0.14"]);
    assert!(out.stderr.contains("only one of the two is encrypted"), "{}", out.stderr);
    assert!(one.metric("drop_key") >= 2);

    two.kill();
    let down = [("agent-one", "alive"), ("agent-two", "failed"), ("agent-three", "alive")];
    one.sees(&down, SOON);
    assert_eq!(three.run(&["leave"]).code, Some(0));
    let left = [("agent-one", "alive"), ("agent-two", "failed"), ("agent-three", "left")];
    one.sees(&left, SOON);
}

/// A clone of a virtual machine would repeat the original's nonces, and its clock jumps.
#[test]
#[ignore = "needs faketime"]
fn a_server_derives_new_keys_in_both_pools_when_its_clock_jumps() {
    let Some(lab) = lab!() else { return };
    require(&["faketime"]);
    let data = format!("-data-dir={}", lab.path("s1").display());
    let encrypt = format!("-encrypt={}", key());
    // The wall clock runs ahead of the monotonic one, so the agent keeps seeing jumps.
    let mut words = vec!["-m", "--exclude-monotonic", "-f", "+0 x10"];
    words.extend([binary::path().to_str().unwrap(), "agent", "-server", "-node=s1", &data]);
    words.extend(["-bind=127.0.0.11", "-client=127.0.0.11", "-until-stdin-ends", &encrypt]);
    words.extend(["-log-level=debug", "-log-json"]);
    let mut server = Process::start(Path::new("faketime"), &words);
    for member in ["s1", "s1.dc1"] {
        let field = format!(r#""member":"{member}""#);
        eventually(&format!("{member} gets a new key"), SOON, || {
            server.lines_with("gossip gets a new key").iter().any(|line| line.text.contains(&field))
        });
    }
    server.close_stdin();
    server.wait(SOON);
}
