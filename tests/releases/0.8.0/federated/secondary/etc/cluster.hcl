# This host's membership in its cluster. You may change this file: 'quorate join'
# replaces only its tokens, and what its flags name. It has secrets, so do not copy it
# to another host.

data_dir = "/var/lib/quorate"
node_name = "secondary"
bind_addr = "127.0.0.54"
datacenter = "west"
rejoin_after_leave = true
ui = true

# The first gossip key. After 'quorate keyring -rotate', the data directory has the current one.
encrypt = "zN5Dptnl+cd25XIMSMqHNN3tM3V08pL2puu3hyTK828="

# With this ACL token, the agent also gets a gossip key that it has missed.
enrollment { host_token = "ec2062b2-638a-497a-866d-acec17c9233f" }

# A request without a token may do nothing. DNS reads all services with the host's token.
acl {
  enabled = true
  default_policy = "deny"
  tokens {
    dns = "ec2062b2-638a-497a-866d-acec17c9233f"
    initial_management = "ad2b0db8-76ac-441a-80f0-96a0566f149e"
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
MIIBqTCCAVCgAwIBAgIUJvULZRRRB93VVsPehGAz9QbJc58wCgYIKoZIzj0EAwIw
MjEwMC4GA1UEAwwnUXVvcmF0ZSBBZ2VudCBDQSAxNzk5NDE1NTM3IHdlc3QuY29u
c3VsMCAXDTcwMDEwMTAwMDAwMFoYDzIwNTYxMjMxMTMzODU3WjAyMTAwLgYDVQQD
DCdRdW9yYXRlIEFnZW50IENBIDE3OTk0MTU1Mzcgd2VzdC5jb25zdWwwWTATBgcq
hkjOPQIBBggqhkjOPQMBBwNCAATZlnkEuDQLTqwptzGzhZxPEpjQXkge/QaSnxVw
nAk6N5dGBINdYcSGcdxWWByFdV4K5d3UkNF4Oe0SYjYdkxq5o0IwQDAOBgNVHQ8B
Af8EBAMCAYYwHQYDVR0OBBYEFI1hRy8UmN20n5qx9BRv3hU7c9DxMA8GA1UdEwEB
/wQFMAMBAf8wCgYIKoZIzj0EAwIDRwAwRAIgLlHAwFcHYHYAcQ/PBf7ZPnbYlLBo
mpauGQjxMUJd4SMCIA3L37sEuBKfVByvtZ9GyvPoDtj4BgjijE/PFMqgCphE
-----END CERTIFICATE-----
END_OF_PEM
    private_key = <<END_OF_PEM
-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgWhDLVZ0Eswl0JCFK
rHQe607oJElfxGKi/CyNY7/Bcs+hRANCAATZlnkEuDQLTqwptzGzhZxPEpjQXkge
/QaSnxVwnAk6N5dGBINdYcSGcdxWWByFdV4K5d3UkNF4Oe0SYjYdkxq5
-----END PRIVATE KEY-----
END_OF_PEM
  }
}

# This server has created the cluster.
bootstrap_expect = 1
