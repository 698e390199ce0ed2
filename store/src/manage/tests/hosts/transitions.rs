//! Lets every applicant ask for a name in every state, and compares the effects with the table in
//! docs/internals/hosts.md.

use super::*;
use crate::manage::hosts::{
    identify::{Applicant, Evidence, identify},
    registry::{HostState, Registration},
};

const STATES: [HostState; 6] = [
    HostState::Unknown,
    HostState::Active,
    HostState::TokenDeleted,
    HostState::Lapsed,
    HostState::Evicting,
    HostState::Revoked,
];
const APPLICANTS: [Applicant; 11] = [
    Applicant::Revoked(Reason::Removed),
    Applicant::Revoked(Reason::Renewed),
    Applicant::Revoked(Reason::Deleted),
    Applicant::Holder,
    Applicant::Squatter,
    Applicant::Founder,
    Applicant::Renamed,
    Applicant::Same,
    Applicant::Stranger,
    Applicant::Returning,
    Applicant::New,
];
/// The numbers of the secrets of the host `web`, of the host `other`, and of the applicant.
const OWNER: u8 = 1;
const OTHER: u8 = 10;
const FRESH: u8 = 20;

fn delete_token(c: &mut Cluster, root: &str, n: u8) {
    let path = format!("token/{{{}}}", accessor(c, n));
    assert_eq!(c.ask(root, "DELETE", &path, "").0, 200);
}

/// Brings the name `web` into `state`.
fn prepare(c: &mut Cluster, root: &str, state: HostState) {
    if state != HostState::Unknown {
        enroll(c, "web", OWNER, false);
        let mut again = invite(c, "web", 2, false);
        again.host.0.token = secret(OWNER);
        c.run(EnrollHost { rival: Some("squatter".into()), ..again }).unwrap();
    }
    match state {
        HostState::Unknown | HostState::Active => {}
        HostState::TokenDeleted => delete_token(c, root, OWNER),
        HostState::Lapsed => expire(c, "web"),
        HostState::Evicting => evict(c, "web"),
        HostState::Revoked => remove(c, "web"),
    }
}

/// The request with which `applicant` asks for the name `web`.
fn request_of(c: &mut Cluster, root: &str, applicant: Applicant) -> Evidence {
    let (host, is_alive) = invite(c, "web", FRESH, false).host;
    let mut evidence = Evidence { host, is_alive, ..Evidence::default() };
    evidence.host.is_returning = true;
    match applicant {
        Applicant::Revoked(reason) => {
            enroll(c, "other", OTHER, true);
            match reason {
                Reason::Removed => remove(c, "other"),
                Reason::Renewed => renew(c, "other", (OTHER, OTHER + 2), true),
                Reason::Deleted => delete_token(c, root, OTHER),
            }
            evidence.host.token = secret(OTHER);
        }
        Applicant::Holder => evidence.host.token = secret(OWNER),
        Applicant::Squatter => evidence.member = Some("squatter".into()),
        Applicant::Founder => evidence.host.management = Some(root.into()),
        Applicant::Renamed => {
            enroll(c, "other", OTHER, false);
            evidence.proof = Some(proof_of(&secret(OTHER)));
            evidence.renamed = Some("other".into());
        }
        Applicant::Same => evidence.proof = Some(proof_of(&secret(OWNER))),
        Applicant::Stranger => evidence.proof = Some(proof_of(&secret(OTHER))),
        Applicant::Returning => {}
        Applicant::New => evidence.host.is_returning = false,
    }
    evidence
}

/// Sends the request, and names its effect as the table does.
fn effect(state: HostState, applicant: Applicant, is_invited: bool) -> &'static str {
    let mut c = Cluster::new();
    let root = c.first();
    prepare(&mut c, &root, state);
    let mut evidence = request_of(&mut c, &root, applicant);
    if !is_invited {
        evidence.host.invitation = None;
    }
    let caller = if applicant == Applicant::Founder { root.as_str() } else { "" };
    let who = Who::unrestricted();
    let cx = c.plan_context(&who, caller);
    let name = Registration::read(&cx, "web");
    assert_eq!(name.state, state);
    if identify(&cx, &name, &evidence).applicant != applicant {
        return "-";
    }

    let reason = |c: &Cluster, n| c.acls.revoked().reason(&secret(n));
    let reason_before = reason(&c, OWNER);
    let index_before = c.index;
    let Evidence { host, is_alive, proof: former, obstacle, member, rival, renamed, .. } = evidence;
    let token = host.token.clone();
    let request = EnrollHost {
        host: (host, is_alive),
        former,
        obstacle,
        member,
        rival,
        renamed,
        elsewhere: None,
    };
    let answer = c.run_as(caller, request);
    assert_eq!(c.acls.who(&token, NOW).is_some(), answer.is_ok(), "{applicant:?} {state:?}");
    if applicant == Applicant::Renamed {
        assert_eq!(reason(&c, OTHER).is_some(), answer.is_ok(), "{state:?}");
    }
    let has_written = c.index != index_before;
    let has_revoked_owner = reason(&c, OWNER) != reason_before;
    match (answer, has_written, has_revoked_owner) {
        (Err(Refusal::Removed(_)), false, false) => "sent away",
        (Err(Refusal::Denied(_)), false, false) => "refused",
        (Ok(true), false, false) => "confirmed",
        (Ok(true), true, false) => "enrolled",
        (Ok(true), true, true) => "renewed",
        (Ok(false), true, true) => "replaces",
        other => panic!("{applicant:?} {state:?}: {other:?}"),
    }
}

#[test]
fn every_pair_of_state_and_applicant_has_the_documented_effect() {
    let head = STATES.map(|state| format!("`{state:?}`")).join(" | ");
    let mut table = format!("| Applicant | {head} |\n|---|{}\n", "---|".repeat(STATES.len()));
    for applicant in APPLICANTS {
        let cells = STATES.map(|state| effect(state, applicant, true)).join(" | ");
        table += &format!("| `{applicant:?}` | {cells} |\n");
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/internals/hosts.md");
    assert!(std::fs::read_to_string(path).unwrap().contains(&table), "{path} lacks:\n{table}");
}

#[test]
fn only_the_founder_gets_a_record_without_an_invitation() {
    for applicant in APPLICANTS {
        for state in STATES {
            let is_enrolled =
                ["enrolled", "renewed", "replaces"].contains(&effect(state, applicant, false));
            assert_eq!(is_enrolled, applicant == Applicant::Founder, "{applicant:?} {state:?}");
        }
    }
}

#[test]
fn a_server_that_enrolls_itself_again_keeps_its_management_token() {
    let mut c = Cluster::new();
    let root = c.first();
    enroll(&mut c, "web", OWNER, true);
    let mut request = invite(&mut c, "web", FRESH, true);
    request.host.0 = HostRequest {
        token: secret(OWNER),
        management: Some(root.clone()),
        invitation: None,
        is_returning: true,
        ..request.host.0
    };
    let index_before = c.index;
    assert_eq!(c.run_as(&root, request), Ok(true));
    assert_eq!(c.index, index_before);
    assert!(c.acls.who(&secret(OWNER + 1), NOW).is_some());
}

#[test]
fn only_its_owner_ends_a_live_host_whose_token_is_deleted() {
    for (node, renamed) in [("web", None), ("new", Some("web"))] {
        for (proved, is_old_deletion, ends) in [
            (Some(OWNER), false, true),
            (Some(OTHER), false, false),
            (None, false, false),
            (Some(OWNER), true, true),
        ] {
            let mut c = Cluster::new();
            let root = c.first();
            prepare(&mut c, &root, HostState::TokenDeleted);
            if is_old_deletion {
                let (id, new) = c.acls.revoked().by_accessor.first_key_value().unwrap();
                let old = crate::encoding::to_json(&Revocation { proof_hash: None, ..new.clone() });
                let ops = revocations::keys(id).map(|key| set(key, old.clone()));
                c.apply(ops.into());
            }
            let mut request = invite(&mut c, node, FRESH, false);
            request.host.0.is_returning = true;
            request.host.1 = (node == "web").then_some(true);
            request.former = proved.map(|n| proof_of(&secret(n)));
            request.renamed = renamed.map(String::from);
            assert_eq!(c.run(request).is_ok(), ends || node == "new", "{node} {proved:?}");
            let reason = if ends { Reason::Removed } else { Reason::Deleted };
            assert_eq!(c.acls.revoked().reason(&secret(OWNER)), Some(reason), "{node} {proved:?}");
        }
    }
}
