# This host's membership in its cluster. You may change this file: 'quorate join'
# replaces only its tokens, and what its flags name. It has secrets, so do not copy it
# to another host.

node_name = "c2"
datacenter = "east"
rejoin_after_leave = true
ui = true

# The first gossip key. After 'quorate keyring -rotate', the data directory has the current one.
encrypt = "vajC25agIddMt9TF63IAWd5BeRZtAQ/9EUmVU2VPXPE="

# With this ACL token, the agent also gets a gossip key that it has missed.
enrollment { host_token = "034e7cbb-e69c-428d-80c1-9f0b64058e4d" }

# A request without a token may do nothing. DNS reads all services with the host's token.
acl {
  enabled = true
  default_policy = "deny"
  tokens {
    dns = "034e7cbb-e69c-428d-80c1-9f0b64058e4d"
  }
}

# TLS between agents, and HTTPS. Certificates renew themselves.
ca_file = "/var/lib/quorate/enrollment/cluster/ca.pem"
verify_server_hostname = true
ports { https = 8501 }
auto_encrypt { tls = true }
