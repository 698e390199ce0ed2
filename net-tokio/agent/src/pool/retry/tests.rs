//! Tests of `start_join` and `retry_join`, with a fake agent.

use std::sync::{Arc, Mutex};

use quorate_core::StreamError;

use super::*;

/// A fake agent whose join results depend on the port. Port 1 is the agent itself. Port 2 answers
/// from the third call on, and port 3 always. Ports from 4000 on belong to another cluster. All
/// others refuse. From call number `last` on, the agent counts as stopped.
#[derive(Clone)]
struct Fake {
    calls: Arc<Mutex<Vec<u16>>>,
    last: usize,
    has_others: bool,
    /// Whether the member at port 2 is gone.
    has_lost: bool,
    /// The ports of the servers, if all of them are gone.
    lost_servers: &'static [u16],
    /// The time until which a live server is in the member list.
    pruned_at: Option<Instant>,
    /// The time from which a live server is in the member list.
    listed_at: Option<Instant>,
    /// The calls of `found_only_itself` and `looked` that the fake has received.
    told: Arc<Mutex<Vec<String>>>,
}

impl Fake {
    fn until(last: usize) -> Self {
        Self {
            calls: Arc::default(),
            last,
            has_others: false,
            has_lost: false,
            lost_servers: &[],
            pruned_at: None,
            listed_at: None,
            told: Arc::default(),
        }
    }

    fn calls(&self) -> Vec<u16> {
        self.calls.lock().unwrap().clone()
    }
}

impl Join for Fake {
    async fn join(&self, addr: SocketAddr) -> Result<usize, RequestError> {
        let mut calls = self.calls.lock().unwrap();
        calls.push(addr.port());
        match addr.port() {
            _ if calls.len() >= self.last => Err(RequestError::Stopped),
            1 => Err(JoinError::Myself.into()),
            2 if calls.len() > 2 => Ok(3),
            3 => Ok(3),
            4000.. => Err(JoinError::OtherCluster.into()),
            _ => Err(JoinError::Stream(StreamError::Refused).into()),
        }
    }

    async fn fall_back(&self, _: SocketAddr) -> Result<usize, RequestError> {
        Ok(3)
    }

    fn lost(&self) -> BTreeSet<SocketAddr> {
        if self.has_lost { self.others() } else { BTreeSet::new() }
    }

    fn lost_servers(&self) -> BTreeSet<SocketAddr> {
        self.lost_servers.iter().map(|port| SocketAddr::from(([127, 0, 0, 1], *port))).collect()
    }

    fn lists_server(&self) -> bool {
        let now = Some(Instant::now());
        !self.lost_servers.is_empty() || (self.listed_at..self.pruned_at).contains(&now)
    }

    fn own(&self) -> Own {
        Own { addr: ([127, 0, 0, 1], 1).into(), clusters: Vec::new() }
    }

    fn others(&self) -> BTreeSet<SocketAddr> {
        let other = ([127, 0, 0, 1], 2).into();
        if self.has_others { BTreeSet::from([other]) } else { BTreeSet::new() }
    }

    fn is_alone(&self) -> bool {
        !self.has_others
    }

    fn found_only_itself(&self) {
        self.told.lock().unwrap().push("only itself".into());
    }

    fn looked(&self, why: Option<String>) {
        self.told.lock().unwrap().extend(why);
    }
}

fn targets(ports: &[u16]) -> Vec<JoinTarget> {
    ports.iter().map(|p| JoinTarget::parse(&format!("127.0.0.1:{p}"), 8301).unwrap()).collect()
}

fn policy(max: u32) -> RetryPolicy {
    RetryPolicy { interval: Duration::from_millis(1), max }
}

#[test]
fn the_log_has_no_secrets() {
    let text = "provider=aws tag_key=a tag_value=b secret_access_key=c session_token=d";
    let target = JoinTarget::parse(text, 8301).unwrap();
    let want = "provider=aws tag_key=a tag_value=b secret_access_key=... session_token=...";
    assert_eq!(target.text, want);
}

#[tokio::test]
async fn start_join_needs_one_success() {
    let fake = Fake::until(99);
    let ended = run(fake.clone(), targets(&[8, 9]), vec![], policy(0)).await;
    let why = "connection refused".to_owned();
    let failures = vec![("127.0.0.1:8".to_owned(), why.clone()), ("127.0.0.1:9".to_owned(), why)];
    assert_eq!(ended, Some(Stopped::StartJoinFailed { failures }));
    // One success out of three targets is enough.
    assert_eq!(run(fake, targets(&[8, 2, 9]), vec![], policy(0)).await, None);
}

#[tokio::test]
async fn retry_join_is_tried_until_a_join_succeeds_and_again_when_alone() {
    let fake = Fake::until(6);
    assert_eq!(run(fake.clone(), vec![], targets(&[2]), policy(3)).await, None);
    // Two failures, three successes, then the fake stops. After the first success, `retry_max` no
    // longer applies.
    assert_eq!(fake.calls(), [2; 6]);
}

#[tokio::test(start_paused = true)]
async fn addresses_that_have_not_answered_are_tried_again_beside_other_members() {
    let fake = Fake { has_others: true, ..Fake::until(10) };
    let began = Instant::now();
    let policy = RetryPolicy { interval: Duration::from_secs(1), max: 0 };
    assert_eq!(run(fake.clone(), vec![], targets(&[2, 9]), policy).await, None);
    let mut calls = fake.calls();
    calls[..2].sort_unstable();
    assert_eq!(calls[..2], [2, 9]);
    calls[2..4].sort_unstable();
    assert_eq!(calls[2..], [2, 9, 9, 9, 9, 9, 9, 9]);
    // The pause between retries doubles, up to 8 times `retry_interval`.
    assert_eq!(began.elapsed().as_secs(), 1 + 2 + 4 + 8 + 8 + 8 + 8);
}

#[tokio::test]
async fn programs_run_again_only_if_the_agent_is_alone() {
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("program");
    let runs = dir.path().join("runs");
    let text = format!("echo >>{}; echo 127.0.0.1:2 127.0.0.1:9", runs.display());
    std::fs::write(&program, text).unwrap();
    let target = JoinTarget::parse(&format!("exec:/bin/sh {}", program.display()), 8301).unwrap();
    for (has_others, want) in [(true, 1), (false, 4)] {
        let fake = Fake { has_others, ..Fake::until(8) };
        assert_eq!(run(fake.clone(), vec![], vec![target.clone()], policy(0)).await, None);
        assert_eq!(fake.calls().len(), 8);
        assert_eq!(std::fs::read(&runs).unwrap().len(), want, "{has_others}");
        std::fs::remove_file(&runs).unwrap();
    }
}

#[tokio::test]
async fn many_addresses_are_tried_in_turn() {
    let fake = Fake::until(9999);
    let addrs = (3..2003).map(|port| ([127, 0, 0, 1], port).into()).collect();
    assert_eq!(contact(&fake, addrs, &BTreeSet::new()).await.len(), 2000);
    let mut calls = fake.calls();
    assert!(!calls.is_sorted());
    calls.sort_unstable();
    assert_eq!(calls, (3..2003).collect::<Vec<_>>());
    // After the first successful join, addresses of known members are skipped.
    let fake = Fake { has_others: true, ..Fake::until(9999) };
    let addrs: Vec<_> = (0..2000).map(|_| ([127, 0, 0, 1], 2).into()).collect();
    let results = contact(&fake, addrs, &BTreeSet::new()).await;
    assert_eq!(results.len(), 2000);
    assert!(fake.calls().len() < 30, "{}", fake.calls().len());
}

#[tokio::test]
async fn retry_join_stops_the_agent_after_the_last_round() {
    let fake = Fake::until(99);
    let ended = run(fake.clone(), vec![], targets(&[9]), policy(4)).await;
    assert_eq!(ended, Some(Stopped::RetryJoinExhausted { attempts: 4 }));
    assert_eq!(fake.calls(), [9; 4]);
}

#[tokio::test]
async fn an_agent_that_lists_itself_is_not_stopped() {
    // If the agent finds only its own address, the attempt does not count against `retry_max`.
    let fake = Fake::until(5);
    assert_eq!(run(fake.clone(), targets(&[1]), targets(&[1]), policy(1)).await, None);
    assert_eq!(fake.calls().len(), 5);
    // The agent tries the other targets until `retry_max`, and then keeps running.
    let fake = Fake::until(99);
    assert_eq!(run(fake.clone(), vec![], targets(&[1, 9]), policy(3)).await, None);
    assert_eq!(fake.calls().len(), 6);
}

#[tokio::test]
async fn a_stopped_agent_does_not_try_again() {
    let fake = Fake::until(1);
    assert_eq!(run(fake, targets(&[3]), targets(&[9]), policy(1)).await, None);
}

#[tokio::test]
async fn another_cluster_is_followed_only_if_it_has_most_addresses() {
    for (ports, joined) in [(&[4000, 8, 9][..], 0), (&[4000, 9], 0), (&[1, 4000, 4001, 9], 1)] {
        let r = round(&Fake::until(99), &targets(ports), &JoinProgress::default()).await;
        assert_eq!(r.joined, joined, "{ports:?}");
    }
}

#[tokio::test]
async fn start_join_of_another_cluster_does_not_stop_the_agent() {
    let fake = Fake::until(7);
    assert_eq!(run(fake.clone(), targets(&[4000, 9]), vec![], policy(0)).await, None);
    assert_eq!(fake.calls().len(), 8);
}

#[tokio::test(start_paused = true)]
async fn the_address_of_a_lost_member_is_tried_again() {
    let fake = Fake { has_others: true, has_lost: true, ..Fake::until(6) };
    assert_eq!(run(fake.clone(), vec![], targets(&[2]), policy(0)).await, None);
    assert_eq!(fake.calls(), [2; 6]);
}

#[tokio::test]
async fn another_cluster_is_followed_if_it_has_most_addresses_of_the_lost_servers() {
    let cases: [(&'static [u16], usize); 3] = [(&[4000], 1), (&[4000, 8], 0), (&[8], 0)];
    for (lost_servers, joined) in cases {
        let fake = Fake { lost_servers, ..Fake::until(99) };
        let r = round(&fake, &targets(&[4000, 8, 9]), &JoinProgress::default()).await;
        assert_eq!(r.joined, joined, "{lost_servers:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn pauses_do_not_grow_without_servers() {
    let fake = Fake { has_others: true, lost_servers: &[9], ..Fake::until(7) };
    let policy = RetryPolicy { interval: Duration::from_secs(1), max: 0 };
    let began = Instant::now();
    assert_eq!(run(fake, vec![], targets(&[9]), policy).await, None);
    assert_eq!(began.elapsed().as_secs(), 6);
}

#[tokio::test(start_paused = true)]
async fn an_address_of_no_member_is_tried_again_only_after_the_servers_are_gone() {
    let policy = RetryPolicy { interval: Duration::from_secs(10), max: 0 };
    let cases: [(Option<u64>, &'static [u16], usize); 5] = [
        (None, &[], 1),
        (Some(99), &[], 1),
        (Some(5), &[], 6),
        (Some(35), &[], 3),
        (None, &[9], 6),
    ];
    for (pruned_after, lost_servers, calls) in cases {
        let pruned_at = pruned_after.map(|secs| Instant::now() + Duration::from_secs(secs));
        let fake = Fake { has_others: true, pruned_at, lost_servers, ..Fake::until(99) };
        let rounds = run(fake.clone(), vec![], targets(&[3]), policy);
        tokio::time::timeout(Duration::from_secs(55), rounds).await.unwrap_err();
        assert_eq!(fake.calls().len(), calls, "{pruned_after:?} {lost_servers:?}");
    }
}

#[test]
fn programs_run_again_at_growing_intervals_without_servers() {
    let fake = Fake { has_others: true, lost_servers: &[9], ..Fake::until(99) };
    let mut known = JoinProgress::default();
    let mut runs = Vec::new();
    for number in 1..=30 {
        known.printed.insert("exec:find".to_owned(), Vec::new());
        known.expire(&fake, true);
        if known.printed.is_empty() {
            runs.push(number);
        }
    }
    assert_eq!(runs, [1, 2, 4, 8, 16, 24]);
}

#[tokio::test]
async fn without_servers_a_round_skips_members_and_counts_on() {
    let fake = Fake { has_others: true, ..Fake::until(99) };
    let answered = (1..=3).map(|port| ([127, 0, 0, 1], port).into()).collect();
    let mut known = JoinProgress { answered, ..JoinProgress::default() };
    known.expire(&fake, true);
    let r = round(&fake, &targets(&[1, 2, 3]), &known).await;
    assert_eq!((fake.calls(), r.known.serverless_rounds), (vec![3], 1));
}

#[tokio::test(start_paused = true)]
async fn a_server_that_comes_and_goes_between_two_rounds_is_missed() {
    let after = |seconds| Some(Instant::now() + Duration::from_secs(seconds));
    let listed_at = after(15);
    let pruned_at = after(35);
    let fake = Fake { has_others: true, listed_at, pruned_at, ..Fake::until(99) };
    let policy = RetryPolicy { interval: Duration::from_secs(10), max: 0 };
    let rounds = run(fake.clone(), vec![], targets(&[3]), policy);
    tokio::time::timeout(Duration::from_secs(45), rounds).await.unwrap_err();
    assert_eq!(fake.calls(), [3, 3]);
}

#[tokio::test]
async fn a_round_tells_the_agent_why_it_is_alone() {
    for (ports, has_others, want) in [
        (&[1][..], false, &["only itself"][..]),
        (&[1, 3], false, &[]),
        (&[], false, &[]),
        (&[1, 9], false, &["connection refused"]),
        (&[3, 9], false, &[]),
        (&[9], true, &[]),
    ] {
        let fake = Fake { has_others, ..Fake::until(99) };
        round(&fake, &targets(ports), &JoinProgress::default()).await;
        assert_eq!(*fake.told.lock().unwrap(), want, "{ports:?} {has_others}");
    }
}

#[tokio::test]
async fn a_program_that_fails_counts_only_if_the_agent_is_alone() {
    let target = JoinTarget::parse("exec:/no/such/program", 8301).unwrap();
    for has_others in [false, true] {
        let fake = Fake { has_others, ..Fake::until(99) };
        assert_eq!(addresses(&fake, &target, &JoinProgress::default()).await.is_ok(), has_others);
    }
}

#[tokio::test]
async fn the_first_success_makes_joins_of_other_members_needless() {
    let fake = Fake { has_others: true, ..Fake::until(9999) };
    fake.calls.lock().unwrap().extend([2, 2]);
    contact(&fake, vec![([127, 0, 0, 1], 2).into(); 100], &BTreeSet::new()).await;
    assert_eq!(fake.calls().len() - 2, CONCURRENT_JOINS);
}
