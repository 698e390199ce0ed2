//! Tests that new intentions, revoked hosts and refused tokens end connections, in paused time.

use rcgen::SerialNumber;
use tokio::time::sleep;

use super::*;
use crate::{handshake::Verdict, plan::Address};

const SECOND: Duration = Duration::from_secs(1);
const DENIAL: &str = "Permission denied: the token lacks a rule";

/// A network whose services accept a connection after two seconds, and keep it open.
struct Slow;

impl Network for Slow {
    type Socket = Noted<DuplexStream>;

    async fn connect(_: &Address, _: Option<Ipv4Addr>) -> io::Result<Self::Socket> {
        sleep(2 * SECOND).await;
        let (near, mut far) = duplex(100);
        tokio::spawn(async move { far.read_to_end(&mut Vec::new()).await });
        Ok(near.into())
    }
}

/// The configuration of a proxy that serves the service `db`.
fn db_setup(ca: &Ca) -> Setup {
    let mut setup = ca.setup("db", &[1]);
    let instances = setup.services.get_mut("db").unwrap().instances.values_mut();
    instances.for_each(|one| one.address = "db.test".into());
    setup
}

type Client = Opening<Noted<DuplexStream>>;

/// Connects to `db` as `web`, with a certificate whose serial number identifies the client's host
/// as `host`. `meanwhile` runs while the proxy is still connecting to the `db` instance.
async fn connect(ca: &Ca, host: u64, db: &Arc<Proxy>, meanwhile: impl FnOnce()) -> Client {
    let serial = SerialNumber::from_slice(&[&[0x52][..], &host.to_be_bytes(), &[0; 10]].concat());
    let web = ca.identity("web", |params| params.serial_number = Some(serial));
    let name = plan::server_name("db", "dc1", "test");
    let tls = web.client("db", &Address::default(), Transport::Proxy, name, &[]).unwrap();
    let (near, far) = duplex(100_000);
    tokio::spawn(Arc::clone(db).let_in::<Slow>(Noted::from(far), None, Ipv4Addr::LOCALHOST.into()));
    let mut client = Opening::new(near.into(), tls, Vec::new()).await.unwrap();
    let change = async {
        sleep(SECOND).await;
        meanwhile();
    };
    assert_eq!(tokio::join!(client.hear(), change).0.unwrap(), Verdict::Accepted);
    client
}

async fn is_open(client: &mut Client) -> bool {
    timeout(SOON, client.socket.read_to_end(&mut Vec::new())).await.is_err()
}

#[tokio::test(start_paused = true)]
async fn what_is_forbidden_while_a_connection_opens_ends_it() {
    let ca = Ca::new();
    let open = db_setup(&ca);
    let mut closed = open.clone();
    closed.services.get_mut("db").unwrap().rules.default = false;
    let denied = Setup { problems: [("db".into(), DENIAL.into())].into(), ..Setup::default() };
    for (next, stays) in [(open.clone(), true), (closed, false), (denied, false)] {
        let db = proxy(open.clone());
        let mut client = connect(&ca, 1, &db, || db.set(next)).await;
        assert_eq!(is_open(&mut client).await, stays);
    }
}

#[tokio::test(start_paused = true)]
async fn a_host_that_is_revoked_while_its_connection_opens_loses_it() {
    let ca = Ca::new();
    let db = proxy(db_setup(&ca));
    let mut other = connect(&ca, 1, &db, || {}).await;
    let mut revoked = connect(&ca, 2, &db, || db.set_revoked([2].into())).await;
    assert_eq!([is_open(&mut other).await, is_open(&mut revoked).await], [true, false]);
}

#[tokio::test(start_paused = true)]
async fn a_datacenter_revokes_only_the_certificates_that_name_it() {
    let ca = Ca::new();
    for (datacenter, is_removed, host, stays) in [
        ("dc1", false, 2, false),
        ("dc1", false, 3, true),
        ("dc1", true, 3, false),
        ("dc2", true, 2, true),
    ] {
        let db = proxy(db_setup(&ca));
        let revoked = store::access::elsewhere::Revoked { is_removed, hosts: [host].into() };
        let revoke = || db.set_revoked_elsewhere([(datacenter.into(), revoked)].into());
        let mut client = connect(&ca, 2, &db, revoke).await;
        assert_eq!(is_open(&mut client).await, stays, "{datacenter} {is_removed} {host}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_token_also_ends_the_connections_of_deregistered_services() {
    let ca = Ca::new();
    let db = proxy(db_setup(&ca));
    let mut client = connect(&ca, 1, &db, || {}).await;
    db.set(ca.setup("mail", &[]));
    assert!(is_open(&mut client).await);
    db.set_problem("ACL not found");
    assert!(!is_open(&mut client).await);
}

async fn screened(
    proxy: &Proxy,
    (name, candidates): (&str, &[&str]),
    targets: &Targets,
) -> Result<(), String> {
    let candidates = candidates.iter().map(|one| (*one).to_owned()).collect();
    let caller = Caller { name: name.into(), candidates, ..Caller::default() };
    proxy.screen(&caller, targets, 5 * SECOND).await.map_err(|e| e.to_string())
}

#[tokio::test(start_paused = true)]
async fn with_a_refused_token_the_programs_of_a_service_are_known_and_refused() {
    let web = proxy(Ca::new().setup("web", &[80]));
    let to_db = Targets::new("db".into());
    assert_eq!(screened(&web, ("web", &[]), &to_db).await, Ok(()));
    web.set_problem(DENIAL);
    assert_eq!(web.setup().left_out["web"]["80"].port, 80);
    let why = screened(&web, ("web", &[]), &to_db).await.unwrap_err();
    assert!(why.contains("leaves out web") && why.ends_with(DENIAL), "{why}");
}

#[tokio::test(start_paused = true)]
async fn a_program_that_fits_several_services_gets_past_the_intention_of_none() {
    let proxy = Proxy::default();
    let to_db = Targets::new("db".into());
    let screen = |candidates| screened(&proxy, ("one.node", candidates), &to_db);
    proxy.set_reach_problem(&to_db, "the agent is down");
    assert!(screen(&["web", "shop"]).await.unwrap_err().ends_with("the agent is down"));
    let answer = async {
        sleep(SECOND).await;
        let sources = [("web".into(), true), ("mail".into(), false)].into();
        let rules = Some(Rules { sources, default: true });
        proxy.set_reach(&to_db, Endpoints { rules, ..reach("db", &[]) });
    };
    assert_eq!(tokio::join!(screen(&["web", "shop"]), answer).0, Ok(()));
    assert!(screen(&["web", "mail"]).await.unwrap_err().contains("fits web and mail"));
}
