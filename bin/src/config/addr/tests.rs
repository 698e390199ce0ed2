//! Tests of literal addresses, and of the default address to advertise. The expected addresses are
//! those that Consul 1.8.7 chooses on a host with the same interfaces.

use super::*;

fn ip(s: &str) -> IpAddr {
    s.parse().unwrap()
}

/// A host with these interfaces and addresses. An interface whose name starts with `down` is down.
pub(crate) fn host(addrs: &[(&str, &str)]) -> Host {
    let addr = |(interface, text): &(&str, &str)| {
        let (ip, prefix) = text.split_once('/').unwrap();
        let mut flags = Flags::IFF_UP | Flags::IFF_MULTICAST | Flags::IFF_BROADCAST;
        if *interface == "lo" {
            flags = Flags::IFF_UP | Flags::IFF_LOOPBACK;
        }
        flags.set(Flags::IFF_UP, !interface.starts_with("down"));
        HostAddr {
            interface: (*interface).to_owned(),
            flags,
            ip: ip.parse().unwrap(),
            prefix: prefix.parse().unwrap(),
        }
    };
    let addrs = addrs.iter().map(addr).collect();
    Host { name: "here".into(), addrs, ..Host::default() }
}

#[test]
fn literal_addresses_and_lists() {
    let h = host(&[("lo", "127.0.0.1/8"), ("eth1", "192.168.1.2/24")]);
    assert_eq!(h.one(" ::1 "), Ok(ip("::1")));
    assert_eq!(h.one("[::1]"), Ok(ip("::1")));
    assert_eq!(h.one("here"), Err(AddrError::NotAnIp("here".into())));
    assert_eq!(h.one(""), Err(AddrError::Empty));
    assert_eq!(h.one("10.0.0.1 10.0.0.2"), Err(AddrError::TooMany("10.0.0.1 10.0.0.2".into())));
    assert_eq!(
        h.several("127.0.0.1  {{ GetInterfaceIP \"eth1\" }} 127.0.0.1"),
        Ok(vec![LOOPBACK, ip("192.168.1.2")])
    );
    assert_eq!(h.several("127.0.0.1 :: 0.0.0.0"), Ok(vec![ANY]));
    assert_eq!(h.several("  "), Err(AddrError::Empty));
    let e = h.one("{{ GetInterfaceIP \"eth9\" }}").unwrap_err().to_string();
    assert!(e.contains("eth9") && e.contains("192.168.1.2 on eth1"), "{e}");
}

#[test]
fn the_address_to_advertise_by_default() {
    let lo = ("lo", "127.0.0.1/8");
    let eth = ("eth0", "10.1.0.7/16");
    for (addrs, want) in [
        (&[lo][..], Some("127.0.0.1")),
        (&[lo, eth], Some("10.1.0.7")),
        (&[lo, ("ts0", "100.64.1.7/10")], Some("100.64.1.7")),
        (&[lo, ("eth0", "169.254.3.7/16")], Some("169.254.3.7")),
        (&[lo, ("eth0", "192.0.2.7/24")], Some("192.0.2.7")),
        (&[lo, ("eth0", "8.8.4.7/24")], None),
        (&[lo, ("eth0", "100.128.0.1/10")], None),
        (&[lo, eth, ("eth1", "8.8.4.7/24")], Some("10.1.0.7")),
        (&[lo, eth, ("ts0", "100.64.1.7/10")], None),
        (&[lo, eth, ("eth1", "10.2.0.7/16")], None),
        (&[lo, eth, ("down1", "10.2.0.7/16")], Some("10.1.0.7")),
        (&[lo, ("down1", "10.2.0.7/16")], Some("127.0.0.1")),
        (&[lo, ("lo", "10.9.0.1/32"), eth], Some("10.1.0.7")),
        // A booting host whose interface has no IPv4 address yet must not fall back to advertising
        // the loopback address.
        (&[lo, ("eth0", "fe80::1/64")], None),
    ] {
        assert_eq!(host(addrs).advertised_for(ANY).ok(), want.map(ip), "{addrs:?}");
    }
    let e = host(&[lo, eth, ("eth1", "10.2.0.7/16")]).advertised_for(ANY).unwrap_err().to_string();
    assert!(e.contains("10.1.0.7 on eth0, 10.2.0.7 on eth1") && e.contains("-bind"), "{e}");
    let e = host(&[lo, ("eth0", "8.8.4.7/24")]).advertised_for(ANY).unwrap_err().to_string();
    assert!(e.contains("no private IPv4") && e.contains("8.8.4.7 on eth0"), "{e}");
}

#[test]
fn the_ipv6_address_to_advertise_by_default() {
    let public = ("eth0", "2a01:4f8::7/64");
    for (addrs, want) in [
        (&[public, ("eth0", "fe80::1/64"), ("lo", "::1/128")][..], Some("2a01:4f8::7")),
        (&[public, ("eth0", "fd00::7/64")], Some("2a01:4f8::7")),
        (&[public, ("down1", "2a01:4f9::7/64")], Some("2a01:4f8::7")),
        (&[public, ("eth1", "2a01:4f9::7/64")], None),
        // Unlike Consul, quorate falls back to a unique local address.
        (&[("eth0", "fd00::7/64"), ("eth0", "10.1.0.7/16")], Some("fd00::7")),
        (&[("eth0", "10.1.0.7/16")], None),
    ] {
        assert_eq!(
            host(addrs).advertised_for(Ipv6Addr::UNSPECIFIED.into()).ok(),
            want.map(ip),
            "{addrs:?}"
        );
    }
}

#[test]
fn container_bridges_count_only_without_another_address() {
    let docker = ("docker0", "172.17.0.1/16");
    let compose = ("br-0a1b2c3d4e5f", "172.18.0.1/16");
    let eth = ("eth0", "192.168.1.7/24");
    for (addrs, want) in [
        (&[docker, compose, ("cni0", "10.42.0.1/24"), eth][..], Some("192.168.1.7")),
        (&[("shop", "172.19.0.1/16"), eth], Some("192.168.1.7")),
        (&[docker, ("br-lan", "10.1.0.7/16")], Some("10.1.0.7")),
        (&[docker, ("eth0", "8.8.4.7/24")], Some("8.8.4.7")),
        (&[docker, ("eth0", "203.0.113.7/24")], Some("203.0.113.7")),
        (&[docker, ("eth0", "fe80::1/64")], Some("172.17.0.1")),
        (&[docker, eth, ("eth1", "10.2.0.7/16")], None),
    ] {
        let host = Host { guest_bridges: vec!["shop".into()], ..host(addrs) };
        assert_eq!(host.advertised_for(ANY).ok(), want.map(ip), "{addrs:?}");
    }
    // The Docker bridge is passed over, although its larger network would otherwise sort first.
    assert_eq!(host(&[docker, eth]).one("{{ GetPrivateIP }}"), Ok(ip("192.168.1.7")));
    // A bridge with the default route leads to other hosts, whatever its name.
    let bridged = Host { default_interface: Some("docker0".into()), ..host(&[docker, compose]) };
    assert_eq!(bridged.advertised_for(ANY), Ok(ip("172.17.0.1")));
}

#[test]
fn an_address_can_have_a_port() {
    for (text, want) in [
        ("10.0.0.7:31234", ("10.0.0.7", Some("31234"))),
        ("[fd00::7]:1", ("[fd00::7]", Some("1"))),
        ("{{ GetPrivateIP }}:1", ("{{ GetPrivateIP }}", Some("1"))),
        ("fd00::7:1", ("fd00::7:1", None)),
        (r#"{{ GetInterfaceIP "eth0:1" }}"#, (r#"{{ GetInterfaceIP "eth0:1" }}"#, None)),
    ] {
        assert_eq!(split_port(text), want);
    }
}

#[test]
fn a_temporary_address_stands_for_the_permanent_one_in_its_network() {
    let own = [("eth0", "fd00::abc/64"), ("eth0", "fe80::7/64"), ("eth0", "fd00::7/64")];
    let mut h = Host { temporary: vec![ip("fd00::abc")], ..host(&own) };
    assert_eq!(h.permanent(ip("fd00::abc")), ip("fd00::7"));
    assert_eq!(h.permanent(ip("10.1.0.7")), ip("10.1.0.7"));
    assert_eq!(h.advertised_for(ip("::")), Ok(ip("fd00::7")));
    assert!(h.is_only_ipv6(ip("fd00::7")));

    h.addrs[2].ip = ip("2001:db8::7");
    assert_eq!(h.permanent(ip("fd00::abc")), ip("fd00::abc"));
    assert!(!h.is_only_ipv6(ip("2001:db8::7")));
    assert!(!host(&[("eth0", "8.8.4.7/24")]).is_only_ipv6(ip("8.8.4.7")));
}
