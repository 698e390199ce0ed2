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
encrypt = "vsKC8Zl+5wjAW93Tx1W0+k8XvHKl8cTQaCmxRrPfWZU="

# With this ACL token, the agent also gets a gossip key that it has missed.
enrollment { host_token = "5d0ea40f-d32d-41dc-80f5-519d657801bb" }

# A request without a token may do nothing. DNS reads all services with the host's token.
acl {
  enabled = true
  default_policy = "deny"
  tokens {
    dns = "5d0ea40f-d32d-41dc-80f5-519d657801bb"
    initial_management = "635ed03e-16f3-4034-8341-978b5d50e3ed"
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
MIIBqDCCAU6gAwIBAgIUFS2zB04uFMZJ47Smw03RUmHuOn4wCgYIKoZIzj0EAwIw
MTEvMC0GA1UEAwwmUXVvcmF0ZSBBZ2VudCBDQSAxNzk5NDE1NDk1IGRjMS5jb25z
dWwwIBcNNzAwMTAxMDAwMDAwWhgPMjA1NjEyMzExMzM4MTVaMDExLzAtBgNVBAMM
JlF1b3JhdGUgQWdlbnQgQ0EgMTc5OTQxNTQ5NSBkYzEuY29uc3VsMFkwEwYHKoZI
zj0CAQYIKoZIzj0DAQcDQgAEtXPKTMTOZ3mwtXZwYuXo7ousqg+JDnIY6pDMwR4I
TOFllNY4/e/ZDg2SIFLicxhxtcBG64dsaAWQe8ahBH5qXaNCMEAwDgYDVR0PAQH/
BAQDAgGGMB0GA1UdDgQWBBSX6/eFKa0s/Pfuz9hAEXsSXw7JGjAPBgNVHRMBAf8E
BTADAQH/MAoGCCqGSM49BAMCA0gAMEUCIQC2W9gTB1iCmxmb8ia/MgQ5EHsbUnkw
jFt1OAZmORWedQIgaAdPOpSgGurjgL/lRnHRScB9OYayiyATqyMf6zNLScE=
-----END CERTIFICATE-----
END_OF_PEM
    private_key = <<END_OF_PEM
-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgV1uECrtOws+kWOP2
rhYhwFnc7rX9wf6U9H1KzX7ps3ihRANCAAS1c8pMxM5nebC1dnBi5ejui6yqD4kO
chjqkMzBHghM4WWU1jj979kODZIgUuJzGHG1wEbrh2xoBZB7xqEEfmpd
-----END PRIVATE KEY-----
END_OF_PEM
  }
}

# This server has created the cluster.
bootstrap_expect = 1
