# This host's membership in its cluster. You may change this file: 'quorate join'
# replaces only its tokens, and what its flags name. It has secrets, so do not copy it
# to another host.

data_dir = "/var/lib/quorate"
node_name = "s2"
bind_addr = "127.0.0.12"
datacenter = "east"
rejoin_after_leave = true
ui = true

# The first gossip key. After 'quorate keyring -rotate', the data directory has the current one.
encrypt = "KJ5HbN3jyLE0mdaP6biuH2D6eIgWgWOqLa4Lf8lTNlM="

# With this ACL token, the agent also gets a gossip key that it has missed.
enrollment { host_token = "8f8f2e3e-0e50-4788-b31e-67b81c3576e2" }

# A request without a token may do nothing. DNS reads all services with the host's token.
acl {
  enabled = true
  default_policy = "deny"
  tokens {
    dns = "8f8f2e3e-0e50-4788-b31e-67b81c3576e2"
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
MIIBqzCCAVCgAwIBAgIUR66qbh45ewb4bBbfBPiVP0P/BAEwCgYIKoZIzj0EAwIw
MjEwMC4GA1UEAwwnUXVvcmF0ZSBBZ2VudCBDQSAxNzk4OTM3MjMwIGVhc3QuY29u
c3VsMCAXDTcwMDEwMTAwMDAwMFoYDzIwNTYxMjI2MDA0NzEwWjAyMTAwLgYDVQQD
DCdRdW9yYXRlIEFnZW50IENBIDE3OTg5MzcyMzAgZWFzdC5jb25zdWwwWTATBgcq
hkjOPQIBBggqhkjOPQMBBwNCAATgx1B2k6Qol1pxyxLc07P/As6miBuME1hAftBZ
q2cMRooLKjNqZcDpt2KtWXj2DnjPR7k2R3Ct5/dbqx8fqe9Qo0IwQDAOBgNVHQ8B
Af8EBAMCAYYwHQYDVR0OBBYEFJAkgm/xIpFeYfStFo0td6ML7KEbMA8GA1UdEwEB
/wQFMAMBAf8wCgYIKoZIzj0EAwIDSQAwRgIhAOhNroy++1NbGpUodG9GM7B4wE+5
FEZd0ZltIb5p4o7zAiEA2epRQVKCh7ARVU555B3fjmzp+5YFtrZ82zAUCgCSrHM=
-----END CERTIFICATE-----
END_OF_PEM
    private_key = <<END_OF_PEM
-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgxW1lM4qfR/SThCkm
AN0CNPpwceDCaJeXYGMvedrn/wqhRANCAATgx1B2k6Qol1pxyxLc07P/As6miBuM
E1hAftBZq2cMRooLKjNqZcDpt2KtWXj2DnjPR7k2R3Ct5/dbqx8fqe9Q
-----END PRIVATE KEY-----
END_OF_PEM
  }
}
