//! Tests of how a replica reacts to individual packets.

use raft::eraftpb::MessageType::{MsgAppend, MsgAppendResponse, MsgHeartbeat};

use super::{
    probes::{bodies, entry, message, outputs},
    *,
};

#[test]
fn a_message_keeps_its_fields_on_the_way_to_the_library() {
    let sent = message(MsgAppendResponse, 3, |m| {
        m.log_term = 4;
        m.index = 5;
        m.commit = 6;
        m.commit_term = 7;
        m.request_snapshot = 8;
        m.reject = true;
        m.reject_hint = 9;
        m.context = "context".into();
    });
    assert_eq!(RaftMessage::from_raft(&sent.to_raft().unwrap()), Some(*sent));
}

#[test]
fn a_message_that_makes_no_sense_is_ignored() {
    let mut cluster = Cluster::led_by_first(3);
    let last = cluster.server(2).last();
    for (what, (from, to), term, gap, counts) in [
        ("from another server", (3, 2), last.term, 0, false),
        ("for another server", (1, 3), last.term, 0, false),
        ("without a term", (1, 2), 0, 0, false),
        ("with a gap", (1, 2), last.term, 1, false),
        ("intact", (1, 2), last.term, 0, true),
    ] {
        let at = Position { index: last.index + 1 + gap, ..last };
        let append = message(MsgAppend, term, |m| {
            m.from = from;
            m.to = to;
            m.log_term = last.term;
            m.index = last.index;
            m.entries.push(LogEntry { at, ..entry(0, "") }.to_raft());
        });
        cluster.tell(1, 2, Body::Raft(append));
        assert_eq!(cluster.server(2).last(), if counts { at } else { last }, "{what}");
    }
}

#[test]
fn a_follower_knows_how_far_it_is_behind_before_it_has_the_entries() {
    let mut cluster = Cluster::led_by_first(3);
    let Position { term, index } = cluster.server(2).last();
    let end = index + 100;
    let append = message(MsgAppend, term, |m| {
        m.log_term = term;
        m.index = end;
        m.commit = end;
    });
    cluster.tell(1, 2, Body::Raft(append));
    assert_eq!(cluster.server(2).behind(), 100);
}

#[test]
fn a_follower_begins_anew_if_a_heartbeat_names_an_entry_that_it_has_lost() {
    let mut cluster = Cluster::led_by_first(3);
    let Position { term, index } = cluster.server(2).last();
    let heartbeat = message(MsgHeartbeat, term, |m| m.commit = index + 1);
    let wanted = cluster.tell(1, 2, Body::Raft(heartbeat));
    assert!(matches!(wanted[..], [Output::Replace(_, Why::Outdated)]), "{wanted:?}");
}

#[test]
fn a_shorter_log_is_outdated_unless_a_newer_leader_has_written_it() {
    let mut cluster = Cluster::led_by_first(3);
    cluster.write(&set("a", "1"));
    let last = cluster.server(2).last();
    let start = cluster.server(2).identity.start;
    for (term, answer) in
        [(last.term, Body::Outdated(start, last.index)), (last.term + 1, Body::Confirmed(start))]
    {
        let ask = Body::Ask(Position { term, index: last.index - 1 });
        assert_eq!(bodies(cluster.tell(2, 1, ask)), [answer]);
    }
}

#[test]
fn a_start_is_confirmed_when_the_earlier_writes_are_on_disk() {
    let mut cluster = Cluster::led_by_first(3);
    cluster.stalled_disks.insert(node(2));
    cluster.write(&set("a", "1"));
    let last = cluster.server(3).last();
    let start = cluster.server(3).identity.start;
    assert_eq!(cluster.tell(3, 2, Body::Ask(last)), []);
    cluster.resume_disk(node(2));
    assert!(bodies(outputs(cluster.server(2))).contains(&Body::Confirmed(start)));
}

/// The `raft` crate emits messages in the order of a hash table. The replica sorts them, so that
/// simulations do not depend on that order.
#[test]
fn messages_leave_in_the_order_of_the_servers() {
    let write = |leader: &mut Replica| leader.propose(Ticket::NONE, &set("a", "1"));
    let told = Cluster::led_by_first(7).sends_after(1, write);
    assert_eq!(told, [2, 3, 4, 5, 6, 7].map(node));
}
