# This host's membership in its cluster. You may change this file: 'quorate join'
# replaces only its tokens, and what its flags name. It has secrets, so do not copy it
# to another host.

data_dir = "/var/lib/quorate"
node_name = "s1"
datacenter = "east"
bind_addr = "127.0.0.11"
rejoin_after_leave = true
ui = true

# The first gossip key. After 'quorate keyring -rotate', the data directory has the current one.
encrypt = "vajC25agIddMt9TF63IAWd5BeRZtAQ/9EUmVU2VPXPE="

# With this ACL token, the agent also gets a gossip key that it has missed.
enrollment { host_token = "2c156c12-d9db-4f7d-849d-b1e6845c3336" }

# A request without a token may do nothing. DNS reads all services with the host's token.
acl {
  enabled = true
  default_policy = "deny"
  tokens {
    dns = "2c156c12-d9db-4f7d-849d-b1e6845c3336"
    initial_management = "51cfc990-6147-4aec-b092-fe7d478a95c4"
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
  # They contain all secrets. Encrypt them to a public key from age-keygen.
  #recipients = ["age1..."]
}

# The agent CA. Its private key is what makes this host a server.
connect {
  ca_config {
    root_cert = <<END_OF_PEM
-----BEGIN CERTIFICATE-----
MIIBqjCCAVCgAwIBAgIUYKBC9nFgxCoe95TF8OpUT/2yE9gwCgYIKoZIzj0EAwIw
MjEwMC4GA1UEAwwnUXVvcmF0ZSBBZ2VudCBDQSAxNzk5NDE1NDg0IGVhc3QuY29u
c3VsMCAXDTcwMDEwMTAwMDAwMFoYDzIwNTYxMjMxMTMzODA0WjAyMTAwLgYDVQQD
DCdRdW9yYXRlIEFnZW50IENBIDE3OTk0MTU0ODQgZWFzdC5jb25zdWwwWTATBgcq
hkjOPQIBBggqhkjOPQMBBwNCAAQmALX2uV7iX/s3w2LXnFRivG4/40MckBsCljzR
d0MRfwTB2dOq7hVkSMjwCzv9Z+6PT5FqnQUNOav7WUpylc/9o0IwQDAOBgNVHQ8B
Af8EBAMCAYYwHQYDVR0OBBYEFOXxqpYhJKCiZMvj1Z8iS0+Eya+tMA8GA1UdEwEB
/wQFMAMBAf8wCgYIKoZIzj0EAwIDSAAwRQIgGGuwtFI3fTZ6AWwQHR4SkfA9Cy6h
gor9z7TVUXGVlJYCIQC7Vtpmvs3PRJx/pmPCJYrl9j+Y6Z3nkagBUIFwUz/RCA==
-----END CERTIFICATE-----
END_OF_PEM
    private_key = <<END_OF_PEM
-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgXEYFiPcClQfC4nd1
bGB4ddFCW70V43TkT1xrAzLt7d+hRANCAAQmALX2uV7iX/s3w2LXnFRivG4/40Mc
kBsCljzRd0MRfwTB2dOq7hVkSMjwCzv9Z+6PT5FqnQUNOav7WUpylc/9
-----END PRIVATE KEY-----
END_OF_PEM
  }
}

# This server has created the cluster.
bootstrap_expect = 1
