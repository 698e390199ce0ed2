//! The leader's checks of those requests of client agents that the store cannot check, because they
//! depend on the catalog or on a signature. An honest agent has made the same checks before.

mod external;

use std::{collections::BTreeSet, time::Duration};

use quorate_agent::{external::announce, handle::AgentHandle, proxy_config::is_offered_in};
use quorate_catalog::view::View;
use store::{
    access::{Caller, Kind, PERMISSION_DENIED, Sender, Who},
    addresses::split_remote,
    manage::{
        Manage, Managed,
        ops::{
            AnnounceExternal, AssignAddress, Binary, CheckAcmeBinding, Operation as _, ReportPairs,
            WriteExternal,
        },
    },
    names,
    pairs::Sighting,
    server::{Call, Request, Response},
    state::{Command, external::ExternalChange},
};
use tokio::time::{Instant, sleep};

use crate::handlers::acme::{self, Orders};
pub(crate) use external::Admitted;

/// How long a request for a virtual IP waits for gossip to bring its service to the leader.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(1);
/// Above this number of virtual IPs, only services in the catalog get one. A host could otherwise
/// displace the addresses of real services by asking for made-up names.
const CROWDED_ADDRESSES: usize = 10_000;

fn denied(why: &str) -> Response {
    Response::Denied(format!("{PERMISSION_DENIED}{why}"))
}

fn damaged() -> Response {
    denied("the leader cannot decode this request")
}

/// Checks a request of the client `sender`, and removes the parts that it may not send. An error is
/// the answer to the client.
pub(crate) async fn check(
    handle: &AgentHandle,
    orders: &Orders,
    admitted: &Admitted,
    sender: &Sender,
    call: &mut Call,
) -> Result<(), Response> {
    if !handle.access().is_controlled() {
        return Ok(());
    }
    if !handle.access().is_confirmed() {
        // A server that has just started does not know yet whether clients are confined.
        return Err(Response::NotLeader);
    }
    let Call { request, caller, .. } = call;
    match request {
        Request::Manage(request) => {
            check_operation(handle, orders, admitted, sender, caller, request).await
        }
        Request::Write(Command::Keys(ops)) => {
            let (at, mut change) = ExternalChange::find(ops).ok_or_else(damaged)?;
            external::check(handle, admitted, sender, caller, &mut change).await?;
            ops[at] = change.to_op();
            Ok(())
        }
        _ => Err(damaged()),
    }
}

async fn check_operation(
    handle: &AgentHandle,
    orders: &Orders,
    admitted: &Admitted,
    sender: &Sender,
    caller: &Caller,
    request: &mut Manage,
) -> Result<(), Response> {
    if WriteExternal::ROUTE.is_for(request) {
        let WriteExternal { mut change } = WriteExternal::decode(request).ok_or_else(damaged)?;
        external::check(handle, admitted, sender, caller, &mut change).await?;
        *request = WriteExternal { change }.encode(request.random);
        return Ok(());
    }
    let answer = |managed| Response::Managed(0, managed);
    // Any agent may ask for this, because all of them get the same records by gossip.
    if AnnounceExternal::ROUTE.is_for(request) {
        let AnnounceExternal { keys } = AnnounceExternal::decode(request).ok_or_else(damaged)?;
        let signed = announce(handle, keys).await.map_err(|_| Response::NotLeader)?;
        let body = serde_json::json!(Binary(signed)).to_string();
        return Err(answer(Managed { status: 200, body }));
    }
    if CheckAcmeBinding::ROUTE.is_for(request) {
        let is_valid = acme::vet(handle, orders, sender, request).await.is_ok();
        return Err(answer(Managed { status: 200, body: is_valid.to_string() }));
    }
    // The other operations come without a token, and older agents prove nothing about them.
    if !handle.access().with_book(|acls| acls.confines(sender)) {
        return Ok(());
    }
    let host = handle.access().with_book(|acls| acls.host(sender)).unwrap_or_default();
    if AssignAddress::ROUTE.is_for(request) {
        check_address(handle, &host, &request.item).await
    } else if ReportPairs::ROUTE.is_for(request) {
        let ReportPairs { mut pairs } = ReportPairs::decode(request).ok_or_else(damaged)?;
        keep_own_pairs(&handle.view(), &host, &mut pairs);
        *request = ReportPairs { pairs }.encode(request.random);
        Ok(())
    } else {
        // This also refuses an operation for which nobody has written a check.
        acme::vet(handle, orders, sender, request).await.map_err(answer)
    }
}

/// A service gets a virtual IP if it is in the catalog of its datacenter, or if the asking host may
/// act as it.
async fn check_address(handle: &AgentHandle, host: &Who, service: &str) -> Result<(), Response> {
    let count = handle.access().with_book(|acls| acls.addresses().all().len());
    if count < CROWDED_ADDRESSES && host.check_identity(service).is_ok() {
        return Ok(());
    }
    if let Some((there, service)) = split_remote(service) {
        return match is_offered_in(handle, there, service).await {
            Ok(true) => Ok(()),
            _ => Err(denied("only a service in its datacenter's catalog gets a virtual IP")),
        };
    }
    let end = Instant::now() + GOSSIP_TIMEOUT;
    while !handle.view().services.is_offered(service) {
        if Instant::now() >= end {
            return Err(denied("only a service in the leader's catalog gets a virtual IP"));
        }
        sleep(GOSSIP_TIMEOUT / 20).await;
    }
    Ok(())
}

/// Keeps the connections that have one end at the reporting host: at a service that the host may
/// act as, or that runs there with a token of its own.
fn keep_own_pairs(view: &View, host: &Who, pairs: &mut Vec<Sighting>) {
    let nodes = host.writable(Kind::Node);
    let members = nodes.iter().filter_map(|name| view.member_by_name(name));
    let of_nodes = members.filter_map(|m| view.services.of_node(m.record.id));
    let instances = of_nodes.flat_map(|node| node.instances.iter());
    let running = BTreeSet::from_iter(instances.map(|i| names::canonical(i.service())));
    let is_own = |service: &str| {
        host.check_identity(service).is_ok() || running.contains(&*names::canonical(service))
    };
    pairs.retain(|pair| is_own(&pair.source) || is_own(&pair.destination));
}
