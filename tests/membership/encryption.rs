//! Tests of encryption (`-encrypt`): agents with another key, or without one, cannot join.

use std::time::Duration;

use crate::support::{lab, quorate};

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
