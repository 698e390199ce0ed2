# This host's membership in its cluster. You may change this file: quorate never
# rewrites it. It has secrets of this host, so do not copy it to another one.

datacenter = "east"
rejoin_after_leave = true
ui = true

# The first gossip key. After 'quorate keyring -rotate', the data directory has the current one.
encrypt = "ojoKQ3FNgEKBgQMU4FDk82kaDqniw1HjUGmj/sbi1xU="

# With this ACL token, the agent also gets a gossip key that it has missed.
enrollment { host_token = "a8c511a3-7fe1-4e14-a1b5-6e914ea5f2af" }

# A request without a token may do nothing. DNS reads all services with the host's token.
acl {
  enabled = true
  default_policy = "deny"
  tokens {
    dns = "a8c511a3-7fe1-4e14-a1b5-6e914ea5f2af"
  }
}

# TLS between agents, and HTTPS. Certificates renew themselves.
ca_file = "/var/lib/quorate/enrollment/cluster/ca.pem"
verify_server_hostname = true
ports { https = 8501 }
auto_encrypt { tls = true }
