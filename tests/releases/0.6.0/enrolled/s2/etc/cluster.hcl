# This host's membership in its cluster. You may change this file: 'quorate join'
# replaces only its tokens. It has secrets, so do not copy it to another host.

data_dir = "/var/lib/quorate"
node_name = "s2"
bind_addr = "127.0.0.12"
datacenter = "east"
rejoin_after_leave = true
ui = true

# The first gossip key. After 'quorate keyring -rotate', the data directory has the current one.
encrypt = "uB6OfP+r0omwsxGTP/ymvHE7KQUNgVj4XMoxjnI60qU="

# With this ACL token, the agent also gets a gossip key that it has missed.
enrollment { host_token = "066ab7ec-370a-40d7-a36d-1603fb8cbfc4" }

# A request without a token may do nothing. DNS reads all services with the host's token.
acl {
  enabled = true
  default_policy = "deny"
  tokens {
    dns = "066ab7ec-370a-40d7-a36d-1603fb8cbfc4"
  }
}

# TLS between agents, and HTTPS. Certificates renew themselves.
ca_file = "/etc/quorate.d/cluster/ca.pem"
verify_server_hostname = true
ports { https = 8501 }
verify_incoming_rpc = true
auto_encrypt { allow_tls = true }

server = true
# Of three servers, a failed one is removed only when another one has replaced it.
autopilot { min_quorum = 3 }

# Snapshots are saved in the data directory. Set a command that copies them off this host.
snapshots {
  interval = "1h"
  retain = 24
  #command = ["rsync", "{}", "backup.example:quorate/"]
}

# The agent CA. Its private key is what makes this host a server.
connect {
  ca_config {
    root_cert = <<END_OF_PEM
-----BEGIN CERTIFICATE-----
MIIBqjCCAVCgAwIBAgIUa2YnlQrLo75CAJHDvgpU8fOXmUEwCgYIKoZIzj0EAwIw
MjEwMC4GA1UEAwwnUXVvcmF0ZSBBZ2VudCBDQSAxNzk4NzczNjc0IGVhc3QuY29u
c3VsMCAXDTcwMDEwMTAwMDAwMFoYDzIwNTYxMjI0MDMyMTE0WjAyMTAwLgYDVQQD
DCdRdW9yYXRlIEFnZW50IENBIDE3OTg3NzM2NzQgZWFzdC5jb25zdWwwWTATBgcq
hkjOPQIBBggqhkjOPQMBBwNCAARbM0zEg03gu62vJjLKIARzcXFZN5tAHpRaleJd
QM1Ac7XQ7gOCyq0XfPYmjK43bPl6Cn2X/rKOIL44kSl5LAkyo0IwQDAOBgNVHQ8B
Af8EBAMCAYYwHQYDVR0OBBYEFHLb+UD9uOqOrgxeMi44X6Bt8SzKMA8GA1UdEwEB
/wQFMAMBAf8wCgYIKoZIzj0EAwIDSAAwRQIgGNVJDMzadctygicMowMlcoCgzqkS
lj16eyu2iHE90P8CIQCoHppSW9c97KNUcB/7mfW9fpwp1o9XzXqtuXtlDA+w2A==
-----END CERTIFICATE-----
END_OF_PEM
    private_key = <<END_OF_PEM
-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgtVIhCQy4EK9RADA+
0tWImqnNnWyoUK14bZc8cEDL3gehRANCAARbM0zEg03gu62vJjLKIARzcXFZN5tA
HpRaleJdQM1Ac7XQ7gOCyq0XfPYmjK43bPl6Cn2X/rKOIL44kSl5LAky
-----END PRIVATE KEY-----
END_OF_PEM
  }
}
