//! The list of services that a host may announce.

use super::*;
use crate::manage::ops::{EditList, EditedList, ListEdit};

fn listed(c: &mut Cluster, node: &str) -> Vec<String> {
    c.run(ListHosts { node: Some(node.into()) }).unwrap().remove(0).services
}

/// Like [`invite`], with an invitation that names `services`.
fn invite_for(c: &mut Cluster, node: &str, n: u8, services: &[&str]) -> EnrollHost {
    let services = services.iter().map(ToString::to_string).collect();
    let terms = InvitationTerms { is_server: false, ttl_ms: 1000, uses: Some(1), services };
    let invitation = format!("services {n}");
    c.run(CreateInvitation::new(&invitation, terms)).unwrap();
    let mut request = invite(c, node, n, false);
    request.host.0.invitation = Some(invitation);
    request
}

/// The host `c1`, which has the secret 1, may announce `web`.
fn with_web() -> Cluster {
    let mut c = Cluster::new();
    let request = invite_for(&mut c, "c1", 1, &["web"]);
    c.run(request).unwrap();
    c
}

#[test]
fn only_an_invitation_with_services_changes_the_list_of_a_known_host() {
    for event in ["rotate", "rename", "deleted token", "replace", "expire", "expire and join"] {
        for (invited, due) in
            [(&[][..], &["web"][..]), (&["*"], &["*"]), (&["a", "web"], &["a", "web"])]
        {
            let mut c = with_web();
            let node = if event == "rename" { "c2" } else { "c1" };
            let mut request = invite_for(&mut c, node, 2, invited);
            request.former = Some(proof_of(&secret(1)));
            match event {
                "rename" => request.renamed = Some("c1".into()),
                "deleted token" => {
                    let (root, path) = (c.first(), format!("token/{{{}}}", accessor(&c, 1)));
                    assert_eq!(c.ask(&root, "DELETE", &path, "").0, 200);
                }
                "replace" => request.former = None,
                "expire" => {
                    expire(&mut c, "c1");
                    request.former = None;
                    request.host.0.token = secret(1);
                    request.host.0.is_returning = true;
                }
                "expire and join" => expire(&mut c, "c1"),
                _ => {}
            }
            c.run(request).unwrap();
            assert_eq!(listed(&mut c, node), due, "{event} {invited:?}");
        }
    }
}

#[test]
fn another_machine_does_not_get_the_list_of_a_removed_or_expired_host() {
    for end in [remove, expire] {
        let mut c = with_web();
        end(&mut c, "c1");
        enroll(&mut c, "c1", 2, false);
        assert_eq!(listed(&mut c, "c1"), ["*"]);
    }
}

/// Attaches a further policy to the token of the host `c1`.
fn attach(c: &mut Cluster, rules: &str) {
    let id = accessor(c, 1);
    let policy = Policy { id: "further".into(), rules: rules.into(), ..Policy::default() };
    let entry = c.state.own().get(&key("token", &id)).unwrap();
    let mut token: serde_json::Value = serde_json::from_slice(&entry.value).unwrap();
    token["policies"] = serde_json::json!([id, "further"]);
    c.apply(vec![
        set(key("policy", "further"), serde_json::to_vec(&policy).unwrap()),
        set(key("token", &id), token.to_string()),
    ]);
}

#[test]
fn a_replacement_keeps_what_a_further_policy_has_taken_from_the_list() {
    let mut c = Cluster::new();
    enroll(&mut c, "c1", 1, false);
    attach(&mut c, r#"service "db" { policy = "deny" }"#);
    enroll(&mut c, "c1", 2, false);
    assert_eq!(listed(&mut c, "c1"), ["*", "!db"]);
}

/// Edits the list of the host `c1`, which announces `web` and `db`.
fn edit(c: &mut Cluster, allow: &[&str], remove: &[&str]) -> Result<EditedList, String> {
    let [allow, remove] = [allow, remove].map(|all| all.iter().map(ToString::to_string).collect());
    let announced = ["web", "db"].map(String::from).into();
    let edit = ListEdit { node: "C1".into(), allow, remove, announced, is_dry_run: true };
    let index = c.index;
    let preview = c.run(EditList { edit: edit.clone() });
    assert_eq!(c.index, index, "a dry run writes nothing");
    assert_eq!(c.run(EditList { edit: ListEdit { is_dry_run: false, ..edit } }), preview);
    preview.map_err(|refusal| refusal.to_string())
}

#[test]
fn an_edit_names_the_new_list_and_the_services_that_leave_dns() {
    let mut c = with_web();
    for (allow, remove, list, leaving) in [
        (&["Billing"][..], &["web", "db"][..], &["billing"][..], &["web"][..]),
        (&["*"], &[], &["*", "billing"], &[]),
        (&[], &["db", "job-*"], &["*", "!job-*", "billing", "!db"], &["db"]),
        (&["db", "job-*"], &["*"], &["job-*", "db"], &["web"]),
        (&[], &["*"], &[], &["db"]),
    ] {
        let edited = edit(&mut c, allow, remove).unwrap();
        assert_eq!(edited.services, list);
        assert_eq!(edited.leaving, leaving);
        assert_eq!(listed(&mut c, "c1"), list);
    }
}

#[test]
fn an_edit_that_would_not_take_effect_is_refused() {
    let mut c = with_web();
    attach(&mut c, r#"service "db" { policy = "write" } service "pay" { policy = "deny" }"#);
    for (allow, remove, why) in [
        (&["pay"][..], &[][..], "host token denies pay"),
        (&[], &["db"], "host token allows db"),
        (&[], &["*"], "host token allows db"),
        (&["*"], &["web"], "both allowed and removed"),
        (&["a,b"], &[], "letters, digits"),
        (&[], &[""], "letters, digits"),
        (&[], &[], "1 to 64 services"),
        (&["a"; 65], &[], "1 to 64 services"),
    ] {
        let refusal = edit(&mut c, allow, remove).unwrap_err();
        assert!(refusal.contains(why), "{refusal}");
    }
    assert_eq!(listed(&mut c, "c1"), ["db", "web"]);
}

#[test]
fn a_removed_prefix_spares_the_sidecar_of_a_service_that_stays() {
    let mut c = with_web();
    edit(&mut c, &["web-admin"], &[]).unwrap();
    assert_eq!(edit(&mut c, &[], &["web-*"]).unwrap().services, ["web"]);
    let rules = c.acls.rules_of(&accessor(&c, 1)).unwrap();
    let access = |name| rules.of(crate::access::Kind::Service, name);
    assert_eq!(access("web-sidecar-proxy"), Some(crate::access::Access::Write));
    assert_eq!(access("web-admin-sidecar-proxy"), Some(crate::access::Access::Read));
}

#[test]
fn an_invitation_for_all_services_is_stored_as_version_0_7_understands_it() {
    let mut c = Cluster::new();
    invite_for(&mut c, "c1", 1, &["*"]);
    let prefix = key("invitation", "");
    for (_, entry) in c.state.own().tree(&prefix) {
        let stored: serde_json::Value = serde_json::from_slice(&entry.value).unwrap();
        assert!(!stored.to_string().contains('*'), "{stored}");
    }
    assert!(c.state.own().tree(&prefix).next().is_some());
}
