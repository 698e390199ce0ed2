//! Finds out what a name means at this agent and what DNS answers, for `quorate why NAME`.

use quorate_catalog::{
    dns::{
        DnsConfig, Zone, ZoneError,
        meaning::{Meaning, meaning},
    },
    doctor::{
        observation::Way,
        trace::{DnsReply, Inquiry},
    },
    view::Status,
};
use store::{
    access::{Access, Kind, Who},
    prepared::NotPrepared,
};

use super::{mesh, probes};
use crate::handle::AgentHandle;

/// Examines `name`, which is a service, a node or a DNS name. The result has nothing that `who` may
/// not read.
///
/// # Errors
/// Fails if the agent's domain is not valid in DNS.
#[doc(hidden)]
pub async fn inquire(handle: &AgentHandle, who: &Who, name: &str) -> Result<Inquiry, ZoneError> {
    let zone = Zone::new(&handle.info, DnsConfig::default())?;
    let domain = handle.info.domain.trim_matches('.').to_owned();
    let reads = |kind, name: &str| who.may(kind, name, Access::Read);
    // ACL rules are case-sensitive, so they apply to a name as it was registered.
    let registered = |name: &str| handle.view().services.listing(name).map(|s| s.name().to_owned());
    let node_status = |name: &str| {
        let view = handle.view();
        let node = view.by_name(name).filter(|m| reads(Kind::Node, m.record.name.as_str()));
        node.map(|m| m.status)
    };
    let is_service = registered(name).is_some_and(|name| reads(Kind::Service, &name));
    let full_name = if !is_service && node_status(name).is_some() {
        format!("{name}.node.{domain}")
    } else if is_service || !name.contains('.') {
        format!("{name}.service.{domain}")
    } else {
        name.to_owned()
    };
    let meaning = meaning(&zone, &handle.view(), who, &full_name);
    let mut has_query = false;
    let service = match &meaning {
        _ if is_service => Some(name.to_owned()),
        Meaning::Service(name, _) | Meaning::Connect(name) | Meaning::Virtual(name) => {
            Some(name.clone())
        }
        Meaning::Query(name) => {
            let query = handle.access().prepared(name).await;
            has_query = !matches!(query, Err(NotPrepared::Unknown));
            query.ok().map(|query| query.service.service)
        }
        _ => None,
    };
    let service = service.map(|name| registered(&name).unwrap_or(name));
    let service = service.filter(|name| reads(Kind::Service, name)).unwrap_or_default();
    // DNS answers with the agent's token, so ask only for what the caller could read anyway.
    let may_resolve = match &meaning {
        Meaning::Node(node) => node_status(node).is_some_and(|status| status != Status::Left),
        Meaning::Connect(_) => false,
        _ => {
            !service.is_empty()
                && handle.view().nodes().all(|m| reads(Kind::Node, m.record.name.as_str()))
        }
    };
    let mut inquiry = Inquiry {
        reply: match may_resolve {
            true => probes::resolve(handle, &full_name).await,
            false => DnsReply::Unknown,
        },
        is_dns_name: full_name == name,
        domain,
        meaning,
        has_query,
        service,
        way: Way::Direct,
        sources: Vec::new(),
        denial: None,
    };
    add_mesh(handle, who, &mut inquiry);
    Ok(inquiry)
}

/// Decides whether the name leads through the mesh, and adds the clients and intentions if so.
fn add_mesh(handle: &AgentHandle, who: &Who, inquiry: &mut Inquiry) {
    let view = handle.view();
    let service = inquiry.service.as_str();
    let sees_intentions = !service.is_empty() && who.may(Kind::Intention, service, Access::Read);
    handle.access().with_book(|acls| {
        inquiry.way = match inquiry.meaning {
            Meaning::Virtual(_) | Meaning::Connect(_) => Way::Mesh,
            _ if inquiry.is_dns_name || !sees_intentions => Way::Direct,
            _ => mesh::usual_way(&view, acls)(service),
        };
        if inquiry.way == Way::Direct || !sees_intentions {
            return;
        }
        inquiry.sources.extend(mesh::clients(acls, service));
        inquiry.sources.retain(|name| who.may(Kind::Service, name, Access::Read));
        if view.services.is_offered(service) && !mesh::allows_somebody(acls, service) {
            let source = inquiry.sources.first().map_or("CLIENT", String::as_str);
            inquiry.denial = mesh::denial(acls, source, service);
        }
    });
}
