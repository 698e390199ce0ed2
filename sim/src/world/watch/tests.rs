//! Each kind of expectation fails where it should, and passes in a similar scenario.

use std::fmt::Write as _;

use super::super::{Options, run};
use crate::{Scenario, checks::NOBODY};

const JOINED: &str = "cluster 5 servers 3 expect 3 seed 1\nat 0s join all via n1\n";

/// The checks that fail in a cluster of five, with their messages.
fn failures(lines: &str) -> Vec<(String, String)> {
    let scenario = Scenario::parse(&format!("{JOINED}{lines}\n")).unwrap();
    let failures = run(scenario, Options::default()).unwrap().failures;
    failures.into_iter().map(|f| (f.check, f.message)).collect()
}

/// The first scenario must fail `check`, the second one must pass.
fn breaks(check: &str, lines: [&str; 2]) {
    assert_eq!(unlike(check, lines), "");
}

/// Describes what went wrong, unless scenario `broken` fails `check` and scenario `whole` passes.
fn unlike(check: &str, [broken, whole]: [&str; 2]) -> String {
    let mut wrong = String::new();
    let found = failures(broken);
    if found.first().map(|f| f.0.as_str()) != Some(check) {
        let _ = write!(wrong, "{broken}: {found:?} in place of {check}\n\n");
    }
    let found = failures(whole);
    if !found.is_empty() {
        let _ = write!(wrong, "{whole}: {found:?}\n\n");
    }
    wrong
}

#[test]
fn never_false_failed() {
    let lossy = |percent: &str, more: &str| {
        format!(
            "at 20s link n4 <-> n1..n3 n5 loss {percent}\n{more}for 60s n1 not left\n\
             never false-failed"
        )
    };
    breaks("false-failed", [&lossy("97%", ""), &lossy("20%", "")]);
    // Declaring n4 failed is still wrong while n5 flaps, but is right if n4 loses all its packets.
    let flap = "at 20s flap n5 every 2s for 60s\n";
    breaks("false-failed", [&lossy("97%", flap), &lossy("100%", flap)]);
}

#[test]
fn never_a_goal_or_a_counter() {
    breaks("never-failed", ["at 20s crash n2\nnever failed", "at 20s heal\nnever failed"]);
    breaks("never-left", ["at 20s leave n2\nnever left", "at 20s crash n2\nnever left"]);
    let never = "never user-events";
    let event = format!("at 20s event deploy on n2\n{never}");
    breaks("never-user-events", [&event, &format!("at 20s heal\n{never}")]);
}

#[test]
fn within_event() {
    let told = |fault: &str, on: &str| {
        format!("at 20s {fault}\nat 20s event deploy on n1\nwithin 5s event deploy {on}")
    };
    let apart = "isolate n3";
    breaks("within-event", [&told(apart, "everywhere"), &told("heal", "everywhere")]);
    breaks("within-event", [&told(apart, "on n3"), &told(apart, "on n1 n2 n4 n5")]);
}

#[test]
fn within_rtt() {
    let near = |time: &str, off: &str| {
        format!("at 0s net latency 20ms..20ms\nat 90s heal\nwithin {time} rtt all {off}\n")
    };
    let moved = "at 100s net latency 80ms..80ms\nwithin 1s rtt all 20%";
    breaks("within-rtt", [&(near("1s", "20%") + moved), &near("1s", "20%")]);
    breaks("within-rtt", ["within 100ms rtt n1 n2 20%", "within 120s rtt n1 n2 60%"]);
}

#[test]
fn an_event_that_was_never_sent_is_another_failure() {
    let event = "within 5s event deploy everywhere";
    let said = format!("at 20s event deploy on n1\n{event}");
    breaks("never-sent", [&format!("at 20s event other on n1\n{event}"), &said]);
}

/// The check `watched` fails if slow links keep a restarted node from finding three members to
/// monitor its heartbeats, and passes if the links recover in time.
#[test]
fn watched() {
    let text = "at 20s link n1 <-> n2 n3 latency 6s..6s\nat 20s restart n1\nFOR 60s n1 not left";
    let for_ever = text.replace("FOR", "for");
    let for_a_while = text.replace("FOR", "at 40s link n1 <-> n2 n3 latency 1ms..1ms\nfor");
    breaks("watched", [&for_ever, &for_a_while]);
    let (_, told) = &failures(&for_ever)[0];
    assert!(told.ends_with(" members observe n1, but it wants 3"), "{told}");
}

#[test]
fn what_nobody_can_see_is_a_failure_of_its_own() {
    let all = "at 20s crash all\n";
    let two = "at 20s crash n3..n5\n";
    let one = "at 20s crash n2..n5\n";
    let said = "at 20s event deploy on n1\n";
    let cases = [
        (all, "within 20s n1 left everywhere", "at 20s leave n1\n"),
        (all, "within 20s converged", one),
        (all, "for 20s n1 not failed", one),
        (all, "for 20s n1 failed", "at 10s crash n1\nat 20s heal\n"),
        // If only n1 runs, no node can confirm "n1 failed", but n1 itself can confirm "n1 alive".
        (one, "within 20s n1 failed everywhere", "at 20s crash n1\n"),
        (all, "within 20s n1 alive everywhere", one),
        (two, "within 20s n1 alive on n4 n5", "at 20s crash n4\n"),
        (&format!("{said}at 21s crash all\n"), "within 5s event deploy everywhere", said),
        (&format!("{said}at 21s restart all\n"), "within 5s event deploy everywhere", said),
        (one, "within 100s rtt n1 n2 60%", two),
        (all, "within 20s quorum", one),
        (all, "within 20s quorum n1 n2 n3", one),
    ];
    let wrong = cases.map(|(steps, expect, seen)| {
        unlike(NOBODY, [&format!("{steps}{expect}"), &format!("{seen}{expect}")])
    });
    assert_eq!(wrong.concat(), "");
    let message = &failures(&format!("{all}within 20s converged"))[0].1;
    assert_eq!(message, "`within 20s converged`: no running node can tell");
}

#[test]
fn what_lasts_must_be_seen_at_some_time_of_it() {
    let restart = |t: &str| format!("at 20s crash all\nfor 20s n1 not left\nat {t}s restart n2");
    breaks(NOBODY, [&restart("41"), &restart("39")]);
}
