# This host's membership in its cluster. You may change this file: 'quorate join'
# replaces only its tokens. It has secrets, so do not copy it to another host.

node_name = "c2"
datacenter = "east"
rejoin_after_leave = true
ui = true

# The first gossip key. After 'quorate keyring -rotate', the data directory has the current one.
encrypt = "uB6OfP+r0omwsxGTP/ymvHE7KQUNgVj4XMoxjnI60qU="

# With this ACL token, the agent also gets a gossip key that it has missed.
enrollment { host_token = "e0fe8ed2-bf4e-462f-9e73-17051e09f98b" }

# A request without a token may do nothing. DNS reads all services with the host's token.
acl {
  enabled = true
  default_policy = "deny"
  tokens {
    dns = "e0fe8ed2-bf4e-462f-9e73-17051e09f98b"
  }
}

# TLS between agents, and HTTPS. Certificates renew themselves.
ca_file = "/var/lib/quorate/enrollment/cluster/ca.pem"
verify_server_hostname = true
ports { https = 8501 }
auto_encrypt { tls = true }
