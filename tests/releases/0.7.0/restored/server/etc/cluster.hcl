# This host's membership in its cluster. You may change this file: 'quorate join'
# replaces only its tokens, and what its flags name. It has secrets, so do not copy it
# to another host.

data_dir = "/var/lib/quorate"
node_name = "server"
bind_addr = "127.0.0.31"
datacenter = "dc1"
rejoin_after_leave = true
ui = true

# The first gossip key. After 'quorate keyring -rotate', the data directory has the current one.
encrypt = "kMU5oEGH6h7I60bZxaw5P36EUgVrVj9kQK0AsCqrKS0="

# With this ACL token, the agent also gets a gossip key that it has missed.
enrollment { host_token = "ebe85c62-f488-4e03-b865-7a7f4b09e056" }

# A request without a token may do nothing. DNS reads all services with the host's token.
acl {
  enabled = true
  default_policy = "deny"
  tokens {
    dns = "ebe85c62-f488-4e03-b865-7a7f4b09e056"
    initial_management = "573d9486-63e6-4af5-a897-5d3b0280790c"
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
MIIBqDCCAU6gAwIBAgIUM4uwD0jOx3Bs0E5MNVQBZISpBtkwCgYIKoZIzj0EAwIw
MTEvMC0GA1UEAwwmUXVvcmF0ZSBBZ2VudCBDQSAxNzk4OTM3MjM4IGRjMS5jb25z
dWwwIBcNNzAwMTAxMDAwMDAwWhgPMjA1NjEyMjYwMDQ3MThaMDExLzAtBgNVBAMM
JlF1b3JhdGUgQWdlbnQgQ0EgMTc5ODkzNzIzOCBkYzEuY29uc3VsMFkwEwYHKoZI
zj0CAQYIKoZIzj0DAQcDQgAEPiMCYYmU8JlnhHnl+uphd3gbjWLsflb24Muh9R+v
9zBAqL0/klq8/HIQgON1PMF11ZJ6aOjYUpn/87/Y2YkX56NCMEAwDgYDVR0PAQH/
BAQDAgGGMB0GA1UdDgQWBBS7sYjUxglGMzxzKNu9S+NevZcc6DAPBgNVHRMBAf8E
BTADAQH/MAoGCCqGSM49BAMCA0gAMEUCIQDmTvcXdSvUsp01vT6gy2ncuIfmS6a5
XpSMHH76b0etpQIgfNFRt8zchFN/GD0sRxBGTZxssSsYIu8azhjCkI+GU5g=
-----END CERTIFICATE-----
END_OF_PEM
    private_key = <<END_OF_PEM
-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQg811I9UY10XmmPh8w
GNjUPlHSnEnS08QSwpYNlQWrVeShRANCAAQ+IwJhiZTwmWeEeeX66mF3eBuNYux+
Vvbgy6H1H6/3MECovT+SWrz8chCA43U8wXXVknpo6NhSmf/zv9jZiRfn
-----END PRIVATE KEY-----
END_OF_PEM
  }
}

# This server has created the cluster.
bootstrap_expect = 1
