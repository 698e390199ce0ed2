//! Causes of failed connections that lie in the connecting host: its routes and its limits.

use std::{collections::BTreeSet, net::IpAddr};

use quorate_core::NodeId;

use super::{
    finding::Finding,
    id::FindingId,
    observation::{self, Observation, Obstacle},
    report::{Reach, Survey},
};
use crate::view::Member;

/// The cause and the repair for an obstacle.
pub fn explain(obstacle: &Obstacle) -> Finding {
    match obstacle {
        Obstacle::NoSourcePort { range } => Finding::new(
            FindingId::HostExhausted,
            format!("the host has no free source port in net.ipv4.ip_local_port_range ({range})"),
            "stop the program that holds them (ss -tanp), or widen the range: sysctl -w \
             net.ipv4.ip_local_port_range='15000 60999'",
        ),
        Obstacle::NoFiles => Finding::new(
            FindingId::HostExhausted,
            "quorate is out of file descriptors, so it cannot open connections",
            "raise LimitNOFILE of its unit, or fs.file-max, and restart the agent",
        ),
        Obstacle::NoRoute { ip, error } => Finding::new(
            FindingId::RouteWrong,
            format!("the host has no usable route to {ip}: {error}"),
            format!(
                "delete the blackhole, unreachable or prohibit entry (ip route show table all \
                 match {ip}; ip rule); without one, bring the interface up, correct the prefix \
                 length of its address, or add the route"
            ),
        ),
        Obstacle::Detour { ip, route, interface } => Finding::new(
            FindingId::RouteWrong,
            format!(
                "the host sends packets for {ip} to '{route}' and gets no answer, although that \
                 address is in the network of {interface}, and answers other hosts"
            ),
            format!(
                "delete that route with 'ip route del', or correct the VPN or bridge that has \
                 added it; 'ip route get fibmatch {ip}' and 'ip rule' show it"
            ),
        ),
        Obstacle::StaticNeighbor { ip, mac, interface } => Finding::new(
            FindingId::RouteWrong,
            format!(
                "the host has a static ARP entry for {ip} ({mac} on {interface}) and gets no \
                 answer, although that address answers other hosts"
            ),
            format!("unless that MAC address is right, run 'ip neigh del {ip} dev DEVICE' there"),
        ),
    }
}

/// The addresses that have passed a test of some agent.
pub(super) fn answering(survey: &Survey) -> BTreeSet<IpAddr> {
    let tests = survey.reports().flat_map(|(_, report)| &report.tests);
    tests.filter(|test| test.reach == Reach::Works).map(|test| test.addr.ip()).collect()
}

/// The obstacles that the agents have reported, as far as they count as causes.
pub(super) struct Obstacles<'a> {
    all: Vec<(&'a Member, Obstacle)>,
    /// Each obstructed host with the address that it cannot reach, or with `None` for all.
    ends: BTreeSet<(NodeId, Option<IpAddr>)>,
}

impl<'a> Obstacles<'a> {
    pub(super) fn new(survey: &'a Survey) -> Self {
        let answering = answering(survey);
        let mut all = Vec::new();
        for (m, seen) in observation::all(survey) {
            let Observation::Obstructed(obstacle) = seen else { continue };
            if obstacle.is_certain() || obstacle.ip().is_some_and(|ip| answering.contains(&ip)) {
                all.push((m, obstacle));
            }
        }
        let ends = all.iter().map(|(m, obstacle)| (m.record.id, obstacle.ip())).collect();
        Self { all, ends }
    }

    pub(super) fn findings(&self) -> Vec<Finding> {
        self.all.iter().map(|(m, obstacle)| explain(obstacle).on(m)).collect()
    }

    /// Whether an obstacle explains failed connections from one host to another. A wrong route
    /// stops both directions, because it also takes the replies.
    pub(super) fn separate(&self, from: &Member, to: &Member) -> bool {
        self.ends.contains(&(from.record.id, None))
            || self.ends.contains(&(from.record.id, Some(to.record.addr.ip())))
            || self.ends.contains(&(to.record.id, Some(from.record.addr.ip())))
    }
}
