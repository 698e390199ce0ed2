//! The limit on the number of invitations.

use super::*;
use crate::manage::ops::CreateInvitation;

#[test]
fn an_invitation_that_has_ended_makes_room_in_a_full_table() {
    let mut c = Cluster::new();
    let create = |c: &mut Cluster, digit: &str| {
        let terms = InvitationTerms { ttl_ms: 1000, ..InvitationTerms::default() };
        c.run(CreateInvitation { hash: digit.repeat(64), terms }).map_err(|e| e.to_string())
    };
    (1..10_000).for_each(|n| c.acls.usage.set("invitation", &n.to_string(), 1));
    let last = create(&mut c, "a").unwrap();
    assert_eq!(create(&mut c, "b"), Err("10000 invitations are open; revoke some".into()));
    let root = c.first();
    let id = last["ID"].as_str().unwrap();
    assert_eq!(c.send(&root, "DELETE", "/v1/quorate/invitation/{}", id, "").0, 200);
    assert_eq!(create(&mut c, "b").unwrap()["Status"], "open");
    assert!(create(&mut c, "c").is_err());
}
