//! Tests of address templates. Unless noted, Consul 1.8.7 gives the same results on a host with the
//! same interfaces.

use super::super::tests::host;
use super::*;

fn several() -> Host {
    let mut host = host(&[
        ("lo", "127.0.0.1/8"),
        ("lo", "::1/128"),
        ("eth0", "10.1.0.7/16"),
        ("eth0", "10.1.0.8/24"),
        ("eth0", "fd00::7/64"),
        ("eth1", "10.2.0.7/24"),
        ("eth1", "fe80::1/64"),
        ("pub0", "8.8.4.7/24"),
        ("pub0", "2a01:4f8::7/64"),
        ("ts0", "100.64.1.7/10"),
        ("down0", "10.3.0.7/8"),
    ]);
    host.default_interface = Some("eth1".into());
    host
}

#[test]
fn results() {
    for (template, want) in [
        ("{{ GetPrivateIP }}", "10.2.0.7"),
        ("{{GetPublicIP}}", "8.8.4.7"),
        ("{{- GetPrivateIP -}}", "10.2.0.7"),
        ("127.0.0.1 {{ GetPrivateIP }} {{ GetPublicIP }}", "127.0.0.1 10.2.0.7 8.8.4.7"),
        ("{{ GetPrivateIPs }}", "10.3.0.7 100.64.1.7 10.1.0.7 10.1.0.8 10.2.0.7 fd00::7"),
        ("{{ GetPublicIPs }}", "8.8.4.7 2a01:4f8::7"),
        (r#"{{ GetInterfaceIP "eth0" }}"#, "10.1.0.7"),
        (r#"{{ GetInterfaceIPs "eth0" }}"#, "10.1.0.7 10.1.0.8 fd00::7"),
        (r#"{{ GetInterfaceIP "eth9" }}"#, ""),
        (r#"{{ GetDefaultInterfaces | attr "address" }}"#, "10.2.0.7"),
        (r#"{{ GetPublicInterfaces | join "address" " " }}"#, "8.8.4.7 2a01:4f8::7"),
        (
            r#"{{ GetPrivateInterfaces | join "address" " " }}"#,
            "10.2.0.7 100.64.1.7 10.1.0.7 10.1.0.8 fd00::7",
        ),
        (
            r#"{{ GetPrivateInterfaces | exclude "network" "10.0.0.0/8" | attr "address" }}"#,
            "100.64.1.7",
        ),
        (
            "{{ GetAllInterfaces | include \"network\" \"10.2.0.0/16|8.0.0.0/8\" \
             | join \"name\" \",\" }}",
            "eth1,pub0",
        ),
        (
            r#"{{ GetAllInterfaces | include "name" "eth\\d" | sort "-address" | attr "string" }}"#,
            "fe80::1/64",
        ),
        (r#"{{ GetAllInterfaces | include "name" `^eth\d$` | attr "address" }}"#, "10.1.0.7"),
        (
            "{{ GetAllInterfaces | include \"type\" \"ipv4\" | sort \"-name\" | limit 2 \
             | join \"address\" \" \" }}",
            "100.64.1.7 8.8.4.7",
        ),
        (
            "{{ GetAllInterfaces | include \"type\" \"ipv4\" | sort \"default\" | offset 1 \
             | limit 2 | join \"address\" \" \" }}",
            "127.0.0.1 10.1.0.7",
        ),
        (r#"{{ GetAllInterfaces | offset -2 | join "address" " " }}"#, "100.64.1.7 10.3.0.7"),
        (
            r#"{{ GetAllInterfaces | sort "name" | unique "name" | join "name" " " }}"#,
            "down0 eth0 eth1 lo pub0 ts0",
        ),
        (r#"{{ GetAllInterfaces | include "rfc" "6598" | attr "network" }}"#, "100.64.0.0"),
        (r#"{{ GetAllInterfaces | include "size" "24" | limit 1 | attr "mask_bits" }}"#, "24"),
        (
            r#"{{ GetAllInterfaces | include "address" "/24$" | join "address" " " }}"#,
            "10.1.0.8 10.2.0.7 8.8.4.7",
        ),
        // Consul differs here: with several RFCs, its `exclude` repeats addresses or excludes none.
        (
            "{{ GetAllInterfaces | exclude \"rfc\" \"1918|6598\" | include \"type\" \"ipv4\" \
             | join \"address\" \" \" }}",
            "127.0.0.1 8.8.4.7",
        ),
        (r#"{{ GetAllInterfaces | include "flags" "down" | join "address" " " }}"#, "10.3.0.7"),
    ] {
        assert_eq!(render(&several(), template).as_deref(), Ok(want), "{template}");
    }
}

#[test]
fn errors_say_what_to_write() {
    for (template, want) in [
        ("{{ GetPrivateIP", "'}}' is missing"),
        ("{{ }}", "a function is missing"),
        ("{{ GetPrivateIP | }}", "a function is missing"),
        ("{{ Nope }}", "'Nope' is not supported here; the functions are GetPrivateIP"),
        ("{{ GetInterfaceIP }}", "'GetInterfaceIP' is not supported here"),
        ("{{ GetPrivateInterfaces }}", "attr \"address\""),
        ("{{ GetPrivateIP | attr \"address\" }}", "'attr' needs a list"),
        ("{{ GetAllInterfaces | attr \"x\" }}", "'x' is not a known attribute"),
        ("{{ GetAllInterfaces | include \"x\" \"y\" }}", "'x' is not a known selector"),
        ("{{ GetAllInterfaces | include \"flags\" \"x\" }}", "'x' is not a known flag"),
        ("{{ GetAllInterfaces | include \"type\" \"x\" }}", "'x' is not a type"),
        ("{{ GetAllInterfaces | include \"rfc\" \"1\" }}", "RFC '1' is not supported"),
        ("{{ GetAllInterfaces | include \"network\" \"x\" }}", "'x' is not a network"),
        ("{{ GetAllInterfaces | include \"name\" \"(\" }}", "regular expression"),
        ("{{ GetAllInterfaces | include \"name }}", "a closing quote is missing"),
        ("{{ GetAllInterfaces | sort \"x\" }}", "cannot sort by 'x'"),
        ("{{ GetAllInterfaces | limit x }}", "'x' is not a number"),
    ] {
        let e = render(&several(), template).unwrap_err().to_string();
        assert!(e.contains(want), "{template}: {e}");
    }
}
