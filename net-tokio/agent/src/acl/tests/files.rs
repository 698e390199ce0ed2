//! Tests how the copy of the ACLs and the agent tokens are saved in the data directory.

use quorate_base::persist::checksum::to_json;
use quorate_fixtures::DIR;
use quorate_host::fs;

use super::*;

/// Starts an agent that has saved ACLs with the tokens `a` and `b` to disk.
async fn running(config: AccessConfig) -> Agent {
    let agent = Agent::with_access(config);
    agent.set_acls(&[switch(true), token("a", SECRET), token("b", OTHER_SECRET)]);
    agent.follow();
    pass(1000).await;
    assert_eq!(saved(), Some([true, true]));
    agent
}

/// Whether the tokens `a` and `b` would be valid after a restart. `None` if no copy is saved.
fn saved() -> Option<[bool; 2]> {
    let copy = Deletions::default().load_copy(Path::new(DIR))?;
    Some([SECRET, OTHER_SECRET].map(|secret| copy.book.who(secret, 0).is_some()))
}

#[tokio::test(start_paused = true)]
async fn the_leader_replaces_a_copy_that_was_edited_or_lacks_revocations() {
    let _host = TestHost::install();
    for (has_checksum, has_revocations, has_enforcement, has_elsewhere, index) in [
        (true, true, true, true, 7),
        (false, true, true, true, file::UNVERIFIED),
        (true, false, false, false, file::UNVERIFIED),
        (true, true, false, false, file::UNVERIFIED),
        (true, true, true, false, file::UNVERIFIED),
    ] {
        let copy = json!({
            "index": 7, "confirmed": 1, "entries": {},
            "has_revocations": has_revocations, "has_enforcement": has_enforcement,
            "has_elsewhere": has_elsewhere,
        });
        let bytes = if has_checksum { to_json(&copy).unwrap() } else { copy.to_string().into() };
        fs::write(Path::new(DIR).join(file::FILE), bytes).unwrap();
        assert_eq!(file::load(Path::new(DIR)).unwrap().index, index, "{has_checksum} {copy}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_deletion_is_on_disk_before_it_takes_effect_unless_the_disk_hangs() {
    let host = TestHost::install();
    let agent = running(denying()).await;
    let works = |secret| agent.handle.access().somebody(&Caller::new(secret)).is_some();
    assert_eq!(host.writes("deleted-tokens.json"), 0);
    host.state().disk_time = Duration::from_millis(500);
    agent.set_acls(&[switch(true), token("b", OTHER_SECRET)]);
    pass(300).await;
    assert!(works(SECRET));
    pass(300).await;
    assert_eq!((works(SECRET), saved()), (false, Some([false, true])));

    host.state().disk_time = Duration::from_secs(60);
    agent.set_acls(&[switch(true)]);
    sleep(2 * DELETION_TIMEOUT).await;
    assert!(!works(OTHER_SECRET));
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_leaves_no_outdated_copy_and_delays_no_later_one() {
    let host = TestHost::install();
    let agent = running(denying()).await;
    host.state().is_full = true;
    agent.set_acls(&[switch(true), token("b", OTHER_SECRET)]);
    pass(20_000).await;
    assert_eq!(saved(), None);
    host.state().is_full = false;
    pass(10_000).await;
    assert_eq!(saved(), Some([false, true]));
    agent.set_acls(&[switch(true), token("a", SECRET), token("b", OTHER_SECRET)]);
    pass(1000).await;
    assert_eq!(saved(), Some([true, true]));
}

#[tokio::test(start_paused = true)]
async fn the_tokens_of_the_agent_are_written_again_only_after_a_failure() {
    let host = TestHost::install();
    let agent = running(AccessConfig { keeps_tokens: true, ..denying() }).await;
    assert_eq!(host.writes("acl-tokens.json"), 0);
    host.state().is_full = true;
    assert!(agent.handle.access().set_token(|all| all.dns = Some(SECRET.into())).is_err());
    host.state().is_full = false;
    pass(1000).await;
    assert_eq!(AgentTokens::kept(Path::new(DIR)).dns.as_deref(), Some(SECRET));
    assert_eq!(host.writes("acl-tokens.json"), 2);
}
