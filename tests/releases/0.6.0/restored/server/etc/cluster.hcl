# This host's membership in its cluster. You may change this file: 'quorate join'
# replaces only its tokens. It has secrets, so do not copy it to another host.

data_dir = "/var/lib/quorate"
node_name = "server"
bind_addr = "127.0.0.31"
datacenter = "dc1"
rejoin_after_leave = true
ui = true

# The first gossip key. After 'quorate keyring -rotate', the data directory has the current one.
encrypt = "hyFtpDF6lsyRovf3H/kCY/x+8m8REG+wvoo1gqNik3s="

# With this ACL token, the agent also gets a gossip key that it has missed.
enrollment { host_token = "6bba9197-6640-4367-b38a-c661a3e06493" }

# A request without a token may do nothing. DNS reads all services with the host's token.
acl {
  enabled = true
  default_policy = "deny"
  tokens {
    dns = "6bba9197-6640-4367-b38a-c661a3e06493"
    initial_management = "b8de576c-de8c-49d3-908e-87b40cf32e81"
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
MIIBqTCCAU6gAwIBAgIUa1wyLt1kFbN5073sIaDbJxh0ECcwCgYIKoZIzj0EAwIw
MTEvMC0GA1UEAwwmUXVvcmF0ZSBBZ2VudCBDQSAxNzk4NzczNjc5IGRjMS5jb25z
dWwwIBcNNzAwMTAxMDAwMDAwWhgPMjA1NjEyMjQwMzIxMTlaMDExLzAtBgNVBAMM
JlF1b3JhdGUgQWdlbnQgQ0EgMTc5ODc3MzY3OSBkYzEuY29uc3VsMFkwEwYHKoZI
zj0CAQYIKoZIzj0DAQcDQgAE9sU2lujHB0vhVNQ51KLrzb7xFWbUnoWhrIfXm3oJ
Sqslx3eqK4czYLDdnMXFjsH2cSHs2q7/lcnt84xgq/N74KNCMEAwDgYDVR0PAQH/
BAQDAgGGMB0GA1UdDgQWBBTw+Jjshr3roIsRlAQWEUriqiq1rDAPBgNVHRMBAf8E
BTADAQH/MAoGCCqGSM49BAMCA0kAMEYCIQCxSrkOBoDD3TR8kfXYSdFWmENhyNwz
6exUeIlWvPNsfgIhAMg0JOvex8DtONCJICwJ8CYA+uKP9FMQdEcMyPOqJV09
-----END CERTIFICATE-----
END_OF_PEM
    private_key = <<END_OF_PEM
-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgG7nArjDAkNGpAsdC
qoqC4qSWOrAROM9ZXpEwX8VqBwyhRANCAAT2xTaW6McHS+FU1DnUouvNvvEVZtSe
haGsh9ebeglKqyXHd6orhzNgsN2cxcWOwfZxIezarv+Vye3zjGCr83vg
-----END PRIVATE KEY-----
END_OF_PEM
  }
}

# This server has created the cluster.
bootstrap_expect = 1
